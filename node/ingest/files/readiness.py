"""Decides when a directory that is stored as a whole has been written to its end."""

import math
import time
from collections.abc import Container
from typing import NamedTuple, Protocol


class DirectoryState(Protocol):
    """The findings of one inspection."""

    @property
    def lacks(self) -> str:
        """Why the directory is incomplete, or ""."""

    @property
    def has_writer(self) -> bool:
        """Whether a program has one of its files open for writing."""

    @property
    def marked(self) -> bool:
        """Whether the framework's completion marker is present."""


def seconds_until_ready(
    state: DirectoryState, quiet_seconds: float, settle_seconds: float, abandoned_seconds: float
) -> float:
    """Return how much longer a directory must stay unchanged before it is stored. It is ready at 0 or less.

    A directory that lacks files is then stored as incomplete, because nobody is expected to finish it.
    """
    if state.has_writer:
        return math.inf
    if state.lacks:
        return abandoned_seconds - quiet_seconds
    return 0.0 if state.marked else settle_seconds - quiet_seconds


class _Observation(NamedTuple):
    mark: int  # changes with every write to the directory
    since: float  # the monotonic time at which that mark was first seen


class QuietTimes:
    """Measures for how long directories have not been written."""

    def __init__(self) -> None:
        self._observations: dict[str, _Observation] = {}

    def observe(self, path: str, mark: int, changed_ns: float = math.inf) -> float:
        """Return the seconds since a directory's last write. Without `changed_ns`, that is 0 exactly for a new mark.

        The age of its files counts if the caller passes their time. So does the time for which the mark has stayed the
        same, because a file server's clock may put the files' times in the future.
        """
        now = time.monotonic()
        last = self._observations.get(path)
        if last is None or last.mark != mark:
            last = _Observation(mark, now)
            self._observations[path] = last
        return max(now - last.since, time.time() - changed_ns / 1e9)

    def forget(self, path: str) -> None:
        self._observations.pop(path, None)

    def keep_only(self, paths: Container[str]) -> None:
        self._observations = {path: last for path, last in self._observations.items() if path in paths}
