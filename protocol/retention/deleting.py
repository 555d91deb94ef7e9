"""Builds the events that delete a run or a watched directory, undo that, and finally retire its snapshots."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache

from protocol.clock import COUNTER_BITS
from protocol.composites import (
    EPOCH_RECORDS_MAX,
    INHERITED_MARK,
    Retirement,
    is_index,
    position_of,
    retirement_name,
)
from protocol.events import Declare, Inherit
from protocol.fleet import WATCH_KIND
from protocol.names import INDEX_KIND, PART_KIND, called, is_composite
from protocol.replication.only_copies import is_at_cap
from protocol.retention import erasure
from protocol.retention.space.rotation import Rotation
from protocol.shares.records import epoch_key, is_shared
from protocol.streams import holding, order, pruning
from protocol.streams.output import is_output
from protocol.streams.summary import Summary
from protocol.streams.trash import KEPT_MS, Deletion, deletion_name
from protocol.streams.view import Epoch, StreamView
from protocol.values import Hlc, Member, Record, State, distinct_bytes

PENDING_CHECKED_MAX = 100  # a full disk refuses all of them alike


@dataclass(frozen=True, slots=True)
class DeletedRun:
    """The snapshots that one `spore rm` has hidden and that are not retired yet."""

    stream: str
    at_ms: int
    deletions: dict[str, Deletion]  # by the name of their record
    indexes: tuple[Record, ...]  # also those of its other hosts and of its multi-host saves

    @property
    def is_copied(self) -> bool:
        return any(deletion.copied for deletion in self.deletions.values())

    @property
    def snapshots(self) -> list[Record]:
        """The snapshots of the directory itself, newest first."""
        own = [index for index in self.indexes if called(index.name) == self.stream and not is_shared(index)]
        return order.newest_first(own)


def indexes_below(view: StreamView, stream: str) -> list[Record]:
    """Return the indexes of a stream and of the streams below it that are not retired, including the deleted ones."""
    known = view.ctx.catalog.below(f"{INDEX_KIND}/{stream}", EPOCH_RECORDS_MAX)
    live = (index for index in known if index.state is State.LIVE and is_composite(index.name))
    return [index for index in live if not view.retirements.covers(index)]


def deleted_runs(view: StreamView, since_ms: int = 0) -> list[DeletedRun]:
    """Return the deletions since a time that still hide a snapshot, oldest first."""
    groups: dict[tuple[int, str], dict[str, Deletion]] = {}
    for name, deletion in view.trash.records().items():
        if not deletion.undone and deletion.at_ms >= since_ms:
            groups.setdefault((deletion.at_ms, deletion.run), {})[name] = deletion
    runs = []
    for (at_ms, stream), deletions in sorted(groups.items()):
        named = (index for index in indexes_below(view, stream) if deletion_name(index) in deletions)
        if indexes := tuple(filter(view.trash.hides, named)):
            runs.append(DeletedRun(stream, at_ms, deletions, indexes))
    return runs


def is_undoable(view: StreamView, stream: str) -> bool:
    """Whether a name is a run or a watched directory. Any other stream is retired at once."""
    return stream.startswith(f"{WATCH_KIND}/") and not all(map(is_shared, view.snapshots(stream)))


def streams_of(view: StreamView, run: str) -> list[str]:
    """Return a run's multi-host checkpoints, its output, and the watches of its other hosts and directories."""
    if not run.startswith(f"{WATCH_KIND}/"):
        return []
    saves = {save.name for save in view.saves_below(run)} - {run}
    names = view.names(run)
    own = (name for name in names if re.fullmatch(r"/host-\d+|/dir-[^/]+", name.removeprefix(run)))
    return sorted({*saves, *own, *filter(is_output, names)})


def watches_below(view: StreamView, run: str) -> set[str]:
    """Return the other watched directories whose names are below a run's. An erasure of the run would cover them."""
    names = view.names(run, shared=False) if run.startswith(f"{WATCH_KIND}/") else ()
    return {*names} - {run, *streams_of(view, run)}


