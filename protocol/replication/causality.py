"""Orders the changes of one name by what their hosts had seen.

Timestamps order a name's records, but a host that deletes an outdated file gives its tombstone the present time. The
*causal order* instead ranks a tombstone directly above the version that it names, so no clock decides whether a
deletion covers a write. If the two orders disagree about a name's last deletion or a write after it, that change is
*misplaced*, and any node records it again with a later timestamp. The two orders then agree.

A version also lists the other writers' versions that its own host had at the path, as a version vector does. Those need
no conflict copy. That applies to a directory that only gained files, and to all writes under `delete: propagate`. In
other kinds, two unrelated runs may merely have used one name.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import dropwhile

from protocol.clock import (
    AGAIN,
    FOLLOWED_MAX,
    FUTURE_MS_MAX,
    SCANNED_MAX,
    first_stamp,
    modified_ns,
    saved_stamp,
    stamp_ms,
    written_stamp,
)
from protocol.composites import Meta
from protocol.context import Context
from protocol.events import Put
from protocol.replication.path_rule import files_of, is_ours
from protocol.replication.user_files import is_copy_of
from protocol.retention.versions.lineage import LINEAGE
from protocol.retention.versions.removals import removed_of, standing
from protocol.values import (
    EXTENDS,
    FIRST_STAMP,
    MODIFIED,
    REWRITTEN_MARK,
    SAVED,
    SEEN,
    SPACE_MARK,
    Digest,
    Hlc,
    NodeId,
    Record,
    State,
    text_in,
)
from protocol.wire.fields import META_BYTES_MAX, META_ITEMS_MAX

LISTED_MAX = 6  # entries of `SEEN` or `EXTENDS`; a version beyond them gets a conflict copy
DIGEST_HEX = 16  # of each digest in `EXTENDS`
ADDED_BYTES_MAX = 100  # of the fields that a repeated record gains
SPARE_BYTES = 300  # for those, the lineage, and the original name in a conflict copy
_ENTRY = re.compile(r"\b([0-9a-f]{16}):([0-9]{1,19})\b")
SPREAD = 4_096  # timestamps from which a repeated record draws its own, so that two changes do not share a key

# --- the last changes of a name ---


def causal_order(record: Record) -> tuple[Hlc, NodeId, bool]:
    """Return a record's rank. The tombstone of an older release names no version, and ranks by its timestamp."""
    if record.state is not State.DELETED or record.deleted_version is None:
        return written_stamp(record), record.origin, False
    stamp, origin = record.deleted_version
    return first_stamp(record) or min(stamp, record.hlc), origin, True


def covers(tombstone: Record, version: Record) -> bool:
    """Whether a version ranks below a tombstone in both orders."""
    is_unseen_write = version.hlc >= SCANNED_MAX and causal_order(version) > causal_order(tombstone)
    return tombstone.order > version.order and not is_unseen_write


def last_changes(records: Sequence[Record]) -> list[Record]:
    """Return the last deletion and the writes after it in causal order, each as its newest record.

    A found file is no change.
    """
    removed = removed_of(records)
    changes = [record for record in records if record.hlc >= SCANNED_MAX and record not in removed]
    by_rank = {causal_order(change): change for change in sorted(changes, key=lambda change: change.order)}
    ranked = [by_rank[rank] for rank in sorted(by_rank)]
    deletions = [index for index, change in enumerate(ranked) if change.state is State.DELETED]
    return ranked[max(deletions, default=0) :]


def corrections(records: Sequence[Record], unneeded: Sequence[Record] = ()) -> list[Record]:
    """Return the new records that make timestamps order a name's last changes causally, oldest first.

    They repeat the first misplaced change and those after it. A later write is repeated only if they reach its
    timestamp, so nodes derive the same records whether or not they know that write.
    """
    backdated = [record for record in records if record.state is State.DELETED or first_stamp(record)]
    top = max(backdated, key=lambda record: record.order, default=None)
    if top is None or top.hlc > FOLLOWED_MAX:
        return []
    changes = [each for each in last_changes(records) if each not in unneeded and _has_room(each.meta, ADDED_BYTES_MAX)]
    repeated = []
    for change in dropwhile(lambda each: not _is_misplaced(each, backdated), changes):
        if change.order > top.order:
            break
        (top,) = recorded_above([change], top)
        repeated.append(top)
    newest = max(records, key=lambda record: record.order)
    return [] if _is_misplaced(newest, repeated[-1:]) else repeated  # the newest may be one that cannot be repeated


