"""Restarts the agent from its disk by replacing the process image.

The process keeps its id, its log and its parent, so a restart works the same with systemd and without. The new image
learns from `SPORE_RESTART` how many restarts came just before it, and waits longer after each: an event that crashes
the core every time must not cause a tight loop.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import NoReturn

from node.base.host.interpreter import python_running

VARIABLE = "SPORE_RESTART"  # "<restarts in a row> <end of the grace period by the monotonic clock, or 0>"
PAUSE_SECONDS_MAX = 60.0
STABLE_SECONDS = 600.0  # an agent that has run this long is not in a crash loop
EXIT_FAILED = 1
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
HELD_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP, signal.SIGUSR1)  # blocked across `execve`: each would kill the new image


@dataclass(slots=True)
class Restarts:
    """The count of consecutive self-restarts. `over_at` is the shutdown deadline if a stop signal arrived during a
    restart; the agent then starts at once and uploads its unreplicated data.
    """

    count: int = 0
    over_at: float = 0.0
    _deferred: set[int] = field(default_factory=set)
    _began: float = field(default_factory=time.monotonic)

    @classmethod
    def inherited(cls, environment: MutableMapping[str, str]) -> Restarts:
        """Read the restart state from `SPORE_RESTART` and unset it, so that child processes do not see it."""
        count, _, over_at = environment.pop(VARIABLE, "").partition(" ")
        try:
            return cls(int(count), float(over_at))
        except ValueError:
            return cls()

    def pause_seconds(self) -> float:
        """Return 0 for the first restart, then 2, 4, 8 ... seconds."""
        return min(PAUSE_SECONDS_MAX, 2.0 ** min(self.count - 1, 10)) if self.count > 1 else 0.0

    def following(self, over_at: float) -> Restarts:
        """Return the state that the next process image inherits."""
        return Restarts(1 if time.monotonic() - self._began > STABLE_SECONDS else self.count + 1, over_at)

    def pause(self, grace_seconds: float) -> None:
        """Back off before a restart. A signal ends the wait, and SIGTERM or SIGINT also sets the shutdown deadline."""

        def received(number: int, _frame: FrameType | None) -> None:
            if number in STOP_SIGNALS:
                self.over_at = self.over_at or time.monotonic() + grace_seconds
            else:
                self._deferred.add(number)

        for number in HELD_SIGNALS:
            signal.signal(number, received)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HELD_SIGNALS)
        until = time.monotonic() + self.pause_seconds()
        while not (self.over_at or self._deferred) and time.monotonic() < until:
            time.sleep(0.05)

    def deliver_deferred(self) -> None:
        """Raise again the SIGHUP or SIGUSR1 that arrived during the restart. Call it once the agent handles them."""
        while self._deferred:
            signal.raise_signal(self._deferred.pop())

    def enforce_grace_period(self, started: threading.Event) -> None:
        """Exit if the shutdown deadline passes before `started` is set, because startup can hang on a stalled mount."""

        def watch() -> None:
            while not started.wait(0.05):
                if self.over_at and time.monotonic() > self.over_at - 0.5:
                    logging.getLogger("spore").error("unsafe: the grace period ended before the agent had restarted")
                    os._exit(EXIT_FAILED)

        threading.Thread(target=watch, name="grace-period", daemon=True).start()

    def execute(self, directory: Path) -> NoReturn:
        """Replace this process with a new agent. Any thread may call it."""
        command = [*python_running("node.cli"), "agent", str(directory)]
        signal.pthread_sigmask(signal.SIG_BLOCK, HELD_SIGNALS)
        try:
            os.execve(command[0], command, {**os.environ, VARIABLE: f"{self.count} {self.over_at}"})  # noqa: S606
        except OSError as error:
            logging.getLogger("spore").error("ended: the agent cannot restart itself (%s); start it again", error)
        os._exit(EXIT_FAILED)