def remaining_epochs(view: StreamView, stream: str) -> list[Epoch]:
    """Return the epochs of a stream that have records and are not deleted."""
    epochs = (epoch for epoch in view.epochs(stream).values() if epoch.records)
    return [epoch for epoch in epochs if not (epoch.indexes and all(map(view.trash.hides, epoch.indexes.values())))]


def delete(view: StreamView, stream: str, below: Sequence[str]) -> list[Declare]:
    """Delete a watched directory and the streams `below` it. Parts without any snapshot are retired at once."""
    streams = (stream, *below)
    indexes = [index for index in indexes_below(view, stream) if called(index.name) in streams]
    visible = [index for index in indexes if not view.trash.hides(index)]
    ctx = view.ctx
    until = max([ctx.clock.last, ctx.now_ms << COUNTER_BITS, *(index.hlc for index in visible)])
    generations: dict[str, int] = {}
    for index in visible:
        generation = 0 if is_shared(index) else Summary.of(index).generation
        name = deletion_name(index)
        generations[name] = max(generation, generations.get(name, 0))
    events = [Declare(0, name, Deletion(stream, ctx.now_ms, until, top).meta()) for name, top in generations.items()]
    for name in streams:
        unfinished = (epoch for epoch in view.epochs(name).values() if not epoch.indexes)
        events += [event for epoch in unfinished for event in pruning.delete_epoch(name, epoch)]
    return events


def undelete(run: DeletedRun) -> list[Declare]:
    """Show a deleted run's snapshots again under their name."""
    return [Declare(0, name, replace(each, undone=1).meta()) for name, each in run.deletions.items()]


def can_copy(view: StreamView, index: Record) -> bool:
    """Whether live nodes have a whole snapshot. A backup does not count, because it stores parts by stream."""
    records = view.whole(index)
    return records is not None and all(view.is_reachable(record.digest) for record in records)


def copy(view: StreamView, run: DeletedRun, stream: str) -> tuple[list[Inherit], list[Declare]]:
    """Record a deleted run's whole snapshots under another name. Post the second list once the first is committed.

    The copies have the same epochs and numbers, so they keep their ancestry. No bytes are sent.
    """
    records: dict[str, Record] = {}
    for index in sorted(run.indexes, key=lambda index: index.order):
        records |= {record.name: record for record in view.content_records(index)}
    inherits, epochs = [], {}
    for record in records.values():
        name = record.name.replace(f"/{run.stream}/", f"/{stream}/", 1)
        marks = () if is_index(name) else (INHERITED_MARK,)
        inherits.append(Inherit(0, name, record, tuple(dict((*record.meta, *marks)).items())))
        if not is_shared(record):
            epochs[retirement_name(called(name), position_of(name).epoch)] = Retirement(ended=True)
    events = [Declare(0, name, retirement.meta()) for name, retirement in epochs.items()]
    events += [Declare(0, name, replace(each, copied=1).meta()) for name, each in run.deletions.items()]
    return inherits, events


def purge(view: StreamView, run: DeletedRun) -> list[Declare]:
    """Retire a deleted run's snapshots for good. Held ones stay, and so do protected ones after a guest's deletion."""
    events: list[Declare] = []
    ends_protections = not _is_by_guest(view, run.deletions)
    for stream, epoch in _epochs_of(view, run.indexes):
        hidden = {number for number, index in epoch.indexes.items() if view.trash.hides(index)}
        if ends_protections:
            events += holding.end_protections(epoch, hidden)
        staying = {number: index for number, index in epoch.indexes.items() if number not in hidden}
        events += pruning.delete_epoch(stream, epoch, staying)
    return events


def purge_erased(view: StreamView) -> list[Declare]:
    """Retire the deleted runs that a user has purged, also the later snapshots of a writer that was cut off."""
    events = []
    for run in deleted_runs(view):
        until = erasure.erased_until(view.ctx, run.stream)
        if all(deletion.until <= until for deletion in run.deletions.values()):
            if any(index.hlc > until for index in run.indexes) and not view.snapshots(run.stream):
                events.append(erasure.declared(view, run.stream))
            events += purge(view, run)
    return events


