"""Protects the snapshot that preceded the loss of half of a live database or a directory artifact."""

from collections.abc import Sequence
from itertools import groupby

from protocol.clock import stamp_ms
from protocol.composites import position_of
from protocol.holds import Cause
from protocol.names import called, folder_name, is_composite
from protocol.retention import keeping
from protocol.retention.keeping import Point, Protected
from protocol.retention.versions.lineage import STORE
from protocol.retention.versions.protected_copies import describe_loss, halvings, until_ms
from protocol.retention.versions.removals import standing
from protocol.streams import holding, marks
from protocol.streams.view import StreamView
from protocol.values import USED, NodeId, Record, RecordKey, number_in, text_in


def data_bytes(record: Record) -> int:
    """Return the size of a database without its free pages, or of a directory's archive."""
    if not is_composite(record.name):
        return record.size
    return number_in(record.meta, USED) or marks.size_of(record)


def point_of(index: Record) -> Point:
    """Describe a snapshot for `keeping`. More data counts as more progress."""
    return Point(index, index.digest, stamp_ms(index.hlc), (data_bytes(index),))


def file_count(record: Record) -> int | None:
    return number_in(record.meta, marks.FILES) if is_composite(record.name) else None


def history_of(view: StreamView, stream: str, writer: NodeId = "") -> list[Record]:
    """Return one writer's snapshots of a database, by default this node's, or all versions of a directory."""
    ctx, snapshots = view.ctx, view.snapshots(stream)
    directories = [index for index in snapshots if marks.is_directory(index) and not marks.original_of(index)]
    if directories:
        archives = standing(ctx.versions(folder_name(stream)))
        return sorted([*directories, *archives], key=lambda record: record.order, reverse=True)
    databases = (index for index in snapshots if text_in(index.meta, marks.CONTENT) == marks.DATABASE)
    return [index for index in databases if ctx.is_same_writer(index.origin, writer or ctx.node)]


def protected_in(view: StreamView, stream: str, writer: NodeId = "") -> list[Protected]:
    """Return the recorded protections that have not ended, and those that later losses call for."""
    now_ms, history = view.ctx.now_ms, history_of(view, stream, writer)
    indexes = {position_of(index.name): index for index in history if is_composite(index.name)}
    recorded = [hold for hold in view.retirements.holds(stream) if not hold.label]
    holds = {hold.position: hold for hold in recorded}
    own = [hold for hold in recorded if hold.author == view.ctx.node or hold.position in indexes]
    # Pruning has since made neighbors of snapshots that were not, so the time before the last decision is closed.
    decided_ms = max((hold.until_ms - holding.PROTECTED_MS for hold in own), default=0)
    undecided = [record for record in history if stamp_ms(record.hlc) >= min(decided_ms, now_ms)]
    for before, after in _losses(undecided):
        if is_composite(before.name):
            hold = holding.protection(before, Cause.SHRANK, stamp_ms(after.hlc))
            holds.setdefault(hold.position, hold)
    found = []
    for position, hold in holds.items():
        index = indexes.get(position)
        if index is not None and hold.is_active(now_ms) and view.whole(index) is not None:
            is_durable = view.was_replicated(index)
            found.append(Protected(point_of(index), hold, recorded=hold in recorded, durable=is_durable))
    return found


def _losses(history: Sequence[Record]) -> list[tuple[Record, Record]]:
    """Return the states before and after each loss of half. A new machine's smaller database is no loss."""
    losses = []
    for _, states in groupby(history, key=lambda record: text_in(record.meta, STORE)):
        losses += halvings(list(states), data_bytes)
    return losses + halvings(history, file_count)


def kept(view: StreamView, protected: Sequence[Protected]) -> list[keeping.Kept]:
    """Apply the limit on protected snapshots. Those with the most data stay."""
    return keeping.choose(protected, (), (), view.ctx.now_ms, view.was_replicated)


def has_protection(view: StreamView, stream: str) -> bool:
    """Whether a rule that deletes a whole stream must wait, because a snapshot is held or is due for protection."""
    is_held = any(hold.is_active(view.ctx.now_ms) for hold in view.retirements.holds(stream))
    return is_held or bool(protected_in(view, stream))


def protection_ends(view: StreamView, name: str, versions: Sequence[Record]) -> dict[RecordKey, int]:
    """Return when the protection of each protected snapshot or copy among a name's versions ends."""
    holds = view.retirements.holds(name)
    by_position = {hold.position: hold.until_ms for hold in holds if not hold.label and not hold.released}
    ends = {}
    for record in versions:
        end_ms = by_position.get(position_of(record.name), 0) if is_composite(record.name) else until_ms(record)
        if end_ms > view.ctx.now_ms:
            ends[record.key] = end_ms
    return ends


def describe(index: Record) -> str:
    return describe_loss(called(index.name), index, "snapshot")
