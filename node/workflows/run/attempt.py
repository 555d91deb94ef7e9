"""One attempt at a run: from finding the agent to the exit code."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from node.ipc import runs
from node.ipc.address import FOLDER_VARIABLE
from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, CommandError
from node.render.text import plain
from node.workflows.background import ensure_agent
from node.workflows.errors import row_code, usage_errors
from node.workflows.run import EXIT_PREEMPTED, EXIT_UNSAFE
from node.workflows.run.lease import ANSWER_SECONDS, Lease
from node.workflows.run.nodes import TOKEN_VARIABLE, join_if_needed
from node.workflows.run.resume import Resumption, newest_checkpoint
from node.workflows.run.supervisor import Ending, StoppedEarly, Supervisor
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of

if TYPE_CHECKING:
    from node.workflows.run.bucket import BucketLease

RESUME_VARIABLE = "SPORE_RESUME_FROM"
EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND = 126, 127  # as in a shell
FLUSH_STEP_SECONDS = 10.0  # between checks of the flush's progress and deadline
FLUSH_SECONDS_MIN = 1.0  # even after the deadline, in case the machine is still there
PROGRESS_BYTES = 64 << 10  # per step; less is only gossip


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `spore run`. `folder` is the run's directory, and `data` the node's."""

    name: str
    folder: Path
    data: Path
    command: Sequence[str]
    node: str | None
    keep_last: int
    to: str | None
    notice_signal: int | None
    wait_seconds: float
    again: bool
    force: bool


def say(message: str) -> None:
    with suppress(OSError):  # a closed terminal must not prevent the flush
        print(f"spore: {plain(message)}", file=sys.stderr, flush=True)


def run_command(options: Options) -> int:
    """Run the command, and return the exit code of `spore run`. Raises CommandError."""
    runs.require_run_name(options.name)
    if shutil.which(program := options.command[0]) is None:
        code = EXIT_CANNOT_EXECUTE if os.sep in program and os.path.exists(program) else EXIT_NOT_FOUND
        raise CommandError(f"{program} is not an executable program; check its path", code, code=Code.PROGRAM_FAILED)
    attempt = _Attempt(options)
    try:
        with _only_writer(options.folder):
            return attempt.run()
    except StoppedEarly as stop:
        attempt.unwatch()
        say(f"{signal.Signals(stop.number).name} came before the command had started; run the same line again")
        return 128 + stop.number if stop.number == signal.SIGINT and sys.stdin.isatty() else EXIT_PREEMPTED
    except CommandError:
        raise
    except SporeError as error:
        raise CommandError(str(error), code=error.code) from error
    finally:
        attempt.close()


