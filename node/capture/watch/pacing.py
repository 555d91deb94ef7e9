"""Limits how often the files that are still being written are copied."""

import math
import time
from collections.abc import Collection, Mapping
from typing import NamedTuple

from node.base.files.paths import parent_of
from node.capture.watch.deferral import Deferred
from node.capture.watch.settings import Settings
from node.ingest.files.pacing import BUSY_SECONDS, PAUSE_FACTOR, CopyPacing
from protocol.errors import Reason

BYTES_PER_SECOND = 10_000_000  # the average rate at which one log, database or continuous file is reread
EARLY_BYTES_MAX = 16 << 20  # that a run's snapshot rereads before they are due; within that rate at one per 3 s
FOLLOWED_BYTES_MIN = 16 << 20  # a smaller database, such as one of metrics, is paced like a log
FOLLOWED_SPEEDUP = 4  # a larger one is copied up to this many times as often
COST_FACTOR = 3  # such copies take at most a third of a core together
LIVE_SECONDS = 600.0  # such a file is polled until it has not changed for this long
FAILED_READ_FACTOR = 3  # a path whose reads keep failing takes at most a quarter of the time
PAUSE_SECONDS_MIN = 0.5  # a shorter pause after a failed read would save little, and could delay a save


class _FailedRead(NamedTuple):
    why: Reason
    seconds: float  # how long it took
    retry_at: float


class Pacing:
    """Tracks the open files and live databases of one watched directory. Times are monotonic."""

    def __init__(self) -> None:
        self.next_copy_at: dict[str, float] = {}  # each update polls these files, because a write sends no event
        self._cost_seconds: dict[str, float] = {}  # of the last copy of each large database
        self.followed_due_at = math.inf  # the next copy of the large databases that the last update has copied
        self.unsettled = CopyPacing()  # of the other pending paths, which `unfinished` copies
        self._failed_reads: dict[str, _FailedRead] = {}  # the last read of each pending file or checkpoint

    def begin_copy(self, path: str, size_bytes: int, why: Reason, settings: Settings) -> None:
        """Raise Deferred with `why` if a file's last copy is too recent, unless somebody waits for the snapshot.

        Otherwise schedule the copy after this one. A larger file waits longer, which bounds the disk reads.
        """
        now = time.monotonic()
        due_at = self.next_copy_at.get(path, now)
        if now < due_at and not settings.urgent:
            raise Deferred(why, due_at - now)
        self.next_copy_at[path] = now + max(settings.live_seconds, size_bytes / BYTES_PER_SECOND)

    def note_copied(self, path: str, seconds: float, settings: Settings) -> None:
        """Bring the next copy of a large file forward if this one was quick, so that its writes leave in time."""
        if path in self.next_copy_at:
            pause_seconds = max(settings.live_seconds, BUSY_SECONDS, PAUSE_FACTOR * seconds)
            self.next_copy_at[path] = min(self.next_copy_at[path], time.monotonic() + pause_seconds)

    def note_followed(self, path: str, size_bytes: int, began: float, cpu_seconds: float, settings: Settings) -> None:
        """Schedule the next copy of a large database by the cost of this one, and not by its size.

        The first copy does not count, as it stores every page. Half of the duration counts if the disk is the limit.
        """
        if size_bytes < FOLLOWED_BYTES_MIN:
            return
        cost_seconds = max(cpu_seconds, (time.monotonic() - began) / 2)
        self._cost_seconds[path] = cost_seconds if path in self._cost_seconds else 0.0
        interval = max(settings.live_seconds / FOLLOWED_SPEEDUP, COST_FACTOR * sum(self._cost_seconds.values()))
        self.next_copy_at[path] = began + interval
        self.followed_due_at = min(self.followed_due_at, began + interval)

    def align(self, sizes: Mapping[str, int]) -> float:
        """Return the seconds until files that must be copied together are affordable, and make none due before that."""
        now = time.monotonic()
        early = [path for path in sizes if self.next_copy_at.get(path, now) > now]
        if sum(sizes[path] for path in early) <= EARLY_BYTES_MAX:
            return 0.0
        due_at = max(self.next_copy_at[path] for path in early)
        self.next_copy_at.update(dict.fromkeys(sizes.keys() & self.next_copy_at.keys(), due_at))
        return due_at - now

    def make_due(self, path: str) -> None:
        """Allow the next copy of a file at once."""
        if path in self.next_copy_at:
            self.next_copy_at[path] = time.monotonic()
        self._failed_reads.pop(path, None)

    def has_failed(self, path: str) -> bool:
        """Whether the last read of a file or checkpoint failed."""
        return path in self._failed_reads

    def note_read(self, path: str) -> None:
        self._failed_reads.pop(path, None)

    def note_failed_read(self, path: str, why: Reason, seconds: float) -> float:
        """Record a read that failed after `seconds`, and return the pause before the next one.

        There is a pause only after two long reads in a row, so that one late write does not delay a large save.
        """
        earlier = self._failed_reads.get(path)
        pause_seconds = 0.0 if earlier is None else FAILED_READ_FACTOR * min(seconds, earlier.seconds)
        if pause_seconds < PAUSE_SECONDS_MIN:
            pause_seconds = 0.0
        self._failed_reads[path] = _FailedRead(why, seconds, time.monotonic() + pause_seconds)
        return pause_seconds

    def pause_of(self, path: str, settings: Settings) -> Deferred | None:
        """Return the rest of the pause after a failed read. There is none if somebody waits for the snapshot."""
        failed = self._failed_reads.get(path)
        now = time.monotonic()
        if failed is None or now >= failed.retry_at or settings.urgent:
            return None
        return Deferred(failed.why, failed.retry_at - now)

    def forget_idle(self, pending: Collection[str]) -> None:
        """Stop polling the files that had no copy for LIVE_SECONDS, and forget the paths that are no longer pending.

        Otherwise every file that was ever open would cost memory, and a scan of its directory in each update.
        """
        oldest = time.monotonic() - LIVE_SECONDS
        self.next_copy_at = {path: due_at for path, due_at in self.next_copy_at.items() if due_at > oldest}
        self._cost_seconds = {path: cost for path, cost in self._cost_seconds.items() if path in self.next_copy_at}
        for path in list(self._failed_reads):
            if path not in pending and parent_of(path) not in pending:  # an update may queue a whole directory
                del self._failed_reads[path]
