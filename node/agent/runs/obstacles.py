"""Finds out why the saves of a run on this node are not durable."""

import time
from collections import deque
from typing import TYPE_CHECKING

from node.agent.enrollment.admission_status import rejection_reason
from node.base.ipc.address import default_folder
from node.base.render.text import in_bytes, in_time
from protocol import shell
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import BANDWIDTH_VARIABLE
from protocol.runs import fit as run_fit
from protocol.runs.progress import MOVING, Progress, why_share_is_blocked, why_waiting
from protocol.runs.reports import Report

if TYPE_CHECKING:
    from node.agent.transfers.rate_limits import Limits
    from node.backup.scheduler import BackupScheduler
    from node.capture.watch.service import Watches
    from node.capture.watch.watch import Watch
    from node.context.context import AgentContext

SAMPLES_MIN, SAMPLES_MAX = 5, 60  # seconds of uploading over which the link's speed is averaged


class UplinkMeter:
    """Measures how fast this node uploads while a save waits and no limit delays it."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        self._last: tuple[int, float] | None = None

    def sample(self, sent_bytes: int, is_busy: bool) -> None:
        now = time.monotonic()
        if is_busy and self._last is not None and sent_bytes > self._last[0]:
            self._samples.append((sent_bytes - self._last[0], now - self._last[1]))
        self._last = (sent_bytes, now) if is_busy else None

    @property
    def bytes_per_second(self) -> int | None:
        if len(self._samples) < SAMPLES_MIN:
            return None
        return round(sum(count for count, _ in self._samples) / sum(seconds for _, seconds in self._samples))


class Obstacles:
    """Adds what only the agent knows to `why_waiting`: its certificate, watches, buckets, limits and link."""

    def __init__(self, context: AgentContext, watches: Watches, limits: Limits, backups: BackupScheduler) -> None:
        self._context, self._watches, self._limits, self._backups = context, watches, limits, backups
        self.uplink = UplinkMeter()

    def why(self, run: str, progress: Progress) -> Reason:
        """Return why a change to a run lacks its copies, or nothing if none does."""
        if not self._context.core.backlog.is_alone and (rejection := rejection_reason(self._context)):
            return Reason(Code.REVOKED, rejection)
        if why := self.unreadable(run) or self._why_not_in_snapshot(run, progress):
            return why
        view = self._context.core.streams
        why = why_share_is_blocked(view, progress.unfinished) if progress.unfinished else NO_REASON
        why = why or why_waiting(view, progress.waiting)
        if not why:
            return NO_REASON
        if why.code not in MOVING:
            why = self._backups.buckets.why_behind() or why
        if why.code not in MOVING:
            return why
        if limit := self._limits.delaying_any():
            return Reason(
                Code.RATE_LIMITED, f"uploads are {limit}; `{self._lifting()}` on {self._context.node} lifts that"
            )
        if (rate := self.uplink.bytes_per_second) is not None:
            return Reason(Code.IN_PROGRESS, f"the link carries {rate / 1e6:.3g} MB/s")
        return why

    def unreadable(self, run: str) -> Reason:
        """Name a file of a run that this agent cannot read, with the remedy. Return nothing if there is none."""
        for watch in self._watches_of(run):
            for path, why in watch.unreadable.items():
                return Reason(Code.UNREADABLE, f"{path or 'the directory'} {why}")
        return NO_REASON

    def space_alert(self, run: str) -> str:
        """Return the warning that a save was given up to leave disk space for the trainer, or ""."""
        return next(filter(None, (watch.space_alert for watch in self._watches_of(run))), "")

    def _watches_of(self, run: str) -> list[Watch]:
        return [watch for name, watch in self._watches.active.items() if name.partition("/")[0] == run]

    def _why_not_in_snapshot(self, run: str, progress: Progress) -> Reason:
        if (alert := self.space_alert(run)) and not all(map(self._context.core.streams.is_available, progress.waiting)):
            return Reason(Code.DISK_FULL, alert)
        for watch in self._watches_of(run):
            for path, why in watch.pending.items():
                # The command may not have created its directory yet.
                is_stalled = why is watch.trouble and why.code not in MOVING and progress.current is not None
                if is_stalled or why.code is Code.DISK_FULL:
                    return Reason(why.code, f"{path or 'the directory'} {why}")
        return NO_REASON

    def about_limit(self, report: Report, hosts: int) -> str:
        """Return advice if the default limit keeps saves from being uploaded as fast as they come."""
        limit = self._limits.default_bytes_per_second()
        if limit is None or not report.points:
            return ""
        interval_ms = report.interval_ms or max(1, report.points[0].saved_ms - report.started_ms)
        if not run_fit.shortages(report.save_bytes, interval_ms, run_fit.Capacity(limit), hosts):
            return ""
        upload = f"a save of {in_bytes(report.save_bytes)} takes {in_time(report.save_bytes / hosts / limit)} to upload"
        return (
            f"{upload} at the default limit of {limit / 1e6:g} MB/s, but came after {in_time(interval_ms / 1000)}; "
            f"`{self._lifting()}` lifts the limit now, and {BANDWIDTH_VARIABLE}=none when the agent starts"
        )

    def _lifting(self) -> str:
        """Return the command that lifts this node's limit."""
        directory = self._context.directory.absolute()
        is_default = directory == default_folder()
        option = () if is_default else ("--dir", directory)
        return shell.command("spore", "limit", "none", *option)