class _Attempt:
    def __init__(self, options: Options) -> None:
        self._options, self._name, self._folder = options, options.name, options.folder
        self._supervisor = Supervisor(options.notice_signal, say)
        self._directory = options.data
        self._bucket: BucketLease | None = None
        self._lease: Lease | None = None
        self._leased_bucket = self._watching = self._stops_agent = False
        self._outcome = (runs.STOPPED, EXIT_NOT_ACHIEVED)

    def run(self) -> int:
        options = self._options
        self._find_agent()
        resumption = Resumption(self._directory, self._name, self._folder, options.wait_seconds, options.force, say)
        known = resumption.state()
        state = self._bucket.state if self._bucket else known["state"]
        if state == runs.FINISHED and not options.again and (self._bucket or resumption.exists()):
            fetch = "" if self._bucket else f"`spore restore {self._name}` fetches its files, and "
            say(f"{self._name} has finished; {fetch}--again runs the command again")
            return 0
        lease = self._acquire()
        if lease.notice is None:
            self._restore_and_watch(resumption, known)
        if lease.taken is not None:
            raise self._taken_over(lease.taken.why)
        if lease.notice is not None:
            self.unwatch()
            self._outcome = (runs.PREEMPTED, EXIT_PREEMPTED)
            say(f"{lease.notice.why}, so the command was not started; run the same line on another machine")
            return EXIT_PREEMPTED
        try:
            ending = self._supervisor.run(options.command, self._environment(), lease.requested)
        except OSError as error:
            self.unwatch()
            message = f"{options.command[0]} cannot be started: {error.strerror}"
            raise CommandError(message, EXIT_CANNOT_EXECUTE, code=code_of(error)) from error
        return self._conclude(ending, lease)

    def _find_agent(self) -> None:
        options = self._options
        if options.to is None:
            join_if_needed(self._directory, options.node, options.wait_seconds, say)
        else:
            from node.objectstore.configured import location_of
            from node.workflows.run.bucket import BucketLease, private_node

            with usage_errors(ValueError):
                location = location_of(options.to, options.data)
            self._bucket = BucketLease(location, self._name, say)
            self._bucket.read()  # fail now if the bucket or the credentials are wrong
            self._directory = private_node(options.data, location, self._name)
        self._start_agent()

    def _start_agent(self) -> None:
        with self._supervisor.unblocked():  # the agent would inherit blocked signals
            agent = ensure_agent(self._directory)
        if agent.child:
            self._supervisor.agents.add(agent.process)
        # The kernel kills the agent when PID 1 exits, and a private node serves only this run.
        self._stops_agent |= self._bucket is not None or (agent.child and os.getpid() == 1)

    def _revive_agent(self) -> None:
        """Restart an agent that this process started. Any other agent has an owner, who may have stopped it."""
        if self._supervisor.agents:
            self._start_agent()

    def _acquire(self) -> Lease:
        lease = Lease(self._directory, self._name, say, self._revive_agent, self.unwatch)
        if self._bucket is not None:
            self._bucket.acquire()
            self._leased_bucket = True
            with self._supervisor.blocking():
                self._bucket.keep(lease.lose)
        lease.acquire()
        self._lease = lease
        with self._supervisor.blocking():
            lease.keep(lambda: self._supervisor.stopping)
        return lease

    def _restore_and_watch(self, resumption: Resumption, known: dict[str, Any]) -> None:
        with suppress(CommandError):
            self._ask("unwatch", name=self._name)  # an attempt that was killed or unsafe leaves its watch
        if self._bucket is not None:
            from node.workflows.adopt import adopt_stream

            adopt_stream(self._directory, f"watch/{self._name}")
        continued = resumption.restore(known["absent"], known["here"])
        terms = {"keep_last": self._options.keep_last, "force": not continued}
        self._ask("watch", path=str(self._folder), name=self._name, **terms)
        self._watching = True

    def _environment(self) -> dict[str, str]:
        env = {key: value for key, value in os.environ.items() if key not in (TOKEN_VARIABLE, RESUME_VARIABLE)}
        env[FOLDER_VARIABLE] = str(self._directory)
        if (newest := newest_checkpoint(self._folder)) is None:
            say(f"{self._name} starts without a checkpoint")
        else:
            env[RESUME_VARIABLE] = str(self._folder / newest.path)
            say(f"{self._name} continues from {newest.path}")
        return env

    def _conclude(self, ending: Ending, lease: Lease) -> int:
        """Flush the directory, and choose the run's state and the exit code."""
        if lease.taken is not None:
            raise self._taken_over(lease.taken.why)
        self._outcome = (runs.UNSAFE, EXIT_UNSAFE)
        try:
            with self._supervisor.interruptible():
                why = self._flush(ending, lease)
        except KeyboardInterrupt:
            why = Reason(Code.CANCELLED, "the flush was interrupted")
        except (CommandError, TimeoutError) as error:
            why = Reason(code_of(error), str(error) or "the agent does not answer")
        if why:
            self._stops_agent &= os.getpid() == 1  # otherwise it can go on uploading
            message = f"the command exited with {ending.code}, but {self._name} is not safe: {why}"
            raise CommandError(f"{message}; keep this disk, and see `spore risk`", EXIT_UNSAFE, code=why.code)
        self.unwatch()
        if ending.preempted:
            self._outcome = (runs.PREEMPTED, EXIT_PREEMPTED)
        elif ending.interrupted:
            self._outcome = (runs.STOPPED, ending.code or 128 + signal.SIGINT)
        else:
            self._outcome = (runs.FAILED if ending.code else runs.FINISHED, ending.code)
        state, code = self._outcome
        again = "" if state == runs.FINISHED else "; the same line continues it on any machine"
        say(f"{self._name} {'was ' * (state in (runs.PREEMPTED, runs.STOPPED))}{state}, and its files are safe{again}")
        return code

    def _flush(self, ending: Ending, lease: Lease) -> Reason:
        """Wait until the directory is durable, for as long as uploads make progress. Returns why it is not, if so."""
        if lease.notice is None:
            self._start_agent()
        until, sent = time.monotonic() + self._options.wait_seconds, None
        while True:
            left = min(until - time.monotonic(), lease.notice.deadline - time.time() if lease.notice else float("inf"))
            seconds = max(FLUSH_SECONDS_MIN, min(FLUSH_STEP_SECONDS, left))
            began = time.monotonic()
            succeeded = not (ending.code or ending.preempted or ending.interrupted)
            taken = self._ask("snapshot", name=self._name, timeout_seconds=seconds, ended=True, succeeded=succeeded)
            why = _unsafe(taken, ending)
            if not why:
                for torn in taken["pending"]:
                    say(f"{torn['path']} was not completed, and is left out")
                return why
            if sent is None:
                say(f"waiting until {self._name} is safe: {why}")
            time.sleep(max(0.0, began + FLUSH_SECONDS_MIN - time.monotonic()))
            before, sent = sent or 0, self._ask("status")["sent_bytes"]
            if sent - before > PROGRESS_BYTES and lease.notice is None:
                until = time.monotonic() + self._options.wait_seconds
            elif left <= time.monotonic() - began:
                return why
            elif why.code is Code.CHECKPOINT_INCOMPLETE and taken["durable"]:  # no process is left to complete it
                until = min(until, time.monotonic() + FLUSH_STEP_SECONDS)

    def _taken_over(self, why: str) -> CommandError:
        self.unwatch()
        message = f"{why}, so this one stopped; its last writes are only in {self._folder}"
        return CommandError(message, EXIT_UNSAFE, code=Code.CONFLICT)

    def unwatch(self) -> None:
        """Stop watching, so that a later cleanup of the directory does not become the run's newest state."""
        if self._watching:
            with suppress(CommandError, TimeoutError):
                self._ask("unwatch", name=str(self._folder))

    def _ask(self, request: str, **arguments: Any) -> Any:
        with Client(self._directory, ANSWER_SECONDS) as client:
            return client.ask(request, **arguments)

    def close(self) -> None:
        self._supervisor.defer_signals()
        if self._bucket is not None and self._leased_bucket:
            self._bucket.release(*self._outcome)
        if self._lease is not None:
            self._lease.release(*self._outcome, last=self._stops_agent)
        if self._stops_agent and (self._lease is not None or self._supervisor.agents):
            from node.workflows.lifecycle import stop_agent

            with suppress(CommandError):
                stop_agent(self._directory)


def _unsafe(taken: dict[str, Any], ending: Ending) -> Reason:
    """Return why the last snapshot does not make the run safe. A killed command may leave a torn checkpoint."""
    for row in taken["pending"]:
        code = row_code(row, Code.IN_PROGRESS)
        if code is not Code.CHECKPOINT_INCOMPLETE or not ending.code:
            return Reason(code, f"{row['path']}: {row['why']}")
    if not taken["durable"]:
        return Reason(row_code(taken, Code.UNDER_REPLICATED), taken["why"] or "its last snapshot has too few copies")
    return NO_REASON


@contextmanager
def _only_writer(folder: Path) -> Iterator[None]:
    """Create the run's directory and lock it, because two runs in one directory would resume from each other."""
    with usage_errors(writing=folder):
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            message = f"another `spore run` is using {folder}; stop it first, or use another --dir"
            raise CommandError(message, code=Code.CONFLICT) from None
        except OSError:
            pass  # NFS cannot lock a directory; the lease still refuses a second writer of this run
        yield
    finally:
        os.close(descriptor)
