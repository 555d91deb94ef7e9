"""The oracle's retention rules: when a version may be dropped, and when a user's file may be replaced.

A version may be dropped if a user deleted it, or if enough newer versions exist and its own writer has a replicated
newer one. A checkpoint that is superseded within its series needs only one remote copy.

A user's file may be replaced only by a name under which its content is recorded, and only if the new version is from
the same store, another store recorded that content, or a user deleted that version.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from protocol.clock import SCANNED_MAX, age_ms, modified_ns, saved_stamp
from protocol.maintenance.eviction import ASK_MS
from protocol.replication.series import WHOLE_SHARE, series_of
from protocol.values import Digest, NodeId, Record, State
from simulations.engine.disks import EPOCH_MS, SimFile

if TYPE_CHECKING:
    from simulations.checks.oracle import Oracle


def superseded(oracle: Oracle, record: Record, but: Digest) -> bool:
    """Whether a version may be dropped. Newer versions with the digest `but` do not count.

    A conflict copy follows the rules of its new name, unless its writer had already continued under the old name.
    """
    known = oracle.by_name.get(record.name, {}).values()
    if has_expired(oracle, record) or any(r.order > record.order and r.deletes(record.digest) for r in known):
        return True
    newer = [r for r in known if r.order > record.order and (r.digest != but or r.state is State.DELETED)]
    kind = oracle.kind(record.name)
    goes_on = kind is not None and len(newer) >= kind.versions and any(_succeeds(oracle, r, record) for r in newer)
    apart = oracle.siblings.get(record.key)
    if apart is not None and not goes_on and not superseded(oracle, apart, but) and not oracle.old_nodes:
        return False
    if any(r.state is State.DELETED for r in newer) or kind is None:
        return bool(newer)
    if len(newer) < kind.versions:
        return False
    if oracle.old_nodes or kind.handover or apart is not None:  # old nodes only count versions, and may have all copies
        return True
    return goes_on


def _succeeds(oracle: Oracle, newer: Record, record: Record) -> bool:
    """Whether a newer version has the same content, or is a replicated version of the same writer."""
    if newer.digest == record.digest:
        return True
    safe = oracle.copies(newer) >= oracle.needed(newer)
    return safe and _is_same_writer(oracle, newer, record)


def _is_same_writer(oracle: Oracle, newer: Record, record: Record) -> bool:
    """A machine that took over a node's name is the same writer only once it has had one of that writer's versions."""
    store, before = oracle.written_on(newer), oracle.written_on(record)
    if store.store == before.store:
        return True
    named = oracle.by_name[record.name].values()
    later = (each for each in named if each.order >= record.order and oracle.written_on(each) is not store)
    return newer.origin == record.origin and any(each.digest in store.held_since for each in later)


def has_expired(oracle: Oracle, record: Record) -> bool:
    """Whether a version is older than its kind allows. The newest checkpoint of a series never expires."""
    kind = oracle.kind(record.name)
    if kind is None or kind.expire_after_seconds is None or record.state is not State.LIVE:
        return False
    if age_ms(record.hlc, EPOCH_MS + oracle.schedule.now_ms) <= kind.expire_after_seconds * 1000:
        return False
    name = record.conflict_of or record.name
    later = (r for each in _series_names(oracle, name) for r in oracle.by_name[each].values())
    copied = (r for r in later if oracle.copies(r) or len(oracle.stores) == 1)
    return series_of(name) is None or any(_follows(oracle, r, replace(record, name=name)) for r in copied)


def _series_names(oracle: Oracle, name: str) -> list[str]:
    series, folder = series_of(name), name.rpartition("/")[0] + "/"
    near = [other for other in oracle.by_name if other.startswith(folder)]
    return [other for other in near if series is not None and (series_of(other) or ("",))[0] == series[0]]


def copies_kept(oracle: Oracle, record: Record) -> int:
    """The number of remote copies that a replicated version must keep."""
    return 1 if is_outgrown(oracle, record) else oracle.needed(record)


def is_outgrown(oracle: Oracle, record: Record) -> bool:
    """Whether `keep` newer checkpoints of its series have been replicated.

    They count even if they were deleted since, because an evicting node may not know that yet.
    """
    kind, series = oracle.kind(record.name), series_of(record.name)
    if kind is None or series is None or not kind.newest_kept or record.copies_asked:
        return False
    names = _series_names(oracle, record.name)
    newer = [name for name in names if any(_outgrows(oracle, r, record) for r in oracle.by_name[name].values())]
    return len(newer) >= kind.newest_kept


def _outgrows(oracle: Oracle, newer: Record, record: Record) -> bool:
    return _follows(oracle, newer, record) and oracle.copies(newer) >= oracle.needed(newer)


def _follows(oracle: Oracle, newer: Record, record: Record) -> bool:
    """Whether this is a later, complete checkpoint of the same node or NFS group."""
    if newer.state is not State.LIVE or newer.size * WHOLE_SHARE < record.size:
        return False
    # a store may have been replaced since
    same_store = oracle.written_on(newer).store == oracle.written_on(record).store
    if not same_store and oracle.stores[newer.origin].store != oracle.stores[record.origin].store:
        return False
    if newer.hlc < SCANNED_MAX and _rank(newer)[2] <= _rank(record)[2]:  # it may be a fresh copy of an old checkpoint
        return False
    return _rank(newer) > _rank(record)


def _rank(record: Record) -> tuple[int, int, int, int]:
    """By save time, then by number. Older releases state no save time for files that a first scan found."""
    _, number = series_of(record.name) or ("", 0)
    saved = saved_stamp(record)
    times = (saved, modified_ns(record)) if saved >= SCANNED_MAX else (0, 0)
    return (*times, number, record.hlc)


def just_taken(oracle: Oracle, digest: Digest) -> bool:
    """Whether a user deleted a copy so recently that its holder may already have confirmed it for an eviction."""
    since_ms = oracle.schedule.now_ms - ASK_MS
    return any(store.by_user.get(digest, -1) >= since_ms for store in oracle.distinct_stores())


def may_replace(oracle: Oracle, node: NodeId, there: SimFile, record: Record) -> bool:
    """Whether this version may replace a file."""
    own = oracle.stores[node].store
    ours = oracle.stores[record.origin].store == own
    named = oracle.by_name.get(record.name, {}).values()
    given = (version for version in named if ours or oracle.stores[version.origin].store != own)
    return not there.users or record.deletes(there.digest) or any(version.digest == there.digest for version in given)


def deleted(oracle: Oracle, version: Record, known: Iterable[Record]) -> bool:
    """Whether a tombstone in `known` deletes a version. The content must have been known under the name by then."""
    named = oracle.by_name[version.name].values()
    known_ms = min(oracle.first_ms.get(r.key, oracle.schedule.now_ms) for r in named if r.digest == version.digest)
    return any(
        tombstone.state is State.DELETED
        and tombstone.order > version.order
        and (version.hlc >= SCANNED_MAX or oracle.first_ms.get(tombstone.key, 0) > known_ms)
        for tombstone in known
    )
