"""One `spore run` of tests/stress/blackbox/trainer.py, which the test directs line by line."""

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests.stress.blackbox import trainer
from tests.stress.blackbox.cluster import PATIENCE_SECONDS, SPORE, StuckError
from tests.support.clusters import forkserver

POLL_SECONDS = 0.1


class EndedError(StuckError):
    """`spore run` exited while the test still had instructions for the trainer."""


class Attempt:
    """Use it in a `with` block, which kills the processes that remain. `log_file` gets the messages of `spore run`."""

    def __init__(
        self, options: Sequence[object], outputs: Path, layout: str, log_file: Path, env: Mapping[str, str]
    ) -> None:
        self.outputs, self._log_file = outputs, log_file
        program = [sys.executable, "-I", "-S", trainer.__file__, outputs, layout]
        command = [*SPORE, "run", *map(str, [*options, "--dir", outputs, "--", *program])]
        its_input, self._orders = os.pipe()
        self._answers, its_output = os.pipe()
        with open(its_input, "rb") as stdin, open(its_output, "wb") as stdout, log_file.open("wb") as stderr:
            self._process = forkserver.popen(
                command, stdin=stdin, stdout=stdout, stderr=stderr, env=env, cwd=forkserver.ROOT
            )

    def __enter__(self) -> Attempt:
        try:
            self._answer()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        os.close(self._orders)
        os.close(self._answers)

    def said(self) -> str:
        return self._log_file.read_text(errors="replace")

    def ask(self, line: str) -> Any:
        """Return the trainer's answer to an instruction. Raises EndedError."""
        self._send(line)
        return self._answer()

    def end(self, line: str) -> int:
        """Give an instruction that ends the trainer, and return the exit code of `spore run`."""
        self._send(line)
        return self.wait()

    def preempt(self) -> int:
        self._process.send_signal(signal.SIGTERM)
        return self.wait()

    def wait(self) -> int:
        try:
            return self._process.wait(PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            raise StuckError(f"`spore run` does not end: {self.said()}") from None

    def kill(self) -> None:
        """Kill `spore run` and then the trainer, so that nothing is flushed."""
        if self._process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                wrapper = psutil.Process(self._process.pid)
                for process in [wrapper, *wrapper.children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
            self._process.wait()

    def _send(self, line: str) -> None:
        with suppress(BrokenPipeError):
            os.write(self._orders, f"{line}\n".encode())

    def _answer(self) -> Any:
        deadline, line = time.monotonic() + PATIENCE_SECONDS, b""
        while not line.endswith(b"\n"):
            if select.select([self._answers], [], [], POLL_SECONDS)[0]:
                line += os.read(self._answers, 4096)
            if not line and (code := self._process.poll()) is not None:
                raise EndedError(f"`spore run` exited with {code}: {self.said()}")
            if time.monotonic() > deadline:
                raise StuckError(f"the trainer does not answer: {self.said()}")
        return json.loads(line)
