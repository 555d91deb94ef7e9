"""Decides whether a file that a scan has found is deleted data, or new data under a deleted name.

Nobody observed the write, so only the content and the modification time can tell. An unknown time proves no deletion.
"""

from collections.abc import Sequence

from protocol.clock import DATED_MS_MIN, HLC_MAX, SCANNED_MAX, first_stamp, modified_ns, stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, RETIRED, is_index, retirement_of
from protocol.context import Context
from protocol.retention.versions.conflicts import conflict_of
from protocol.retention.versions.expiry import lifetime_ms
from protocol.retention.versions.lineage import descends, states_of
from protocol.retention.versions.removals import standing
from protocol.values import DELETED_BEFORE, STREAMED_MARK, Digest, Record, State, number_in


def _predates(mtime_ns: int, time_ms: float) -> bool:
    return DATED_MS_MIN <= mtime_ns // 1_000_000 <= time_ms


def _cutoff_ms(deletion: Record) -> int:
    """Return the time up to which a deletion covers writes. `rm --expire` means only files of a certain age."""
    return number_in(deletion.meta, DELETED_BEFORE) or stamp_ms(deletion.hlc)


def has_stream(ctx: Context, tombstone: Record) -> bool:
    """Whether a tombstone deletes no name, because a stream has only replaced its whole versions."""
    states = states_of(ctx, tombstone.name) if STREAMED_MARK in tombstone.meta else []
    return any(is_index(state.name) for state in states)


def survives(tombstone: Record, digest: Digest, mtime_ns: int) -> bool:
    """Whether a found file becomes a new version of a deleted name."""
    return not (tombstone.deletes(digest) or _predates(mtime_ns, _cutoff_ms(tombstone)))


def is_deleted_content(versions: Sequence[Record], digest: Digest) -> bool:
    """Whether a name was deleted while it had this content. `versions` is newest first."""
    if not versions or STREAMED_MARK in versions[0].meta:
        return False
    return versions[0].state is State.DELETED and versions[0].deletes(digest)


def survivors(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return our found files that rank below a tombstone only because the scan came before the tombstone's arrival."""
    tombstone = versions[0]
    if tombstone.state is not State.DELETED or tombstone.hlc >= HLC_MAX or has_stream(ctx, tombstone):
        return []
    own = [version for version in versions if version.origin == ctx.node and version.state is State.LIVE]
    surviving = []
    for rank, version in enumerate(own):
        if version.hlc >= SCANNED_MAX or any(descends(newer, version) for newer in own[:rank]):
            continue
        if survives(tombstone, version.digest, modified_ns(version)) and conflict_of(ctx, version) is None:
            surviving.append(version)
    return surviving


def recorded_above(ctx: Context, survivor: Record) -> Record | None:
    """Return the version that has a survivor's content above the tombstone."""
    newer = [each for each in ctx.versions(survivor.name) if each.order > survivor.order]
    if not any(each.state is State.DELETED for each in newer):
        return None
    repetitions = newer[:1] if survivor.hlc < SCANNED_MAX else filter(first_stamp, standing(newer))
    same = (each for each in repetitions if each.digest == survivor.digest and each.origin == survivor.origin)
    return next(same, None)


def was_deleted(ctx: Context, name: str, mtime_ns: int, watched_until_ms: int) -> bool:
    """Whether the name of a database or log was deleted after the file's last write.

    The deletion leaves such a file on its writer, whose manifest does not list it. Each start finds it again, also from
    a disk image. If this node has not watched the write, only a stream's deletion that states its cutoff counts.
    """
    was_watched = _predates(mtime_ns, watched_until_ms)
    tombstones = ctx.versions(name)[:1] if was_watched else ()
    cutoffs_ms = [_cutoff_ms(tombstone) for tombstone in tombstones if STREAMED_MARK not in tombstone.meta]
    for record in ctx.catalog.below(f"{RETIRED}/{name}", EPOCH_RECORDS_MAX):
        retirement = retirement_of(record)
        if retirement is not None and retirement.through != -1:  # with -1, an upload was abandoned before its index
            cutoffs_ms.append(stamp_ms(record.hlc) if was_watched else number_in(record.meta, DELETED_BEFORE, 0))
    return _predates(mtime_ns, max(cutoffs_ms, default=0)) and all(map(ctx.deleted, states_of(ctx, name)))


def has_expired(ctx: Context, name: str, mtime_ns: int, watched_until_ms: int) -> bool:
    """Like `was_deleted`, for the whole versions that `expire_after` drops without a tombstone."""
    cutoff_ms = min(watched_until_ms, ctx.now_ms - lifetime_ms(ctx.kind(name)))
    return _predates(mtime_ns, cutoff_ms) and all(map(ctx.expired, ctx.versions(name)))
