"""The steps of a rehearsal: train until a save, lose the machine, restore on another, train on, and get a notice."""

import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

from node.base.ipc import runs
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import plain
from node.commands.workflows.errors import row_code, usage_errors
from node.run.command.outside import OutsideWrites
from node.run.command.supervisor import KILL_SHARE
from node.run.events import Events
from node.run.messages import say
from node.run.options import Options
from node.run.rehearsal import report
from node.run.rehearsal.attempts import Attempt
from node.run.rehearsal.findings import Event, Findings, Result, evaluate, has_verdict, interval_of, named
from node.run.rehearsal.fit import fit_in_cluster
from node.run.rehearsal.folders import Folders
from node.run.rehearsal.guard import Guard, Interrupted, kill_descendants
from node.run.rehearsal.nodes import HOLDER, MACHINES, NOTICE_SECONDS, Nodes
from protocol.errors import Code
from storage import presence

INTERVAL_SECONDS = 60.0  # to wait for one more save, only to measure how often the command saves
STORE_SECONDS = 1_800.0  # for a snapshot to be copied on this machine; enough for 100 GB
UNMARKED_SECONDS = 30.0  # for the Trainer to go on with a save that has only the model so far
SAMPLE_SECONDS = 0.25  # between readings of the command's open files
PATIENCE_SECONDS = NOTICE_SECONDS * (1 - KILL_SHARE) - 1  # a command that ends later than this was killed


def rehearse(options: Options, save_seconds: float) -> int:
    """Rehearse a preemption, waiting up to `save_seconds` for each save. Raises CommandError unless it resumed.

    The user thus learns on this machine, before a real preemption, whether the command continues from its checkpoint.
    """
    runs.require_run_name(options.name)
    if options.launch.hosts > 1 or options.launch.wrappers > 1:
        message = "a rehearsal runs on one host, with one `spore run`; start the command for one host"
        raise CommandError(message, EXIT_USAGE, code=Code.INVALID_REQUEST)
    folders = Folders(options.folders)
    events = Events(options.events)
    with usage_errors(writing=options.events):
        events.create()
    guard = Guard()
    if (code := guard.fork()) is not None:
        return code
    findings = _Rehearsal(options, save_seconds, folders, guard).run()
    events.write("rehearsed", **asdict(findings))
    lines = report.describe(findings, fit_in_cluster(options, findings))
    with suppress(OSError):  # the terminal may be gone
        print("", *map(plain, lines), sep="\n", flush=True)
    if findings.result is Result.INTERRUPTED:
        raise CommandError(report.FAILURES[findings.result], 128 + guard.signal, code=Code.CANCELLED)
    if findings.result is not Result.RESUMED:
        raise CommandError(f"the rehearsal failed: {report.FAILURES[findings.result]}", code=Code.PROGRAM_FAILED)
    return 0


