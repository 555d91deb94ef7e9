"""Builds the record for a version that a user restores from the trash.

A name that has no live version is restored under that name, with a timestamp above its tombstone. Otherwise the version
becomes the conflict copy `NAME~restored-<digest>`, unless the user asks to replace the live one. The driver submits the
record like an adopted one (see transfers/adoption.py), so older releases see nothing new.
"""

from __future__ import annotations

from dataclasses import replace

from protocol.clock import AGAIN, COUNTER_BITS, modified_ns, saved_stamp
from protocol.context import Context
from protocol.names import name_apart
from protocol.replication.conflicts import set_apart
from protocol.replication.removals import standing
from protocol.values import DELETED_BYTES, LINK_MARK, MODIFIED, OPEN_MARK, SAVED, Hlc, Record

LABEL_DIGITS = 8  # digits of the digest in the name of a restored conflict copy
UNDELETED_MARK = ("undeleted", 1)  # in a record's meta: a user restored it, so a full fleet must not delete it again


def is_restored(ctx: Context, version: Record) -> bool:
    """Whether a version from the trash is already restored, as its name's newest version or as a conflict copy."""
    names = (version.name, name_apart(version.name, restored_label(version)))
    return any(live.digest == version.digest for name in names for live in standing(ctx.versions(name))[:1])


def restored_record(ctx: Context, version: Record, replace_newest: bool, has_snapshots: bool = False) -> Record:
    """The record to submit for a version from the trash.

    It keeps the modification time and the save time, so an old checkpoint does not become the newest of its run.
    """
    meta = {key: value for key, value in version.meta if key != DELETED_BYTES}
    meta |= {MODIFIED: modified_ns(version), SAVED: saved_stamp(version)}
    record = replace(version, meta=tuple(sorted(meta.items())))
    if (has_snapshots or standing(ctx.versions(version.name))) and not replace_newest:
        conflict_copy = set_apart(record, restored_label(version))
        keeps_stamp = not (
            ctx.versions(conflict_copy.name) or ctx.expired(conflict_copy) or _was_deleted(ctx, conflict_copy)
        )
        return conflict_copy if keeps_stamp else replace(conflict_copy, hlc=_new_stamp(ctx, conflict_copy.name))
    record = replace(record, meta=tuple(sorted({*record.meta, UNDELETED_MARK})))
    kind = ctx.kind(version.name)
    if kind is not None and kind.namespace != "node" and not version.conflict_of and version.origin != ctx.node:
        # An origin does not fetch its own versions. With this node as the origin, the writer gets a replica again.
        marks_of_writer = (LINK_MARK, OPEN_MARK)
        record = replace(record, origin=ctx.node, meta=tuple(m for m in record.meta if m not in marks_of_writer))
    return replace(record, hlc=_new_stamp(ctx, version.name))


def _was_deleted(ctx: Context, conflict_copy: Record) -> bool:
    """Whether a tombstone of the original name covers this data. Other nodes would discard such a conflict copy."""
    return any(version.deletes(conflict_copy.digest) for version in ctx.versions(conflict_copy.conflict_of))


def restored_label(version: Record) -> str:
    return f"restored-{version.digest.hex()[:LABEL_DIGITS]}"


def _new_stamp(ctx: Context, name: str) -> Hlc:
    """Return a timestamp above all records of a name, with a counter that no origin's clock reaches in practice."""
    return max([ctx.now_ms << COUNTER_BITS, *(version.hlc + 1 for version in ctx.versions(name))]) | AGAIN