def final_deletions(view: StreamView) -> set[tuple[str, Hlc]]:
    """Return the runs that a member deleted over a day ago, each with the timestamp up to which its trash ends."""
    final = set()
    for name, deletion in view.trash.records().items():
        is_over = not deletion.undone and view.ctx.now_ms - deletion.at_ms >= KEPT_MS
        if is_over and view.is_up_to_date() and not (_is_by_guest(view, [name]) or watches_below(view, deletion.run)):
            final.add((deletion.run, deletion.until))
    return final


def _is_by_guest(view: StreamView, deletions: Iterable[str]) -> bool:
    records = filter(None, map(view.ctx.current, deletions))
    return any(record.origin in view.members.guests for record in records)


def recoverable_until_ms(view: StreamView, run: DeletedRun) -> int:
    """Return when the last of a deleted run's snapshots is retired, unless the disks fill up before."""
    holds = view.retirements.holds(run.stream) if _is_by_guest(view, run.deletions) else ()
    return max([run.at_ms + KEPT_MS, *(hold.until_ms for hold in holds if not hold.released)])


def _epochs_of(view: StreamView, indexes: Iterable[Record]) -> list[tuple[str, Epoch]]:
    wanted = sorted(set(map(epoch_key, indexes)))
    epochs_in = cache(view.epochs)
    return [(stream, epoch) for stream, name in wanted if (epoch := epochs_in(stream).get(name))]


def records_of(view: StreamView, run: DeletedRun) -> list[Record]:
    return [record for _, epoch in _epochs_of(view, run.indexes) for record in epoch.records.values()]


def expired(view: StreamView) -> list[DeletedRun]:
    """Return the deleted runs whose 24 hours are over. A node that may have missed an undelete returns none."""
    if not view.is_up_to_date():
        return []
    return [run for run in deleted_runs(view) if view.ctx.now_ms - run.at_ms >= KEPT_MS]


def in_the_way(view: StreamView, rotation: Rotation) -> list[DeletedRun]:
    """Return the deleted runs that occupy this node's full disk, or a disk that refuses its data, oldest first."""
    backlog, is_full = view.backlog, _is_full_here(view)
    refused = [pending for pending in backlog.own_open() if not (pending.asked or is_output(pending.record.name))]
    waiting = refused[:PENDING_CHECKED_MAX]
    if not ((is_full or waiting) and view.is_up_to_date()):
        return []
    refusing = {node for pending in waiting for node in pending.short_of_space(view.ctx.now_ms)}
    runs = []
    for run in deleted_runs(view, view.ctx.now_ms - 2 * KEPT_MS):  # `expired` has returned the older ones
        records = records_of(view, run)
        needed = (pending for pending in waiting if not view.trash.hides(pending.record))
        full = {node for pending in needed for node in rotation.full_nodes(pending, records)}
        holders = {held.node for record in records for held in backlog.copies_of(record.digest)}
        disks = [view.members.alive[node] for node in sorted(full & holders)]
        if is_full and any(backlog.has_bytes(record.digest) for record in records):
            disks.append(view.members.own)
        if any(row.node in refusing or may_help(view, row) for row in disks):
            runs.append(run)
    return runs


def may_help(view: StreamView, row: Member) -> bool:
    """Whether a disk is critically full, or would accept replicas without the content of all runs.

    The live runs count too, because their history gives way after the deleted runs, and neither may suffice alone.
    """
    routing = view.ctx.fleet.routing_for(row.node)
    critical_bytes = row.capacity_bytes * routing.emergency_disk_percent / 100
    if row.accepting or row.used_bytes >= min(critical_bytes, row.capacity_bytes - routing.min_free_bytes):
        return True
    parts = view.ctx.catalog.below(f"{PART_KIND}/{WATCH_KIND}", EPOCH_RECORDS_MAX)
    other_bytes = row.used_bytes - distinct_bytes(parts)
    reopens = 100 * other_bytes < routing.disk_resume_percent * row.capacity_bytes
    return reopens or len(parts) == EPOCH_RECORDS_MAX


def _is_full_here(view: StreamView) -> bool:
    """Whether this node's disk has reached its cap. A node that is draining or has failed is not full."""
    row = view.members.own
    return not row.accepting and 0 < row.used_bytes <= row.capacity_bytes and is_at_cap(row, view.ctx.routing)
