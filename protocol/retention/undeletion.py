"""Chooses the names that `spore undelete` restores, and builds the records for a version or a snapshot from the trash.

A name that has no live version is restored under that name, with a timestamp above its tombstone. Otherwise the version
becomes the conflict copy `NAME~restored-<digest>`, unless the user asks to replace the live one. A snapshot becomes the
only one of a new epoch. The driver submits the records like adopted ones (see transfers/adoption.py).
"""

from collections.abc import Sequence
from dataclasses import replace

from protocol.clock import AGAIN, COUNTER_BITS, modified_ns, saved_stamp
from protocol.composites import AFTER, Position, index_name, part_name, position_of, retired_epoch
from protocol.context import Context
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import called, kind_in, name_apart, original_of_kept
from protocol.retention.versions.conflicts import set_apart
from protocol.retention.versions.lineage import LINEAGE, lineage_of
from protocol.retention.versions.removals import standing
from protocol.streams.marks import COPY_OF, is_directory
from protocol.streams.pruning import EXPIRED
from protocol.values import (
    CONFLICT_OF,
    DELETED_BEFORE,
    DELETED_BYTES,
    LINK_MARK,
    MODIFIED,
    OPEN_MARK,
    SAVED,
    SNAPSHOT_MARK,
    SPACE_MARK,
    STAND_IN,
    UNDELETED_MARK,
    Hlc,
    Record,
    State,
    number_in,
    sorted_meta,
)

LABEL_DIGITS = 8  # digits of the digest in the name of a restored conflict copy


def deleted_name(record: Record) -> str:
    """Return the artifact that a user has deleted with a tombstone or a retirement, or "" for any other record."""
    if retired := retired_epoch(record.name):
        name = retired[0]
        is_by_user = number_in(record.meta, DELETED_BEFORE) is not None and not number_in(record.meta, EXPIRED)
    else:
        name = called(record.name)
        is_by_user = record.state is State.DELETED and SPACE_MARK not in record.meta
    return name if is_by_user and kind_in(name) not in (RESERVED_KIND, WATCH_KIND) else ""


def restored_record(ctx: Context, version: Record, replace_newest: bool, has_snapshots: bool = False) -> Record:
    """The record to submit for a version from the trash.

    It keeps the modification time and the save time, so an old checkpoint does not become the newest of its run.
    """
    meta = {key: value for key, value in version.meta if key != DELETED_BYTES}
    meta |= {MODIFIED: modified_ns(version), SAVED: saved_stamp(version)}
    if SNAPSHOT_MARK in version.meta and (original := original_of_kept(version.name)):
        meta.setdefault(CONFLICT_OF, original)  # so that its file keeps the extension
    record = replace(version, meta=sorted_meta(meta))
    if (has_snapshots or standing(ctx.versions(version.name))) and not replace_newest:
        conflict_copy = set_apart(record, restored_label(version))
        keeps_stamp = not (
            ctx.versions(conflict_copy.name) or ctx.expired(conflict_copy) or _was_deleted(ctx, conflict_copy)
        )
        return conflict_copy if keeps_stamp else replace(conflict_copy, hlc=_new_stamp(ctx, conflict_copy.name))
    record = replace(record, meta=tuple(sorted({*record.meta, UNDELETED_MARK})))
    kind = ctx.kind(version.name)
    if kind is not None and kind.namespace != "node" and not record.conflict_of and version.origin != ctx.node:
        # An origin does not fetch its own versions. With this node as the origin, the writer gets a replica again.
        marks_of_writer = (LINK_MARK, OPEN_MARK)
        record = replace(record, origin=ctx.node, meta=tuple(m for m in record.meta if m not in marks_of_writer))
    return replace(record, hlc=_new_stamp(ctx, version.name))


def restored_index(ctx: Context, index: Record, epoch: str, live: Sequence[Record], replace_newest: bool) -> Record:
    """The index to submit for a snapshot from the trash. `live` has the name's versions and snapshots, newest first.

    A live file keeps its origin, whose program may continue it. A directory gets this node, as a version does.
    """
    stream = called(index.name)
    meta = {key: value for key, value in index.meta if key != AFTER}
    origin = index.origin
    if is_directory(index):
        origin = ctx.node
        meta[LINEAGE] = lineage_of(ctx.store)
    if live and not replace_newest:
        if is_directory(index):
            meta[COPY_OF] = stream
        stream = name_apart(stream, restored_label(index))
    elif live and is_directory(live[0]):
        meta[AFTER] = str(position_of(live[0].name))  # a writer prunes only the snapshots that it descends from
    name = index_name(stream, Position(epoch, position_of(index.name).number))
    hlc = max([_new_stamp(ctx, stream), *(state.hlc + 1 for state in (index, *live))])
    return replace(index, name=name, hlc=hlc, origin=origin, meta=sorted_meta(meta))


def restored_part(index: Record, part: Record) -> Record:
    """The record of a part in the epoch of a restored index. An earlier index that it needs becomes a part."""
    position = Position(position_of(index.name).epoch, position_of(part.name).number)
    meta = tuple(field for field in index.meta if field[0] == STAND_IN)
    return replace(part, name=part_name(called(index.name), position), hlc=index.hlc, origin=index.origin, meta=meta)


def _was_deleted(ctx: Context, conflict_copy: Record) -> bool:
    """Whether a tombstone of the original name covers this data. Other nodes would discard such a conflict copy."""
    return any(version.deletes(conflict_copy.digest) for version in ctx.versions(conflict_copy.conflict_of))


def restored_label(version: Record) -> str:
    return f"restored-{version.digest.hex()[:LABEL_DIGITS]}"


def _new_stamp(ctx: Context, name: str) -> Hlc:
    """Return a timestamp above all records of a name, with a counter that no origin's clock reaches in practice."""
    return max([ctx.now_ms << COUNTER_BITS, *(version.hlc + 1 for version in ctx.versions(name))]) | AGAIN
