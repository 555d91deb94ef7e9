"""Chooses the save whose large parts a writer uploads, so that a slow uplink is spent on saves that become durable.

A watched directory sends one snapshot at a time, in this order:

1. the one whose upload has begun;
2. those that are held, or are protected and have more progress than the newest;
3. the newest, and then the older ones;
4. the remaining parts, such as those whose index has not been written yet.

The hosts of a job must all send the same save, so they send the oldest, and `save_retention` retires those to skip.
Only first copies wait for their turn: a part that has one is always offered.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache

from protocol.chunks import CHUNK_BYTES
from protocol.composites import INHERITED_MARK, Numbers, Position, needed_numbers, position_of
from protocol.multimap import first_position, grouped
from protocol.names import called, is_composite
from protocol.replication.pending import PendingReplication
from protocol.replication.save_parts import MINOR_RATIO, is_save_part
from protocol.shares.records import epoch_key, is_shared
from protocol.streams import holding
from protocol.streams.summary import progress_of
from protocol.streams.view import StreamView
from protocol.values import STAND_IN, Record, RecordKey, text_in

PATIENCE_MS = 60_000  # a refused or interrupted save keeps its turn for this long, while history makes space for it

Parts = list[PendingReplication]


@dataclass(frozen=True, slots=True)
class Upload:
    """A snapshot, and those of its large parts that have no copy yet."""

    index: Record
    unsent: Parts


def parts_in_turn(view: StreamView) -> set[RecordKey]:
    """Return the parts without a copy that may be offered now."""
    return {pending.record.key for queue in _queues(view) for pending in _first_sendable(view, queue)}


def turns(view: StreamView) -> dict[RecordKey, int]:
    """Return the turn of each part without a copy: the position of the first save in its stream's order to need it.

    The turn of an older version is the number of its name's newer ones.
    """
    found: dict[RecordKey, int] = {}
    for pending in view.backlog.open.values():
        record = pending.record
        if record.size > CHUNK_BYTES and not is_composite(record.name):
            found[record.key] = sum(version.order > record.order for version in view.ctx.versions(record.name))
    for queue in _queues(view):
        for turn, parts in enumerate(queue):
            for pending in parts:
                found.setdefault(pending.record.key, turn)
    return found


def _queues(view: StreamView) -> list[list[Parts]]:
    """Return the saves of each watched directory and of each job, in the order in which they are sent."""
    watched: dict[str, Parts] = {}
    shared: dict[str, Parts] = {}
    for pending in _unsent(view):
        record = pending.record
        if is_shared(record):
            shared.setdefault(text_in(record.meta, STAND_IN), []).append(pending)
        else:
            watched.setdefault(called(record.name), []).append(pending)
    queues = [_snapshots_in_order(view, stream, parts) for stream, parts in watched.items()]
    queues += [_shares_in_order(parts) for parts in shared.values()]
    return queues


def uploading(view: StreamView, stream: str) -> Record | None:
    """Return the snapshot of a watched directory whose upload has begun and is unfinished, if there is one."""
    parts = unsent_of(view, stream)
    begun = _begun(view, _finishable(view, _uploads(view, stream, parts))) if parts else None
    return begun.index if begun else None


def unsent_of(view: StreamView, stream: str) -> Parts:
    """Return this node's large parts of a stream that have no copy yet."""
    return [pending for pending in _unsent(view) if called(pending.record.name) == stream]


def needed_among(index: Record, parts: Iterable[PendingReplication]) -> Parts:
    """Return those of a stream's parts that one of its snapshots needs."""
    epoch, needs = position_of(index.name).epoch, needed_numbers(index)
    placed = ((pending, position_of(pending.record.name)) for pending in parts)
    return [pending for pending, position in placed if position.epoch == epoch and position.number in needs]


def _unsent(view: StreamView) -> Parts:
    return [pending for pending in view.backlog.open.values() if pending.awaits_turn()]


def _first_sendable(view: StreamView, queue: Iterable[Parts]) -> Parts:
    """Return the first save that some node may accept. One that all refuse must not block the others forever."""
    for parts in queue:
        if any(pending.asked or view.ctx.now_ms - pending.tried_ms < PATIENCE_MS for pending in parts):
            return parts
    return []


def _shares_in_order(parts: Parts) -> list[Parts]:
    oldest_first = sorted(parts, key=lambda pending: pending.record.hlc)
    return list(grouped(oldest_first, lambda pending: epoch_key(pending.record)).values())


def _snapshots_in_order(view: StreamView, stream: str, parts: Parts) -> list[Parts]:
    uploads = _uploads(view, stream, parts)
    if all(len(upload.unsent) in (0, len(parts)) for upload in uploads):
        return [parts]  # there is nothing to choose, and a directory may have thousands of parts to look up
    uploads = _finishable(view, uploads)
    waiting = [upload for upload in uploads if upload.unsent]
    if not waiting:
        return [parts]
    begun = _begun(view, uploads)
    ordered = [begun] if begun else []
    ordered += _outranking(view, stream, waiting, uploads[0].index)
    ordered += [_first_step(waiting), *waiting]
    return [*(upload.unsent for upload in ordered), parts]


