"""Orders the changes of one name by what their hosts had seen.

Timestamps order a name's records, but a host that deletes an outdated file gives its tombstone the present time. The
*causal order* instead ranks a tombstone directly above the version that it names, so no clock decides whether a
deletion covers a write. If the two orders disagree about a name's last change, any node records that change again above
the newest record. Older releases know only timestamps, and so reach the same result.

A version also lists the other writers' versions that its own host had at the path, as a version vector does. Those need
no conflict copy. That applies to a directory that only gained files, and to all writes under `delete: propagate`. In
other kinds, two unrelated runs may merely have used one name.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from protocol.clock import AGAIN, HLC_MAX, SCANNED_MAX, first_stamp, modified_ns, saved_stamp
from protocol.composites import Meta
from protocol.context import Context
from protocol.events import Put
from protocol.replication.lineage import LINEAGE
from protocol.replication.removals import removed_of, standing
from protocol.replication.user_files import was_rescued
from protocol.values import (
    EXTENDS,
    FIRST_STAMP,
    MODIFIED,
    REWRITTEN_MARK,
    SAVED,
    SEEN,
    Digest,
    Hlc,
    NodeId,
    Record,
    State,
    text_in,
)

LISTED_MAX = 6  # entries of `SEEN` or `EXTENDS`; a version beyond them gets a conflict copy
DIGEST_HEX = 16  # of each digest in `EXTENDS`
SPREAD = 4_096  # timestamps from which a repeated record draws its own, so that two changes do not share a key

# --- the last change of a name ---


def causal_order(record: Record) -> tuple[Hlc, NodeId, bool]:
    """Return a record's rank. The tombstone of an older release names no version, and ranks by its timestamp."""
    if record.state is not State.DELETED or record.deleted_version is None:
        return first_stamp(record) or record.hlc, record.origin, False
    stamp, origin = record.deleted_version
    return first_stamp(record) or stamp, origin, True


def misplaced(records: Sequence[Record]) -> Record | None:
    """Return a name's last change if another record has a later timestamp. A file that a scan found is no change."""
    if len(records) < 2:
        return None
    newest = max(records, key=lambda record: record.order)
    is_plain_write = newest.state is State.LIVE and first_stamp(newest) is None
    if is_plain_write or newest.hlc > HLC_MAX - 2 * AGAIN:
        return None
    removed = removed_of(records)
    changes = [record for record in records if record.hlc >= SCANNED_MAX and record not in removed]
    last = max(changes, key=causal_order, default=newest)
    return last if causal_order(last) > causal_order(newest) else None


def recorded_above(change: Record, newest: Record) -> Record:
    """Return a change with a timestamp above the newest record's. All nodes derive the same one."""
    offset = int.from_bytes(sha256(repr(causal_order(change)).encode()).digest()[:4]) % SPREAD
    hlc = (newest.hlc | AGAIN) + 1 + offset
    fields = [item for item in change.meta if item[0] not in (FIRST_STAMP, MODIFIED, SAVED)]
    if change.state is State.LIVE:
        fields += [(MODIFIED, modified_ns(change)), (SAVED, saved_stamp(change))]
    stamp, _, _ = causal_order(change)
    return replace(change, hlc=hlc, meta=tuple(sorted([*fields, (FIRST_STAMP, f"{hlc}/{stamp}")])))


def inherited_by_tombstone(version: Record, hlc: Hlc) -> Meta:
    """Return the metadata that a tombstone with the timestamp `hlc` takes from the version that it names."""
    fields = [item for item in version.meta if item[0] == SEEN]
    if stamp := first_stamp(version):
        fields.append((FIRST_STAMP, f"{hlc}/{stamp}"))
    return tuple(fields)


# --- writes with equal bytes ---


