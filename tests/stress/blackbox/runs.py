"""A run whose attempts report to the oracle, and the check of what can be restored of it."""

import itertools
import json
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import Any

from tests.stress.blackbox import trainer
from tests.stress.blackbox.attempts import Attempt
from tests.stress.blackbox.cluster import GUEST_SLOT, PATIENCE_SECONDS, Cluster, Machine, StuckError, log
from tests.stress.blackbox.oracle import Rule, Violation
from tests.stress.blackbox.project import RESTORE_SECONDS
from tests.stress.blackbox.run_history import AttemptResult, Files, RunHistory, Snapshot

SAVE_BYTES = 20_000  # each save is a little larger, so that its size identifies its snapshot
POLL_SECONDS = 0.2
EXIT_STOPPED = 1
EXIT_PREEMPTED = 75


class Ending(Enum):
    """The ways in which a trainer ends between two saves, with the exit code of `spore run`."""

    PREEMPTED = EXIT_PREEMPTED
    CRASHED = 9
    FINISHED = 0


def paths_in(top: Path) -> list[Path]:
    """Return the trainer's files, without those that spore has set aside."""
    files = filter(Path.is_file, top.rglob("*"))
    return [path for path in files if not path.relative_to(top).parts[0].startswith(".spore")]


def files_in(top: Path) -> Files:
    return {str(path.relative_to(top)): trainer.fingerprint(path.read_bytes()) for path in paths_in(top)}


