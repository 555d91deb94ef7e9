"""Decides when a follower polls its file and takes snapshots. Times are those of the event loop."""

import asyncio
import math
from dataclasses import dataclass, field

# The defaults of a kind's `max_lag`, the time between two snapshots. The typical lag is half of it plus the transfer.
BATCH_SECONDS = 0.7  # for a database
LOG_BATCH_SECONDS = 5.0
SNAPSHOTS_PER_SECOND = 8.0  # for all files of a node together: each costs the fleet about 40 ms of CPU time
SCAN_SHARE_MAX = 0.05  # the share of a core for all full scans of a node; the agent then stays within a tenth
SCAN_CREDIT_SECONDS = 20.0  # unused pauses count up to this, so that a rare gap gets its scan at once
SCANNING_SECONDS = 60.0  # a file shares the budget for scans for this long after its last scan
POLL_FRAMES = 200  # the WAL is read about this often, well before the writer restarts it after 1,000 frames
POLL_SECONDS_MIN = 0.01
POLL_SECONDS_MAX = 0.7  # also with a longer `max_lag`, because a burst of commits can restart the WAL at any time
IDLE_SECONDS = 30.0  # after this long without a change, the follower closes the file and waits for the watcher
RETRY_SECONDS = 5.0  # after a failure


@dataclass(slots=True)
class Requests:
    """The callers' requests for a snapshot. Only an attempt that began after a request answers it."""

    requested_at: float
    attempted_at: float = -math.inf  # when the last attempt began that answered a request, successfully or not
    attempt_ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_pending(self) -> bool:
        """Whether a caller is waiting: no finished attempt began after the last request."""
        return self.attempted_at < self.requested_at


@dataclass(slots=True)
class Pacing:
    """The times that limit a follower's work. A request overrides them."""

    changed_at: float  # when the file was last seen to change, or an attempt last failed
    poll_seconds: float = POLL_SECONDS_MAX
    snapshot_due_at: float = 0.0
    scanned_at: float = -math.inf  # the end of the last attempt with a full scan
    scan_due_at: float = 0.0
    retry_at: float = 0.0

    def is_idle(self, now: float) -> bool:
        """Whether the file has been unchanged for so long that the follower stops polling and relies on the watcher."""
        return now - self.changed_at > IDLE_SECONDS

    def is_snapshot_due(self, now: float, needs_scan: bool) -> bool:
        """Whether a snapshot is due. One that needs a full scan also waits for `scan_due_at`."""
        if needs_scan and now < self.scan_due_at:
            return False
        return now >= self.snapshot_due_at

    def next_poll_at(self, last_began: float) -> float:
        """Return when to poll next: after the polling interval, or sooner if a snapshot becomes due before that."""
        poll_at = last_began + self.poll_seconds
        if self.snapshot_due_at > last_began:
            return min(poll_at, self.snapshot_due_at)
        return poll_at

    def adapt_to_wal(self, new_frames: int, batch_seconds: float) -> None:
        """Scale the polling interval so that a poll finds about POLL_FRAMES frames, by at most a factor of two upwards.

        A slower follower would miss the end of the WAL when the writer restarts it, which costs a full scan.
        """
        factor = min(2.0, POLL_FRAMES / max(1, new_frames))
        self.poll_seconds = min(batch_seconds, POLL_SECONDS_MAX, max(POLL_SECONDS_MIN, self.poll_seconds * factor))

    def delay_next_scan(self, began: float, cpu_seconds: float, scanning_files: int) -> None:
        """Postpone the next full scan, so that the scans of all files together take SCAN_SHARE_MAX of a core."""
        earliest_start = max(self.scan_due_at, began - SCAN_CREDIT_SECONDS)
        pause_start = min(earliest_start, began)  # the pauses of requested scans do not add up
        pause_seconds = cpu_seconds * scanning_files / SCAN_SHARE_MAX
        self.scan_due_at = pause_start + pause_seconds