def is_rewrite(ctx: Context, put: Put, current: Record) -> bool:
    """Whether a program has written the current content again. Only a new version can survive an unseen deletion."""
    if not put.known or put.place is None or put.place.digest != current.digest or not _is_shared(ctx, put.name):
        return False
    return put.place.mtime_ns != modified_ns(current)  # a replica has its version's time


def rewritten(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return the versions whose writer has written the same bytes again. They would only displace older content."""
    rewrites = [version for version in versions if REWRITTEN_MARK in version.meta]
    repeated = []
    for version in versions:
        later = (each for each in rewrites if each.digest == version.digest and each.order > version.order)
        if any(ctx.writer(each.origin) == ctx.writer(version.origin) for each in later):
            repeated.append(version)
    return repeated


def _is_shared(ctx: Context, name: str) -> bool:
    kind = ctx.kind(name)
    return kind is not None and kind.delete == "propagate"


# --- other writers' versions ---


def has_seen(change: Record, version: Record) -> bool:
    """Whether a version, or a later one by its writer, was at the path on the host that made a change."""
    seen_hlc = _seen(change).get(_chain_of(version))
    return seen_hlc is not None and (first_stamp(version) or version.hlc) <= seen_hlc


def seen_by(ctx: Context, put: Put, versions: Sequence[Record]) -> Meta:
    """Return the metadata that lists the other writers' versions which a put succeeds. `versions` is newest first."""
    seen: dict[str, Hlc] = {}
    for version in standing(versions):
        is_extended = _prefix(version.digest) in text_in(put.meta, EXTENDS).split()
        if not (is_extended or _was_overwritten(ctx, put, version)):
            continue
        entries = _seen(version)
        if ctx.writer(version.origin) != ctx.writer(ctx.node):
            entries[_chain_of(version)] = first_stamp(version) or version.hlc
        for chain, hlc in entries.items():
            seen[chain] = max(hlc, seen.get(chain, 0))
    latest = sorted(seen.items(), key=lambda entry: entry[1], reverse=True)[:LISTED_MAX]
    return ((SEEN, " ".join(f"{chain}:{hlc}" for chain, hlc in latest)),) if latest else ()


def _was_overwritten(ctx: Context, put: Put, version: Record) -> bool:
    """Whether an observed write has replaced a version's file. The agent may have withdrawn that file already."""
    if not put.known or put.place is None or not _is_shared(ctx, put.name):
        return False
    path = put.place.path
    if before := ctx.place(path):
        return before.digest == version.digest
    was_stored = any(holding.store == ctx.store for holding in ctx.catalog.statements(version.digest))
    places = ctx.places(version.digest)
    return was_rescued([path], places) or (was_stored and not places)


def _chain_of(version: Record) -> str:
    """Identify a version's writer. A replacement machine has the same node name, but another lineage."""
    return sha256(f"{version.origin}/{text_in(version.meta, LINEAGE)}".encode()).hexdigest()[:DIGEST_HEX]


def _seen(change: Record) -> dict[str, Hlc]:
    entries = (entry.partition(":") for entry in text_in(change.meta, SEEN).split())
    return {chain: int(hlc) for chain, _, hlc in entries if hlc.isdecimal()}


# --- directories that only gained files ---


def extension_of(versions: Sequence[Record]) -> Meta:
    """Return the metadata of a directory that has all files of these versions, unchanged."""
    prefixes = []
    for version in reversed(versions):
        prefixes += [*text_in(version.meta, EXTENDS).split(), _prefix(version.digest)]
    oldest = list(dict.fromkeys(prefixes))[:LISTED_MAX]  # the first one is the trainer's own directory
    return ((EXTENDS, " ".join(oldest)),) if oldest else ()


def contains(version: Record, digest: Digest) -> bool:
    """Whether a version has some content, or is a directory that has only gained files since."""
    return version.digest == digest or _prefix(digest) in text_in(version.meta, EXTENDS).split()


def _prefix(digest: Digest) -> str:
    return digest.hex()[:DIGEST_HEX]
