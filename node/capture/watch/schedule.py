"""Decides when a watch scans and prunes without being asked. It performs no I/O, and all times are monotonic."""

import math
from dataclasses import dataclass

from node.capture.watch.update import Update

BURST = 8  # snapshots without a new checkpoint that may follow each other at once; each is a record on every node
REFILL_SECONDS = 3.0  # after such a burst, the time between them
PACED_REFILL_SECONDS = 0.4  # for a snapshot with a large database, which `pacing` limits already
BLIND_SECONDS = 2.0  # between full scans without reliable events
IDLE_FACTOR = 20  # scans that no event asked for take at most a twentieth of the time
PRUNE_SECONDS_MIN = 0.5  # between prunings while the newest snapshot lacks its copies
PRUNE_SECONDS_MAX = 15.0
LOGS_PRUNE_SECONDS = 28.0  # snapshots that only extend logs take little space, so several are retired together


@dataclass(slots=True)
class Schedule:
    """The timers of one watch. A new watch begins with a full scan."""

    retry_at: float = 0.0  # the next update for pending and polled files
    full_scan_at: float = 0.0
    rested_at: float = 0.0  # until then, events cause no update
    prune_at: float = math.inf
    _committed_at: float = 0.0
    _refilled_at: float = 0.0  # when the recent snapshots no longer count against BURST

    @property
    def update_at(self) -> float:
        return min(self.retry_at, self.full_scan_at)

    def is_rate_limited(self, now: float) -> bool:
        """Whether the burst of snapshots is used up, so that only a checkpoint or a request may cause another."""
        return now < self._refilled_at - BURST * REFILL_SECONDS

    def note_update(self, now: float, update: Update, poll_seconds: float) -> None:
        """Schedule the next update for pending files, for open files that are polled, or to recheck a trouble.

        The pauses grow with the duration of the scan, so that a large directory is not scanned all the time. A partial
        update is continued without such a pause.
        """
        pause = min(update.retry_seconds, poll_seconds)
        if update.trouble:
            pause = min(pause, BLIND_SECONDS)
        if update.partial:
            self.retry_at = now + pause
            self.rested_at = now
            return
        idle_seconds = min(1.0, pause) * IDLE_FACTOR * update.scan_seconds  # less if a file will be ready very soon
        self.retry_at = now + max(pause, idle_seconds)
        self.rested_at = now + min(1.0, update.scan_seconds)

    def note_full_scan(self, now: float, scan_seconds: float, interval_seconds: float, has_events: bool) -> None:
        """Schedule the next full scan, sooner if inotify is unreliable, and a pruning, as history expires by age."""
        pause = interval_seconds if has_events else min(interval_seconds, BLIND_SECONDS)
        self.full_scan_at = now + max(pause, IDLE_FACTOR * scan_seconds)
        self.prune_at = min(self.prune_at, now + interval_seconds)

    def note_commit(self, now: float, is_paced: bool, has_only_logs: bool = False) -> None:
        """Count a snapshot against the rate limit, and schedule a pruning of the older ones.

        The count is capped, so that many requested snapshots delay the next ordinary one by one refill at most.
        """
        self._committed_at = now
        refilled_at = max(self._refilled_at, now) + (PACED_REFILL_SECONDS if is_paced else REFILL_SECONDS)
        self._refilled_at = min(refilled_at, now + (BURST + 1) * REFILL_SECONDS)
        self.prune_at = min(self.prune_at, now + (LOGS_PRUNE_SECONDS if has_only_logs else PRUNE_SECONDS_MIN))

    def note_pruning(self, now: float, is_newest_durable: bool) -> None:
        """Repeat the pruning, ever less often, until the newest snapshot is durable. Older ones are kept until then."""
        if is_newest_durable:
            self.prune_at = math.inf
            return
        pause = (now - self._committed_at) / 4
        self.prune_at = now + min(PRUNE_SECONDS_MAX, max(PRUNE_SECONDS_MIN, pause))
