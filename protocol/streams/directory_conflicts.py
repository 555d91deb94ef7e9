"""Tells the writers of a directory artifact apart, and finds the conflict copies `NAME~WRITER` of their snapshots.

A writer is one machine: its replacement has the same node name, but another lineage.
"""

from protocol.composites import EPOCH_RECORDS_MAX, RETIRED
from protocol.context import Context
from protocol.names import called, name_apart
from protocol.retention.versions.conflicts import are_kept
from protocol.retention.versions.lineage import LINEAGE, lineage_of
from protocol.streams import marks
from protocol.streams.view import StreamView
from protocol.values import Record, number_in, text_in


def writer_of(ctx: Context, record: Record) -> tuple[str, str]:
    return ctx.writer(record.origin), text_in(record.meta, LINEAGE)


def are_of_one_writer(ctx: Context, one: Record, other: Record) -> bool:
    return _are_same(writer_of(ctx, one), writer_of(ctx, other))


def is_foreign(ctx: Context, record: Record) -> bool:
    return not _are_same(writer_of(ctx, record), (ctx.writer(ctx.node), lineage_of(ctx.store)))


def _are_same(one: tuple[str, str], other: tuple[str, str]) -> bool:
    """Compare two writers. An archive of an older release has no lineage."""
    return one[0] == other[0] and (one[1] == other[1] or not (one[1] and other[1]))


def copy_names(ctx: Context, index: Record) -> tuple[str, str]:
    """Return the names for a snapshot's copy. The second is used if the first has something else."""
    node, lineage = writer_of(ctx, index)
    stream = called(index.name)
    return name_apart(stream, node), name_apart(stream, f"{node}~{lineage}")


def copied_from(copy: Record) -> str:
    """Return the writer of a copy's original."""
    return text_in(copy.meta, marks.COPIED_FROM)


def copied_at(copy: Record) -> int:
    """Return the timestamp of a copy's original."""
    return number_in(copy.meta, marks.COPIED_AT, 0)


def is_copy_for(ctx: Context, copy: Record, index: Record) -> bool:
    """Whether a record is a copy of some snapshot with the same name and writer."""
    return marks.original_of(copy) == called(index.name) and copied_from(copy) == " ".join(writer_of(ctx, index))


def copies_of(view: StreamView, index: Record) -> list[Record]:
    """Return the copies of a snapshot, and of its writer's later ones."""
    known = (copy for name in copy_names(view.ctx, index) for copy in view.snapshots(name))
    return [copy for copy in known if is_copy_for(view.ctx, copy, index) and copied_at(copy) >= index.hlc]


def was_copy_deleted(view: StreamView, index: Record) -> bool:
    """Whether a user has deleted a conflict copy since this snapshot. A retirement outlives `spore rm`."""
    unused = (name for name in copy_names(view.ctx, index) if not view.snapshots(name))
    ended = (each for name in unused for each in view.ctx.catalog.below(f"{RETIRED}/{name}", EPOCH_RECORDS_MAX))
    return any(each.hlc > index.hlc for each in ended)


def lacks_copy(view: StreamView, index: Record) -> bool:
    """Whether a writer's last snapshot must stay, because it has no durable conflict copy yet."""
    copies = copies_of(view, index)
    if not are_kept(view.ctx, called(index.name)) or any(map(view.is_durable, copies)):
        return False
    return bool(copies) or not was_copy_deleted(view, index)
