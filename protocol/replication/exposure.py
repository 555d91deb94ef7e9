"""The survivability meter: what would be lost if this node died now, and what of it the provider's notice could save.

Bytes at risk must stay below notice times uplink all the time, and near zero where no notice comes. From half of it on,
pushing is urgent: it goes before everything else that leaves this node.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from protocol.replication.pending import PendingReplication

USABLE = 0.8  # of notice times uplink: what was seen to be saved in every run, the rest syncs and starts
URGENT = 0.5  # of what the notice can carry
CARRIED_BYTES_MIN = 8 << 20  # without a notice a node must still have something on its way: one offer of small ones


@dataclass(frozen=True, slots=True)
class Exposure:
    """If this node died now: so many artifacts, bytes and kinds would be gone, and a notice could save so many."""

    lost_artifacts: int
    lost_bytes: int
    lost_kinds: tuple[str, ...]
    notice_seconds: float
    uplink_bytes_per_second: int | None  # None: nothing limits it, as far as is known
    savable_artifacts: int
    savable_bytes: int


def measure(
    backlog: Iterable[PendingReplication], notice_seconds: float, uplink_bytes_per_second: int | None
) -> Exposure:
    """Of these open debts of our own, those that nobody else has any copy of."""
    alone = [pending.record for pending in backlog if not pending.receipts]
    space = carried_bytes(notice_seconds, uplink_bytes_per_second)
    saved = saved_bytes = 0
    sizes = sorted([record.size for record in alone])
    for size in sizes:
        if space is not None and saved_bytes + size > space:
            break
        saved, saved_bytes = saved + 1, saved_bytes + size
    kinds = tuple(sorted({record.kind for record in alone}))
    lost_bytes = sum(sizes)
    return Exposure(len(alone), lost_bytes, kinds, notice_seconds, uplink_bytes_per_second, saved, saved_bytes)


def carried_bytes(notice_seconds: float, uplink_bytes_per_second: int | None) -> int | None:
    """What a notice can carry away; None where nothing is known to limit it."""
    if not notice_seconds:
        return 0
    return None if uplink_bytes_per_second is None else int(notice_seconds * uplink_bytes_per_second * USABLE)


def is_urgent(backlog_bytes: int, notice_seconds: float, uplink_bytes_per_second: int | None) -> bool:
    """Whether the debt nears what the notice can carry."""
    space = carried_bytes(notice_seconds, uplink_bytes_per_second)
    return space is not None and backlog_bytes > max(space, CARRIED_BYTES_MIN) * URGENT


def is_too_much(backlog_bytes: int, notice_seconds: float, uplink_bytes_per_second: int | None) -> bool:
    """Whether a put that waits for copies should wait before it is accepted: the debt passes what can be carried."""
    space = carried_bytes(notice_seconds, uplink_bytes_per_second)
    return space is not None and backlog_bytes > max(space, CARRIED_BYTES_MIN)
