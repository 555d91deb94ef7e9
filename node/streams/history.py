"""Records the protections of a live database or a directory artifact, and logs retirements. Runs on the event loop."""

import math
from collections import Counter
from collections.abc import Iterable

from node.context.context import AgentContext
from node.streams.writer import StreamError, ask_all
from protocol.effects import Report
from protocol.retention import keeping, shrinking
from protocol.values import Record

SUMMARY_SECONDS = 3600.0  # a busy database retires a snapshot every second


async def protect(context: AgentContext, stream: str) -> list[Record]:
    """Record the protections that a stream calls for. Return their snapshots, which must stay even if that failed."""
    protected = shrinking.protected_in(context.core.streams, stream)
    kept = shrinking.kept(context.core.streams, protected)
    indexes = [each.index for each in kept]
    try:
        await ask_all(context, keeping.changes(protected, kept))
    except StreamError:  # the disk takes no writes; the next pruning tries again
        return indexes
    for each in protected:
        index = each.point.index
        if index in indexes and not each.recorded:
            context.report(Report("warning", "snapshot_protected", shrinking.describe(index)))
        elif index not in indexes and each.recorded:
            message = f"{stream}: {index.digest.hex()[:12]} is no longer protected, because larger snapshots are"
            context.report(Report("info", "snapshot_released", message))
    return indexes


def retired_among(context: AgentContext, stream: str, earlier: Iterable[Record]) -> list[Record]:
    """Return those of a stream's earlier snapshots that have been retired since."""
    left = {index.key for index in context.core.streams.snapshots(stream)}
    return [index for index in earlier if index.key not in left]


def log_retired(context: AgentContext, stream: str, rule: str, index: Record) -> None:
    context.report(Report("info", "snapshot_retired", f"{stream}: {index.digest.hex()[:12]} is retired: {rule}"))


class RetiredCounts:
    """Counts a stream's retired snapshots by rule, and logs the counts at most once an hour."""

    def __init__(self, context: AgentContext, stream: str) -> None:
        self._context, self._stream = context, stream
        self._counts: Counter[str] = Counter()
        self._logged_at = -math.inf

    def add(self, rule: str) -> None:
        self._counts[rule] += 1

    def log(self, is_last: bool) -> None:
        now = self._context.loop.time()
        if not self._counts or (now - self._logged_at < SUMMARY_SECONDS and not is_last):
            return
        counts = ", ".join(f"{count} {rule}" for rule, count in sorted(self._counts.items()))
        self._context.report(Report("info", "snapshot_retired", f"{self._stream}: snapshots retired: {counts}"))
        self._counts.clear()
        self._logged_at = now
