"""Suspends the replication of an inherited part while none of its holders can be expected back.

Such a part must not block a flush. It must not count as durable when a holder returns either, because that holder has
not acknowledged its record, and the writer would then retire the only record that the holder knows.
"""

from collections.abc import Callable
from itertools import islice

from protocol.composites import INHERITED_MARK
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.values import Record

CHECKS_PER_TICK = 256  # suspended parts; each check reads the manifest


def suspend_lost_parts(backlog: ReplicationBacklog) -> None:
    """Suspend the pending inherited parts that are on no node that can be expected back, and in no backup."""
    inherited = [pending for pending in backlog.open.values() if INHERITED_MARK in pending.record.meta]
    for pending in inherited:
        is_new = pending.knowing is not None  # a repair needs no acknowledgement
        if is_new and not _has_holder_around(backlog, pending) and _is_lost(backlog, pending.record):
            backlog.drop(pending.record.key)
            backlog.suspended[pending.record.key] = pending.record


def resume_found_parts(backlog: ReplicationBacklog, enqueue: Callable[[Record, bool], None]) -> None:
    """Check the next batch of suspended parts, and enqueue those that have a holder again."""
    for key in list(islice(backlog.suspended, CHECKS_PER_TICK)):
        part = backlog.suspended.pop(key)
        if _is_lost(backlog, part):
            backlog.suspended[key] = part  # last in the order of the checks
        elif backlog.ctx.knows_record(part):
            enqueue(part, True)


def _has_holder_around(backlog: ReplicationBacklog, pending: PendingReplication) -> bool:
    """Whether a known holder is up or only briefly down. This is the usual case, and reads no manifest row."""
    holders = [*pending.stated, *(receipt.node for receipt in pending.receipts.values())]
    return any(backlog.members.is_around(node) for node in holders)


def _is_lost(backlog: ReplicationBacklog, part: Record) -> bool:
    return not (backlog.may_return(part.digest) or backlog.is_backed_up(part))