class _Rehearsal:
    """The two attempts of a rehearsal, in the guard's worker process."""

    def __init__(self, options: Options, save_seconds: float, folders: Folders, guard: Guard) -> None:
        self._options = options
        self._save_seconds = save_seconds
        self._folders = folders
        self._guard = guard
        self._outside = OutsideWrites(options.command)
        self._attempts: list[Attempt] = []
        self._gave_notice = False

    def run(self) -> Findings:
        """Run both attempts and evaluate them. However they end, all processes are killed and the nodes are deleted.

        The findings also name the files that the command wrote outside the run's directories. The second attempt still
        had those, but a new machine would not.
        """
        with usage_errors(writing=Path(tempfile.gettempdir())):
            scratch = Path(os.path.realpath(tempfile.mkdtemp(prefix="spore-rehearsal-")))
        try:
            with suppress(Interrupted):
                self._run_attempts(Nodes(scratch, self._guard.pause))
        finally:
            kill_descendants()
            try:
                self._clear_folders()
            finally:
                shutil.rmtree(scratch, ignore_errors=True)
        first = self._attempts[0].events if self._attempts else []
        second = self._attempts[1].events if len(self._attempts) > 1 else []
        findings = evaluate(first, second, PATIENCE_SECONDS if self._gave_notice else None)
        kept = self._folders.kept
        own_directories = [*self._options.folders, scratch]
        if kept is not None:
            own_directories.append(kept)
        outside = self._outside.files(without=own_directories)
        result = Result.INTERRUPTED if self._guard.signal else findings.result
        return replace(findings, result=result, outside=outside, kept=str(kept) if kept else None)

    def _run_attempts(self, nodes: Nodes) -> None:
        """Train until a durable save, lose the machine, resume on another, and give that one a preemption notice.

        It returns as soon as a stage fails, because the events then show the result.
        """
        say(f"rehearsal: running the command until its first save, for up to {self._save_seconds:g} s")
        nodes.start(HOLDER)
        first = self._start_attempt(nodes, MACHINES[0])
        self._await_durable_save(first)
        if not named(first.events, "saved"):
            return
        kill_descendants(spared=[nodes.process(HOLDER)])
        self._clear_folders()
        say("rehearsal: the command was killed and its files were moved away; restoring them as on a new machine")
        second = self._start_attempt(nodes, MACHINES[1])
        if not self._await(second, lambda: has_verdict(second.events), self._save_seconds):
            return
        if evaluate(first.events, second.events, None).result is not Result.RESUMED:
            return
        self._await(second, lambda: interval_of(first.events) or interval_of(second.events), INTERVAL_SECONDS)
        if self._options.notice_signal is not None and second.processes():
            say(f"rehearsal: giving {NOTICE_SECONDS} s of notice")
            nodes.give_notice(MACHINES[1])
            self._gave_notice = True
            self._await(second, lambda: False, 2 * NOTICE_SECONDS)  # until it ends

    def _start_attempt(self, nodes: Nodes, machine: str) -> Attempt:
        """Start a node and an attempt on it, and wait until its command runs. Raises CommandError if it never does.

        The wait has no limit, so that a long restore does not use up the time that the command gets for a save.
        """
        nodes.start(machine)
        attempt = Attempt(self._options, nodes.directory(machine))
        self._attempts.append(attempt)
        if not self._await(attempt, lambda: named(attempt.events, "started"), float("inf")):
            message = f"the rehearsal failed: attempt {len(self._attempts)} did not start the command; see above"
            raise CommandError(message, attempt.code or 1, code=Code.PROGRAM_FAILED)
        return attempt

    def _await(self, attempt: Attempt, condition: Callable[[], object], seconds: float) -> bool:
        """Wait until a condition holds, the attempt has ended or the time is over. Returns whether it holds.

        Meanwhile it samples the command's open files, so that the report can name writes outside the run's directories.
        """
        until = time.monotonic() + seconds
        sample_at = 0.0
        while True:
            attempt.poll()
            if time.monotonic() >= sample_at:
                self._outside.sample(attempt.processes())
                sample_at = time.monotonic() + SAMPLE_SECONDS
            if condition():
                return True
            if attempt.code is not None or time.monotonic() > until:
                return False
            self._guard.pause()

    def _await_durable_save(self, attempt: Attempt) -> None:
        """Suspend the command after a save until the holder has it. If it was overwriting that save, try the next.

        The machine is lost next. Without a durable save, the second attempt would fail through no fault of the command.
        """
        until = time.monotonic() + self._save_seconds
        tried = 0

        def untried() -> list[Event]:
            """Return the saves that no replication has been tried for yet."""
            return named(attempt.events, "saved")[tried:]

        def is_ready() -> bool:
            """Whether there is a new save that is certainly complete."""
            return any(not _may_be_unfinished(save) for save in untried())

        while self._await(attempt, is_ready, until - time.monotonic()):
            attempt.suspend()
            if any(self._replicate(attempt, Path(save["checkpoint"])) for save in reversed(untried())):
                return
            tried += len(untried())
            attempt.resume()

    def _replicate(self, attempt: Attempt, checkpoint: Path) -> bool:
        """Wait until the run's directories are durable. Returns whether the checkpoint is whole in their snapshots."""
        lacking = []
        for folder in self._options.folders:
            lacking += self._replicate_folder(attempt, folder)
        overlaps = (path.is_relative_to(checkpoint) or checkpoint.is_relative_to(path) for path in lacking)
        return presence.exists(checkpoint) and not any(overlaps)

    def _replicate_folder(self, attempt: Attempt, folder: Path) -> list[Path]:
        """Wait until a directory's snapshot is durable, and return the paths that it lacks. Raises CommandError.

        The caller checks that the checkpoint is not among them, because the second attempt could then not restore it.
        """
        until = time.monotonic() + STORE_SECONDS
        while True:
            try:
                taken = attempt.snapshot(folder)
            except CommandError:
                return [folder]  # the command has ended, and the attempt has flushed by itself
            if taken["durable"]:
                return [folder / row["path"] for row in taken["pending"]]
            code = row_code(taken, Code.UNDER_REPLICATED)
            if code in (Code.DISK_FULL, Code.PEER_NOT_ACCEPTING) or time.monotonic() > until:
                message = f"the rehearsal cannot store {folder}: {taken['why']}"
                raise CommandError(f"{message}; $TMPDIR must have space for its snapshots", code=code)
            self._guard.pause()

    def _clear_folders(self) -> None:
        """Move the last attempt's files away. If it did not start its command, any files are another program's."""
        for attempt in self._attempts[-1:]:
            attempt.poll()
        if self._attempts and named(self._attempts[0].events, "started"):
            self._folders.clear(f"attempt-{len(self._attempts)}")


def _may_be_unfinished(save: Event) -> bool:
    """Whether a save may be the beginning of the Trainer's first one, which passes as another program's whole one."""
    path = Path(save["checkpoint"])
    is_unmarked = re.fullmatch(r"checkpoint-[0-9]+", path.name) and not presence.exists(path / "trainer_state.json")
    has_a_model = any(path.glob("*config*.json"))
    return bool(is_unmarked) and has_a_model and time.time() - save["time"] < UNMARKED_SECONDS
