"""Estimates the space that the next save in a watched directory will take."""

import time
from collections import deque
from collections.abc import Callable

from protocol.retention.space.headroom import margin_bytes, needed_bytes

RECENT_MAX = 4  # a trainer may alternate between whole saves and smaller ones, such as the best weights
IDLE_SECONDS = 3 * 3600.0  # without a save for this long, the run has probably ended


class NextSave:
    """The thread of an update calls the methods. Any thread may read `size_bytes`."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.min_free_bytes = 0
        self._step_bytes = 0  # the size of one step's checkpoints in the last snapshot that had any
        self._recent: deque[int] = deque(maxlen=RECENT_MAX)
        self._rewritten: dict[str, int] = {}  # the sizes of saves that are overwritten in place, and so need no space
        self._saved_at = time.monotonic()
        self._has_saved_again = False  # a checkpoint has followed a snapshot that had one

    def expected_bytes(self, now: float) -> int:
        """Return the space to keep free at this monotonic time. An idle directory gets only the margin.

        Otherwise the finished runs on a disk would together reserve more than it has.
        """
        is_idle = now - self._saved_at > IDLE_SECONDS
        return margin_bytes(self.size_bytes) if is_idle else self.size_bytes

    def is_expected(self, now: float, is_attempt: bool = False) -> bool:
        """Whether a trainer seems to be saving checkpoints. Outside `spore run`, an unchanged model is no evidence."""
        has_saves = bool(self._step_bytes or self._recent) if is_attempt else self._has_saved_again
        return has_saves and now - self._saved_at <= IDLE_SECONDS

    def keep_free_bytes(self) -> int:
        """Return the space that the agent's own copies must leave free on the directory's disk."""
        return needed_bytes(self.size_bytes) + self.min_free_bytes

    def note_save(self, size_bytes: int) -> None:
        """Note a checkpoint, before its files are stored."""
        self._recent.append(size_bytes)
        self._has_saved_again = self._step_bytes > 0
        self._saved_at = time.monotonic()
        self._estimate()

    def note_file(self, path: str, size_bytes: int, is_rewritten: bool) -> None:
        """Note whether a large file is a save that its trainer overwrites in place, and so needs no new space."""
        self._rewritten.pop(path, None)
        if is_rewritten:
            self._rewritten[path] = size_bytes
        self._estimate()

    def note_snapshot(self, step_bytes: int, is_listed: Callable[[str], bool] = bool) -> None:
        """Note the size of one step's checkpoints in a snapshot, if it has any, and forget the unlisted files."""
        self._step_bytes = step_bytes or self._step_bytes
        self._rewritten = {path: size for path, size in self._rewritten.items() if is_listed(path)}
        self._estimate()

    def _estimate(self) -> None:
        """Expect the largest of the recent saves, without the files that are overwritten in place."""
        largest_bytes = max([self._step_bytes, *self._recent])
        rewritten_bytes = sum(self._rewritten.values())
        self.size_bytes = max(0, largest_bytes - rewritten_bytes)
