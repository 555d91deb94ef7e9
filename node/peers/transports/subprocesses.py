"""Runs an external program without a shell, with a stall timeout and guaranteed termination.

The program has its own session, so that its children (ssh under rsync) are killed with it.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from node.base.host.daemon_calls import start_thread
from node.peers.content.client import Job
from node.peers.content.stream import sentence_of
from protocol.errors import NO_REASON, Code, Reason, SporeError

OUTPUT_BYTES_MAX = 8 << 20  # far more than any message; a caller adds the size of the data that it expects
KILL_SECONDS = 2.0  # between SIGTERM and SIGKILL
POLL_SECONDS = 0.2  # between progress checks


class ProgramFailedError(SporeError):
    """A program failed or stalled. The message includes its last output."""

    code = Code.PROGRAM_FAILED


class Program:
    """A running program. As a context manager, it kills the program on exit."""

    def __init__(
        self, arguments: Sequence[str], job: Job, cwd: Path, env: Mapping[str, str] | None = None, data_bytes: int = 0
    ) -> None:
        """Start the program, which may print `data_bytes` beyond the usual limit. Raises ProgramFailedError."""
        self._output_bytes_max = OUTPUT_BYTES_MAX + data_bytes
        self.name = Path(arguments[0]).name
        self._job = job
        self._output = bytearray()
        base = {key: value for key, value in os.environ.items() if key in ("PATH", "HOME", "LANG", "TMPDIR")}
        try:
            self.process = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                cwd=cwd,
                env={**base, **(env or {})},
                start_new_session=True,
            )
        except OSError as error:
            raise ProgramFailedError(f"{self.name} cannot be started: {error.strerror or error}") from error
        self._reader = start_thread(f"{self.name}-output", self._read)

    def __enter__(self) -> Program:
        try:
            self._job.adopt(self)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._job.release(self)
        self.close()

    def wait(self, seconds: float, moved: Callable[[], bool] = lambda: False) -> bytes:
        """Wait for success and return the output. Raises ProgramFailedError and TransferCancelledError.

        The program is killed if `moved`, which is polled, reports no progress for `seconds`.
        """
        until = time.monotonic() + seconds
        while True:
            try:
                code = self.process.wait(POLL_SECONDS)
                break
            except subprocess.TimeoutExpired:
                self._job.raise_if_cancelled()
                if moved():
                    until = time.monotonic() + seconds
                if time.monotonic() > until:
                    self.close()
                    raise ProgramFailedError(f"{self.name} stalled for {seconds:.0f} s and was killed") from None
        self._reader.join(KILL_SECONDS)
        self._job.raise_if_cancelled()
        moved()
        if code:
            raise ProgramFailedError(f"{self.name} exited with {code}: {self.output_tail()}")
        return bytes(self._output)

    def output_tail(self) -> str:
        lines = [line.strip() for line in self._output[-4096:].decode(errors="replace").splitlines()]
        return sentence_of(" · ".join([line for line in lines if line][-3:]) or "no output")

    def abort(self) -> None:
        """Send SIGTERM. Any thread may call this."""
        self._signal(signal.SIGTERM)

    def close(self) -> None:
        """Kill the program and its children, and wait for it to exit."""
        if self.process.poll() is None:
            self.abort()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(KILL_SECONDS)
        self._signal(signal.SIGKILL)  # any remaining children
        self.process.wait()

    def _signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, number)

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as stream:
            while block := stream.read1(65536):  # type: ignore[attr-defined]  # a pipe is a buffered reader
                if len(self._output) < self._output_bytes_max:
                    self._output += block


def lacking(*names: str) -> Reason:
    """Return a message that names the programs that are not installed, or "" if all are."""
    absent = [name for name in names if shutil.which(name) is None]
    return Reason(Code.PROGRAM_FAILED, f"{' and '.join(absent)} not installed") if absent else NO_REASON
