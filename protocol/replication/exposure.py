"""Measures how much data would be lost if this node died now, and how much of it a preemption notice could save.

The bytes at risk should stay below notice period times uplink rate, and near zero without a notice. Above half of that,
replication is urgent and takes priority over all other uploads.
"""

from bisect import bisect
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate
from math import inf

from protocol.composites import count_artifacts
from protocol.replication.pending import PendingReplication

USABLE = 0.8  # the share of notice times uplink that every measured run saved; the rest is overhead
URGENT = 0.5  # share of the bytes that a notice can save
CARRIED_BYTES_MIN = 8 << 20  # even without a notice, one offer of small artifacts may be in flight


@dataclass(frozen=True, slots=True)
class Exposure:
    """The artifacts that would be lost if this node died now, and how many fit within a preemption notice."""

    lost_artifacts: int
    lost_bytes: int
    lost_kinds: tuple[str, ...]
    notice_seconds: float
    uplink_bytes_per_second: int | None  # None: no known limit
    savable_artifacts: int
    savable_bytes: int


def measure(
    backlog: Iterable[PendingReplication], notice_seconds: float, uplink_bytes_per_second: int | None
) -> Exposure:
    """Count the artifacts and bytes with no remote copy, and how many can be uploaded within the notice period."""
    alone = sorted((pending.record for pending in backlog if not pending.receipts), key=lambda record: record.size)
    space = carried_bytes(notice_seconds, uplink_bytes_per_second)
    totals = [0, *accumulate(record.size for record in alone)]  # the bytes of the first artifacts, by their count
    saved = bisect(totals, inf if space is None else space) - 1
    kinds = tuple(sorted({record.kind for record in alone}))
    lost = count_artifacts(alone)
    savable = lost - count_artifacts(alone[saved:])  # a stream is saved only with all its parts
    return Exposure(lost, totals[-1], kinds, notice_seconds, uplink_bytes_per_second, savable, totals[saved])


def carried_bytes(notice_seconds: float, uplink_bytes_per_second: int | None) -> int | None:
    """Return how many bytes can be uploaded within the notice period, or None if there is no known limit."""
    if not notice_seconds:
        return 0
    return None if uplink_bytes_per_second is None else int(notice_seconds * uplink_bytes_per_second * USABLE)


def is_urgent(backlog_bytes: int, notice_seconds: float, uplink_bytes_per_second: int | None) -> bool:
    """Whether the backlog exceeds half of what can be uploaded within the preemption notice period."""
    return is_too_much(backlog_bytes / URGENT, notice_seconds, uplink_bytes_per_second)


def is_too_much(backlog_bytes: float, notice_seconds: float, uplink_bytes_per_second: int | None) -> bool:
    """Whether the backlog is too large to upload within the preemption notice. Puts that wait are then delayed."""
    space = carried_bytes(notice_seconds, uplink_bytes_per_second)
    return space is not None and backlog_bytes > max(space, CARRIED_BYTES_MIN)