def _is_misplaced(change: Record, others: Sequence[Record]) -> bool:
    """Whether a record that ranks below a change has a later timestamp."""
    return any(other.order > change.order and causal_order(other) < causal_order(change) for other in others)


def recorded_above(changes: Sequence[Record], newest: Record) -> tuple[Record, ...]:
    """Return changes with ascending timestamps above the newest record's. All nodes derive the same ones."""
    hlc = newest.hlc
    repeated = []
    for change in changes:
        rank = causal_order(change)
        seed = repr((hlc, rank)).encode()  # with the rank alone, the same steps in another order would reach one key
        hlc = (hlc | AGAIN) + 1 + int.from_bytes(sha256(seed).digest()[:4]) % SPREAD
        fields = [item for item in change.meta if item[0] not in (FIRST_STAMP, MODIFIED, SAVED)]
        fields.append((FIRST_STAMP, f"{hlc}/{rank[0]}"))
        if change.state is State.LIVE:
            fields += [(MODIFIED, modified_ns(change)), (SAVED, saved_stamp(change))]
        repeated.append(replace(change, hlc=hlc, meta=tuple(sorted(fields, key=lambda item: item[0]))))
    return tuple(repeated)


def fitted(meta: Meta) -> Meta:
    """Omit the fields that only avoid a conflict copy, if the large files of a directory leave too little room."""
    return meta if _has_room(meta, SPARE_BYTES) else tuple(item for item in meta if item[0] not in (SEEN, EXTENDS))


def _has_room(meta: Meta, added_bytes: int) -> bool:
    """Whether peers would accept this metadata with three more fields."""
    used_bytes = sum(len(f"{key}{value}".encode()) for key, value in meta)
    return len(meta) + 3 <= META_ITEMS_MAX and used_bytes + added_bytes <= META_BYTES_MAX


def inherited_by_tombstone(version: Record, hlc: Hlc) -> Meta:
    """Return the metadata that a tombstone with the timestamp `hlc` takes from the version that it names."""
    fields = [*_seen_field(_seen(version))]
    if stamp := first_stamp(version):
        fields.append((FIRST_STAMP, f"{hlc}/{stamp}"))
    return tuple(fields)


# --- writes with equal bytes ---


def is_rewrite(ctx: Context, put: Put, current: Record) -> bool:
    """Whether a program has written the current content again. Only a new version can survive an unseen deletion."""
    if not put.known or put.place is None or current.state is not State.LIVE or not is_shared(ctx, put.name):
        return False
    is_written = put.place.mtime_ns != modified_ns(current)  # a replica has its version's time
    return is_written and put.place.digest == current.digest