class Run:
    def __init__(self, cluster: Cluster, name: str, layout: str) -> None:
        self.cluster, self.name, self.layout = cluster, name, layout
        self.history = RunHistory(name)
        self._attempts, self._sizes = itertools.count(), itertools.count(SAVE_BYTES, 16)
        self._last_users: dict[Path, Machine] = {}  # by directory

    @contextmanager
    def attempt(
        self, machine: Machine, folder: str = "outputs", must_resume: bool = True, again: bool = True
    ) -> Iterator[Training]:
        """Start `spore run`. All machines use the same path, which is emptied when the run moves to another.

        With `must_resume` and without `again`, all options have their defaults, so the run must not have finished.
        """
        outputs = self.cluster.directory / self.name / folder
        if self._last_users.get(outputs, machine) is not machine:
            shutil.rmtree(outputs)
        self._last_users[outputs] = machine
        outputs.parent.mkdir(exist_ok=True)
        log_file = outputs.with_name(f"{next(self._attempts)}-{machine.label}.log")
        log.info("%s starts on %s; see %s", self.name, machine.label, log_file)
        self.history.began(on_guest=machine.slot == GUEST_SLOT)
        options = ["--name", self.name, "--data-dir", machine.disk]
        if again:
            options.append("--again")
        if not must_resume:
            options.append("--no-require-resume")
        with Attempt(options, outputs, self.layout, log_file, machine.environment()) as attempt:
            yield Training(self, machine, attempt)
            if "Traceback" in attempt.said():
                self.cluster.oracle.report(Rule.CRASHED, f"`spore run` of {self.name}: {attempt.said()[-1000:]}")

    def next_size(self) -> int:
        return next(self._sizes)

    def report(self, violations: Iterable[Violation]) -> None:
        for violation in violations:
            self.cluster.oracle.report(violation.rule, violation.detail)

    def listed(self, machine: Machine) -> list[dict[str, Any]]:
        result = machine.spore("restore", self.name, "--list", "--json")
        return list(json.loads(result.stdout)) if result.ok else []

    def await_current(self, machine: Machine, is_meant: Callable[[dict[str, Any]], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not any(map(is_meant, (rows := self.listed(machine))[:1])):
            if time.monotonic() > deadline:
                raise StuckError(f"the last save of {self.name} on {machine.label} is not durable: {rows[:1]}")
            time.sleep(POLL_SECONDS)

    def await_state(self, machine: Machine, state: str) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            rows = json.loads(machine.spore("runs", "--json").stdout)
            if any(row["name"] == self.name and row["state"] == state for row in rows):
                return
            time.sleep(5 * POLL_SECONDS)
        raise StuckError(f"{machine.label} does not list {self.name} as {state}")

    def judge(self, machine: Machine) -> list[Violation]:
        """Restore the run and each of its snapshots through a machine, and compare them with the history."""
        snapshots = []
        for row in self.listed(machine):
            files = self.restored(machine, "--snapshot", row["snapshot"]) or {}
            weights = {path: files[path] for path in files if Path(path).name in (trainer.WEIGHTS, trainer.LAST)}
            named = weights.get(row["checkpoint"]) or weights.get(f"{row['checkpoint']}/{trainer.WEIGHTS}", "")
            snapshots.append(Snapshot(named, list(weights.values())))
        return self.history.judge(self.restored(machine), snapshots)

    def restored(self, machine: Machine, *options: str) -> Files | None:
        """Return the files that `spore restore` writes, or None if it fails."""
        with tempfile.TemporaryDirectory() as directory:
            target = Path(directory, "restored")
            result = machine.spore("restore", self.name, target, *options, give_up_seconds=RESTORE_SECONDS)
            return files_in(target) if result.ok else None


class Training:
    """One attempt at a run, as its user directs it."""

    def __init__(self, run: Run, machine: Machine, attempt: Attempt) -> None:
        self._run, self._machine, self.attempt = run, machine, attempt

    def resume(self, step: int = 0) -> None:
        """Read the newest checkpoint, which must have at least this step."""
        read = self.attempt.ask("resume")
        self._run.report(self._run.history.judge_resumed(read["fingerprint"], step))

    def save(self, count: int = 1, wait: bool = True) -> None:
        """Save several times. With `wait`, each save is durable before the next."""
        for _ in range(count):
            saved = self.attempt.ask(f"save {self._run.next_size()}")
            self._run.history.saved(saved["fingerprint"], saved["step"])
            log.info("%s on %s saved %s", self._run.name, self._machine.label, saved)
            if wait:
                self.await_durable()
                self._run.history.acknowledged(saved["fingerprint"])

    def await_durable(self) -> None:
        size = sum(path.stat().st_size for path in paths_in(self.attempt.outputs))
        self._run.await_current(self._machine, lambda row: row["durable"] and row["bytes"] == size)
        self._run.cluster.oracle.acknowledged((), "restore --list")

    def finish(self) -> None:
        self.ended(self.attempt.end("exit 0"), expected=0)

    def preempt(self) -> None:
        self.ended(self.attempt.preempt(), expected=EXIT_PREEMPTED)

    def crash(self) -> None:
        self.attempt.ask("log")
        self.ended(self.attempt.end("exit 9"), expected=9)

    def tear(self) -> None:
        self.ended(self.attempt.end(f"tear {self._run.next_size()}"), expected=137)

    def end_counted(self, ending: Ending) -> None:
        """End an attempt that must count wholly: the run has the files on the trainer's disk."""
        found = self._end(ending)
        required = AttemptResult(ending.value, files_in(self.attempt.outputs))
        self._run.report(self._run.history.judge_attempt(required, found))

    def end_stopped(self, ending: Ending, before: Files | None) -> None:
        """End an attempt that spore must stop, or has stopped: the run has the files from `before` it."""
        found = self._end(ending)
        required = AttemptResult(EXIT_STOPPED, before)
        self._run.report(self._run.history.judge_attempt(required, found))

    def _end(self, ending: Ending) -> AttemptResult:
        is_preempted = ending is Ending.PREEMPTED
        code = self.attempt.preempt() if is_preempted else self.attempt.end(f"exit {ending.value}")
        log.info("%s on %s exited with %d: %s", self._run.name, self._machine.label, code, self.attempt.said())
        return AttemptResult(code, self._run.restored(self._machine))

    def ended(self, code: int, expected: int) -> None:
        log.info("%s on %s exited with %d: %s", self._run.name, self._machine.label, code, self.attempt.said())
        self._run.history.ended(code, files_in(self.attempt.outputs))
        if code != expected:
            detail = f"`spore run` of {self._run.name} exited with {code}, not {expected}: {self.attempt.said()}"
            self._run.cluster.oracle.report(Rule.WRONG, detail)
