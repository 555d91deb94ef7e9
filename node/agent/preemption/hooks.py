"""Preemption notices from a user's file or command.

A notice is active while the file exists, or while the command exits with 0; exit code 1 means no notice. The file's or
output's first line may give the remaining seconds, which overrides the default.
"""

import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from node.agent.preemption.notice import PollResult, PreemptionNotice, SourceError

LINE_BYTES_MAX = 200
COMMAND_SECONDS_MAX = 30.0
NO_NOTICE = 1  # the command's exit code when there is no notice
SECONDS_MAX = 30 * 86_400.0


def _seconds(line: str, otherwise: float) -> float:
    try:
        stated = float(line.strip())
    except ValueError:
        return otherwise
    return stated if 0 <= stated <= SECONDS_MAX else otherwise


@dataclass(slots=True)
class FileHook:
    """Reports an upcoming preemption while the file named by `SPORE_NOTICE_FILE` exists."""

    path: Path
    seconds: float
    interval_seconds: float = 1.0
    clock: Callable[[], float] = time.time
    _at: float | None = None  # fixed at the first poll with a notice, so that later ones cannot delay it

    def poll(self) -> PollResult:
        try:
            with self.path.open("rb") as file:
                line = file.readline(LINE_BYTES_MAX).decode(errors="replace")
        except FileNotFoundError:
            self._at = None  # deleting the file withdraws the notice
            return PollResult()
        except OSError as error:
            raise SourceError(f"the notice file {self.path} cannot be read: {error.strerror}") from error
        self._at = self._at or self.clock() + _seconds(line, self.seconds)
        return PollResult(PreemptionNotice(self._at, f"{self.path} says that this machine will be preempted"))


@dataclass(slots=True)
class CommandHook:
    """Reports an upcoming preemption while the shell command in `SPORE_NOTICE_COMMAND` exits with 0."""

    command: str
    seconds: float
    interval_seconds: float = 5.0
    clock: Callable[[], float] = time.time
    _at: float | None = None  # fixed at the first poll with a notice, so that later ones cannot delay it

    def poll(self) -> PollResult:
        try:
            done = subprocess.run(
                ["/bin/sh", "-c", self.command],
                env=os.environ,  # excludes the variables that node/base/host/tuning.py sets for the agent itself
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=COMMAND_SECONDS_MAX,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise SourceError(f"the notice command failed or timed out: {error}"[:300]) from error
        if done.returncode == NO_NOTICE:
            self._at = None
            return PollResult()
        if done.returncode:
            raise SourceError(f"the notice command exited with {done.returncode}; expected 0 or 1")
        line = done.stdout[:LINE_BYTES_MAX].decode(errors="replace").partition("\n")[0]
        self._at = self._at or self.clock() + _seconds(line, self.seconds)
        return PollResult(PreemptionNotice(self._at, "the notice command says that this machine will be preempted"))