def unseen_rewrite(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return our write, ranked directly above a concurrent change of the same bytes. `versions` is newest first.

    Equal bytes get no conflict copy, so the deletion of the other writer's version would cover our write. That write
    can be the later one if our clock is behind. A change that was recorded again causes no further record.
    """
    newest = versions[0]
    own = next((each for each in versions if ctx.is_our_writer(each.origin)), newest)
    if own is newest or own.state is not State.LIVE or own.conflict_of or not is_shared(ctx, own.name):
        return []
    if first_stamp(newest) or first_stamp(own):
        return []
    if not (_changes_same_bytes(newest, own) and _may_be_later(own, newest)):
        return []
    if _was_seen_or_deleted(ctx, own, versions) or not _is_users_file_intact(ctx, own):
        return []
    stamp, _, _ = causal_order(newest)
    meta = tuple(dict.fromkeys((*own.meta, REWRITTEN_MARK)))
    return [replace(own, hlc=stamp + 1, meta=meta)] if _has_room(meta, ADDED_BYTES_MAX) else []


def _changes_same_bytes(change: Record, version: Record) -> bool:
    """Whether a change writes a version's bytes, or is a user's deletion of a version with those bytes."""
    _, _, names_version = causal_order(change)
    deletes_bytes = names_version and change.deletes(version.digest) and SPACE_MARK not in change.meta
    return change.digest == version.digest or deletes_bytes


def _may_be_later(write: Record, change: Record) -> bool:
    """Whether a write ranks below a change by so little that a slow clock can explain it."""
    stamp, _, _ = causal_order(change)
    return SCANNED_MAX <= write.hlc <= stamp and stamp_ms(change.hlc - write.hlc) < FUTURE_MS_MAX


def _was_seen_or_deleted(ctx: Context, own: Record, versions: Sequence[Record]) -> bool:
    """Whether the host of a later change had our write, or a tombstone below the newest record has deleted it."""
    above = versions[: versions.index(own)]
    _, origin, _ = causal_order(above[0])
    was_seen = ctx.is_our_writer(origin) or any(has_seen(each, own) for each in above)
    return was_seen or any(each.state is State.DELETED for each in above[1:])


def _is_users_file_intact(ctx: Context, version: Record) -> bool:
    return any(is_copy_of(version, file) and not is_ours(file) for file in files_of(ctx, version.name))


def rewritten(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return the versions that were written or recorded again with the same bytes. They only displace older content."""
    rewrites = [version for version in versions if REWRITTEN_MARK in version.meta or first_stamp(version)]
    repeated = []
    for version in versions:
        later = (each for each in rewrites if each.digest == version.digest and each.order > version.order)
        if any(_repeats(ctx, each, version) for each in later):
            repeated.append(version)
    return repeated


def _repeats(ctx: Context, later: Record, version: Record) -> bool:
    is_rewrite_by_writer = REWRITTEN_MARK in later.meta and ctx.is_same_writer(later.origin, version.origin)
    return is_rewrite_by_writer or causal_order(later) == causal_order(version)


def is_shared(ctx: Context, name: str) -> bool:
    """Whether a name's kind acts like a shared directory, in which any writer may delete another's file."""
    kind = ctx.kind(name)
    return kind is not None and kind.delete == "propagate"


# --- other writers' versions ---


def has_seen(change: Record, version: Record) -> bool:
    """Whether a version, or a later one by its writer, was at the path on the host that made a change."""
    seen_hlc = _seen(change).get(_chain_of(version))
    return seen_hlc is not None and written_stamp(version) <= seen_hlc


def seen_by(ctx: Context, put: Put, versions: Sequence[Record], overwritten: Digest | None) -> Meta:
    """Return the metadata that lists the other writers' versions which a put succeeds. `versions` is newest first.

    `overwritten` is the last content that the put's path had. A write also succeeds the versions with its own bytes.
    """
    if not is_shared(ctx, put.name) and ctx.scope is not None:
        return ()  # a member cannot check that a guest has only added files
    succeeded = (overwritten, put.digest) if is_shared(ctx, put.name) and put.known else ()
    seen: dict[str, Hlc] = {}
    for version in standing(versions):
        is_extended = _prefix(version.digest) in text_in(put.meta, EXTENDS).split()
        if not (is_extended or version.digest in succeeded):
            continue
        entries = _seen(version)
        if not ctx.is_our_writer(version.origin):
            entries[_chain_of(version)] = written_stamp(version)
        for chain, hlc in entries.items():
            seen[chain] = max(hlc, seen.get(chain, 0))
    return _seen_field(seen)


def _seen_field(seen: dict[str, Hlc]) -> Meta:
    latest = sorted(seen.items(), key=lambda entry: entry[1], reverse=True)[:LISTED_MAX]
    return ((SEEN, " ".join(f"{chain}:{hlc}" for chain, hlc in latest)),) if latest else ()


def _chain_of(version: Record) -> str:
    """Identify a version's writer. A replacement machine has the same node name, but another lineage."""
    return sha256(f"{version.origin}/{text_in(version.meta, LINEAGE)}".encode()).hexdigest()[:DIGEST_HEX]


def _seen(change: Record) -> dict[str, Hlc]:
    return {chain: int(hlc) for chain, hlc in _ENTRY.findall(text_in(change.meta, SEEN))}


# --- directories that only gained files ---


def extension_of(versions: Sequence[Record]) -> Meta:
    """Return the metadata of a directory that has all files of these versions, unchanged."""
    prefixes = []
    for version in reversed(versions):
        earlier = [prefix[:DIGEST_HEX] for prefix in text_in(version.meta, EXTENDS).split()]
        prefixes += [*earlier, _prefix(version.digest)]
    oldest = list(dict.fromkeys(prefixes))[:LISTED_MAX]  # the first one is the trainer's own directory
    return ((EXTENDS, " ".join(oldest)),) if oldest else ()


def contains(version: Record, digest: Digest) -> bool:
    """Whether a version has some content, or is a directory that has only gained files since."""
    return version.digest == digest or _prefix(digest) in text_in(version.meta, EXTENDS).split()


def _prefix(digest: Digest) -> str:
    return digest.hex()[:DIGEST_HEX]
