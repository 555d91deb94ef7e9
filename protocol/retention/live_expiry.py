"""Applies `expire_after` to the stream of a live database, a log or a directory of many files.

Each node drops an expired version by itself, so a wrong clock or an outdated manifest costs one copy. A stream is
retired by one node for all. That node therefore needs all rows of its peers, and another node's clock must agree.
"""

from dataclasses import replace

from protocol.clock import written_ms
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.names import called, folder_name
from protocol.retention.shrinking import has_protection
from protocol.retention.versions.expiry import lifetime_ms
from protocol.scope import is_guest
from protocol.streams.directory_conflicts import copied_at, copied_from
from protocol.streams.marks import as_archive, is_directory, is_paged, original_of
from protocol.streams.pruning import GRACE_MS, records_in
from protocol.streams.view import StreamView
from protocol.values import NodeId, Record

CLOCKS = f"{RESERVED_KIND}/clock"  # `spore/clock/NODE`: the record's timestamp is a reading of that node's clock
CLOCKS_MAX = 10_000  # read at once; few nodes ever state their time
WITNESSES = 2  # so that each node finds one that is not itself


def has_expired(view: StreamView, newest: Record) -> bool:
    """Whether this node retires a whole stream. The writer's caller must also know that the file has not changed."""
    deadline_ms = _passed_deadline_ms(view, newest)
    if deadline_ms is None or not _is_responsible(view, newest, deadline_ms):
        return False
    return view.backlog.is_alone or bool(_witnesses(view, deadline_ms) - {view.ctx.node})


def is_too_old(view: StreamView, record: Record) -> bool:
    """Whether a snapshot that can expire is older than `expire_after`, by this node's clock."""
    if not (is_paged(record) or is_directory(record)) or view.ctx.now_ms <= _deadline_ms(view, record):
        return False
    if not is_directory(record):
        return True
    snapshots = filter(is_directory, view.snapshots(called(record.name)))  # they may have different writers
    return not any(_outlives_expiry(view, index) for index in (record, *snapshots))


def _deadline_ms(view: StreamView, record: Record) -> float:
    return written_ms(record.hlc) + lifetime_ms(view.ctx.kind(record.name))


def _outlives_expiry(view: StreamView, index: Record) -> bool:
    """Whether a directory is the checkpoint that its run would resume from. An archive or a snapshot can succeed it."""
    save = as_archive(index)
    if original := original_of(index):
        writer, _, _ = copied_from(index).partition(" ")
        save = replace(save, name=folder_name(original), hlc=copied_at(index), origin=writer)
    if not view.series.outlives_expiry(save):
        return False
    folder, _, _ = called(index.name).rpartition("/")
    beside = {as_archive(each): each for each in view.indexes(folder) if is_directory(each) and not original_of(each)}
    return not any(view.is_durable(beside[later]) for later in view.series.successors_among(save, beside))


def state_time(view: StreamView, newest: Record) -> list[Declare]:
    """Return the event that confirms to the other nodes that a stream's time is over, if they still need that."""
    deadline_ms = _passed_deadline_ms(view, newest)
    if deadline_ms is None or view.backlog.is_alone:
        return []
    witnesses = _witnesses(view, deadline_ms)
    if len(witnesses) >= WITNESSES or view.ctx.node in witnesses:
        return []
    return [Declare(0, f"{CLOCKS}/{view.ctx.node}", ())]


def _passed_deadline_ms(view: StreamView, newest: Record) -> int | None:
    """Return when a stream expired by this node's clock, or None if it has not or this node cannot tell.

    The age is that of its last record, which may be a part of a snapshot that is still being written.
    """
    if not is_too_old(view, newest):
        return None
    stream = called(newest.name)
    has_one_form = all(is_paged(index) == is_paged(newest) for index in view.snapshots(stream))
    if not (view.members.policies_agree() and view.is_up_to_date() and has_one_form):
        return None
    if any(map(view.backlog.is_unsent, view.whole(newest) or [newest])) or has_protection(view, stream):
        return None
    records = records_in(view.epochs(stream))
    deadline_ms = int(max(_deadline_ms(view, record) for record in (newest, *records)))
    return deadline_ms if view.ctx.now_ms > deadline_ms else None


def _is_responsible(view: StreamView, newest: Record, deadline_ms: int) -> bool:
    """Whether this node is the writer, which alone sees the file, or has waited for an absent writer."""
    writer = newest.origin
    if writer == view.ctx.node:
        return True
    row = view.members.row(writer)
    if view.members.is_alive(writer) and not (row is not None and is_guest(row)):  # a guest is never up to date
        return False
    return view.ctx.now_ms > deadline_ms + _grace_ms(view, newest)


def _grace_ms(view: StreamView, newest: Record) -> float:
    """Return the wait for an absent writer. Few rentals return, so their files stay for at most a second window."""
    window_ms = lifetime_ms(view.ctx.kind(newest.name))
    if not window_ms or not view.members.is_ephemeral(newest.origin):
        return GRACE_MS
    return min(GRACE_MS, max(REPAIR_GRACE_MS, window_ms))


def _witnesses(view: StreamView, deadline_ms: int) -> set[NodeId]:
    """Return the nodes whose clocks have shown a time after the deadline."""
    readings = view.ctx.catalog.below(CLOCKS, CLOCKS_MAX)
    return {reading.origin for reading in readings if written_ms(reading.hlc) > deadline_ms}