def _uploads(view: StreamView, stream: str, parts: Parts) -> list[Upload]:
    """Return the snapshots in the epochs of these parts, newest first."""
    epochs = {position_of(pending.record.name).epoch for pending in parts}
    indexes = [index for index in view.snapshots(stream) if position_of(index.name).epoch in epochs]
    return [Upload(index, needed_among(index, parts)) for index in indexes]


def _finishable(view: StreamView, uploads: Sequence[Upload]) -> list[Upload]:
    """Leave out the snapshots that have lost a part. One that has lost all its large parts would look sent."""
    last_waiting = max((at for at, upload in enumerate(uploads) if upload.unsent), default=-1)
    lost = unfinishable(view, [upload.index for upload in uploads[: last_waiting + 1]])
    return [upload for upload in uploads if upload.index not in lost]


def unfinishable(view: StreamView, indexes: Sequence[Record]) -> list[Record]:
    """Return those of one stream's snapshots that need a part which `is_lost`."""

    @cache
    def is_lost_at(stream: str, position: Position) -> bool:
        part = view.at(stream, position)
        return part is not None and is_lost(view, part)

    found = []
    for index in indexes:
        stream, epoch = epoch_key(index)
        if any(is_lost_at(stream, Position(epoch, number)) for number in needed_numbers(index)):
            found.append(index)
    return found


def is_lost(view: StreamView, part: Record) -> bool:
    """Whether this node's part has never had a copy, and its bytes were given up or overwritten."""
    backlog, digest = view.backlog, part.digest
    if part.origin != view.ctx.node or INHERITED_MARK in part.meta or backlog.has_pending(digest):
        return False
    if view.copies_made(part) or backlog.is_backed_up(part):
        return False
    return not (backlog.has_source(digest) or view.ctx.logging(digest))


def _begun(view: StreamView, uploads: Sequence[Upload]) -> Upload | None:
    """Return the snapshot after the last sent one that has the most parts begun, and then the fewest left."""
    sent_at = first_position(uploads, lambda upload: _was_sent(view, upload))
    sent = uploads[sent_at].index if sent_at < len(uploads) else None
    best, best_rank = None, (0, 0)
    for upload in uploads[:sent_at]:
        count = _begun_count(view, upload, sent) if upload.unsent else 0
        rank = (count, -len(upload.unsent))
        if count and (best is None or rank > best_rank) and _has_files(view, upload):
            best, best_rank = upload, rank
    return best


def _was_sent(view: StreamView, upload: Upload) -> bool:
    """Whether each large part has had a copy. A part that is being given up is no longer unsent, and not yet lost."""
    if upload.unsent:
        return False
    parts = filter(is_save_part, view.content_records(upload.index))
    return all(INHERITED_MARK in part.meta or part.key in view.backlog.open or view.copies_made(part) for part in parts)


def _has_files(view: StreamView, upload: Upload) -> bool:
    """Whether an upload can finish. One whose file is lost stays pending, in case the disk returns."""
    return all(view.backlog.has_bytes(pending.record.digest) for pending in upload.unsent)


def _begun_count(view: StreamView, upload: Upload, sent: Record | None) -> int:
    """Count the major parts that a holder has accepted, or has stored since the snapshot `sent`.

    The stored ones show after a restart which upload had begun.
    """
    largest_bytes = max(pending.record.size for pending in upload.unsent)
    begun = [pending.record for pending in upload.unsent if pending.was_taken]
    stream, epoch = epoch_key(upload.index)
    earlier = Numbers()
    if sent is not None and position_of(sent.name).epoch == epoch:
        earlier = needed_numbers(sent)
    for number in needed_numbers(upload.index):
        part = None if number in earlier else view.at(stream, Position(epoch, number))
        if part is not None and INHERITED_MARK not in part.meta and view.copies_made(part):
            begun.append(part)
    return sum(part.size * MINOR_RATIO > largest_bytes for part in begun)


def _outranking(view: StreamView, stream: str, waiting: Sequence[Upload], newest: Record) -> list[Upload]:
    holds = holding.in_force(view, stream)
    held = {hold.position for hold in holds if hold.label}
    protected = {hold.position for hold in holds}
    found = []
    for upload in reversed(waiting):
        position = position_of(upload.index.name)
        if position in held or (position in protected and progress_of(upload.index) > progress_of(newest)):
            found.append(upload)
    return found


def _first_step(waiting: Sequence[Upload]) -> Upload:
    """Return the newest snapshot, or one that needs only some of its parts and so is durable on the way.

    A trainer that keeps all its checkpoints would otherwise have no durable one until all are sent.
    """
    wanted = {pending.record.key for pending in waiting[0].unsent}
    within = [upload for upload in waiting if all(pending.record.key in wanted for pending in upload.unsent)]
    return min(within, key=lambda upload: len(upload.unsent))
