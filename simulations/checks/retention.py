"""The oracle's retention rules: when a version may be dropped.

A version may be dropped if a user deleted it, or if enough newer versions exist and its own writer has a replicated
newer one. A checkpoint that is superseded within its series needs only one remote copy.
A torn copy may be dropped once a later one by its writer has left its machine.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import lru_cache

from protocol.clock import SCANNED_MAX, age_ms, modified_ns, saved_stamp
from protocol.composites import position_of, retirement_name, retirement_of
from protocol.fleet import Fleet, Kind
from protocol.names import called, is_composite
from protocol.values import SPACE_MARK, TORN_MARK, Digest, NodeId, Record, RecordKey, State
from simulations.engine.disks import EPOCH_MS, LocalDisk, StoreDisk
from simulations.engine.schedule import Schedule

# The manual's rules for series, as far as simulated names need them. The product's own would hide their errors.
WHOLE_SHARE = 2
NUMBERED = re.compile(r"(.*/[^/~]*?)([0-9]+)([^0-9/~]*)")
NO_STEP = re.compile(
    r"(rank|shard|part|process|proc|worker|states?|layer|expert|of|seed|fold|split"
    r"|exp|experiment|run|trial|try|attempt|job|task|config|variant)[-_.=]*$",
    re.IGNORECASE,
)


class History:
    """All versions and stores of a run, as the retention rules need them. `Oracle` extends and updates this class."""

    def __init__(self, schedule: Schedule, fleet: Fleet) -> None:
        self.schedule = schedule
        self.fleet = fleet
        self.stores: dict[NodeId, StoreDisk] = {}
        self.disks: dict[NodeId, LocalDisk] = {}
        self.gone: dict[NodeId, int] = {}  # destroyed machines, with the time
        self.by_name: dict[str, dict[RecordKey, Record]] = {}
        self.conflict_copies: dict[RecordKey, Record] = {}  # conflict copies, by their original key
        self.skipped_ms = 0  # by which all clocks have jumped ahead of the schedule
        self.first_ms: dict[RecordKey, int] = {}
        self.former: dict[NodeId, list[StoreDisk]] = {}  # the stores that a node had before it was replaced
        self._written_on: dict[tuple[int, NodeId], StoreDisk] = {}  # by stamp and origin, which a conflict copy shares
        self._distinct: list[StoreDisk] = []

    def kind(self, name: str) -> Kind | None:
        return self.fleet.kind_of(name)

    def needed(self, record: Record) -> int:
        kind = self.kind(record.name)
        policy = self.fleet.min_copies(kind, record.origin) if kind else self.fleet.routing.min_copies
        others = len(self.fleet.hosts) - (record.origin in self.fleet.hosts)  # guests store nothing for others
        pair = others == 1 and not self.fleet.states_min_copies(kind, record.origin)
        return max(1 if pair else policy, record.copies_asked)

    def copies(self, record: Record) -> int:
        """Count the stores, other than the origin's, that have or once had a durable copy."""
        own = self.stores[record.origin].store
        former = self.former.get(record.origin, ())
        return sum(record.digest in s.held_since for s in self._distinct if s.store != own and s not in former)

    def written_on(self, record: Record) -> StoreDisk:
        """The store that the origin of a version had when it accepted that version."""
        return self._written_on.get((record.hlc, record.origin)) or self.stores[record.origin]

    def distinct_stores(self) -> list[StoreDisk]:
        """Every store once, in the order in which their first nodes joined."""
        return self._distinct


def superseded(history: History, record: Record, but: Digest) -> bool:
    """Whether retention may drop a version. Newer versions with the digest `but` do not count.

    A version that was renamed after a write conflict follows the rules of its new name, unless its writer had already
    saved newer versions under the old name. A part may be dropped once a retirement lists it; `snapshots` checks those.
    """
    if is_composite(record.name):
        epoch, number = position_of(record.name)
        stated = history.by_name.get(retirement_name(called(record.name), epoch), {}).values()
        return any(retirement.lists(number) for retirement in filter(None, map(retirement_of, stated)))
    known = history.by_name.get(record.name, {}).values()
    if has_expired(history, record) and not _is_unsent(history, record):
        return True
    if any(r.order > record.order and r.deletes(record.digest) for r in known):
        return True
    newer = [r for r in known if r.order > record.order and (r.digest != but or r.state is State.DELETED)]
    if TORN_MARK in record.meta and any(_is_same_writer(history, r, record) and history.copies(r) for r in newer):
        return True
    kind = history.kind(record.name)
    goes_on = kind is not None and len(newer) >= kind.versions and any(_succeeds(history, r, record) for r in newer)
    apart = history.conflict_copies.get(record.key)
    if apart is not None and _was_deleted_before(history, record, apart, newer):
        return True
    if apart is not None and not goes_on and not superseded(history, apart, but):
        return False
    if any(r.state is State.DELETED for r in newer) or kind is None:
        return bool(newer)
    if len(newer) < kind.versions:
        return False
    is_changed = kind.delete == "propagate" and _was_changed_elsewhere(history, record, newer)
    return goes_on or kind.handover or is_changed or apart is not None


def _was_changed_elsewhere(history: History, record: Record, newer: list[Record]) -> bool:
    """Whether a later writer's user has replaced a version's file, and a newer version is replicated."""
    path = record.name.partition("/")[2]
    was_replaced = any((path, record.digest) in history.written_on(each).removed_ms for each in newer)
    return was_replaced and any(history.copies(each) >= history.needed(each) for each in newer)


def _was_deleted_before(history: History, record: Record, conflict_copy: Record, newer: Iterable[Record]) -> bool:
    """Whether a user deleted a version's name on its own store, before an unaware node made a conflict copy of it."""
    now_ms = history.schedule.now_ms
    copied_ms = history.first_ms.get(conflict_copy.key, now_ms)
    by_user = (each for each in newer if each.state is State.DELETED and SPACE_MARK not in each.meta)
    tombstones = [each for each in by_user if _is_same_writer(history, each, record)]
    return any(history.first_ms.get(each.key, now_ms) < copied_ms for each in tombstones)


def _is_unsent(history: History, record: Record) -> bool:
    """Whether a version has never had its copies, and its origin still has its WAL entry and its content."""
    if record.origin in history.gone:
        return False
    disk, store = history.disks[record.origin], history.stores[record.origin]
    is_pending = record.key in disk.wal and record.key not in disk.released
    has_content = store.holds(record.digest) or disk.inline(record.digest)
    return is_pending and has_content and history.copies(record) < history.needed(record)


def _succeeds(history: History, newer: Record, record: Record) -> bool:
    """Whether a newer version has the same content, or is a replicated version of the same writer."""
    if newer.digest == record.digest:
        return True
    safe = history.copies(newer) >= history.needed(newer)
    return safe and _is_same_writer(history, newer, record)


def _is_same_writer(history: History, newer: Record, record: Record) -> bool:
    """Whether two versions share a store, or a node name whose new machine had received the old one's data."""
    store, before = history.written_on(newer), history.written_on(record)
    if store.store == before.store:
        return True
    named = history.by_name[record.name].values()
    later = (each for each in named if each.order >= record.order and history.written_on(each) is not store)
    return newer.origin == record.origin and any(each.digest in store.held_since for each in later)


def has_expired(history: History, record: Record, exists: Callable[[Record], bool] = lambda later: True) -> bool:
    """Whether a version is older than its kind allows. The newest checkpoint of a series never expires.

    By default, deleted and lost successors count too, because a node may have applied the rule while they existed.
    """
    kind = history.kind(record.name)
    if kind is None or kind.expire_after_seconds is None or record.state is not State.LIVE:
        return False
    now_ms = EPOCH_MS + history.schedule.now_ms + history.skipped_ms
    if is_composite(record.name) or age_ms(record.hlc, now_ms) <= kind.expire_after_seconds * 1000:
        return False
    name = _without_labels(record)
    later = (r for each in _series_names(history, name) for r in history.by_name[each].values())
    copied = (r for r in filter(exists, later) if history.copies(r) or len(history.stores) == 1)
    return series_of(name) is None or any(_follows(history, r, replace(record, name=name)) for r in copied)


def _without_labels(record: Record) -> str:
    """Return a checkpoint's name without the labels of its conflict copies, each of which begins with `~`."""
    if not record.conflict_of:
        return record.name
    return re.sub(r"~[^/]*$", "", record.conflict_of)


@lru_cache(maxsize=4096)
def series_of(name: str) -> tuple[str, int] | None:
    """Split a name into its series and its last number. Shards, independent results and conflict copies have none."""
    found = None if is_composite(name) else NUMBERED.fullmatch(name)
    if found is None or NO_STEP.search(found[1]):
        return None
    return f"{found[1]}*{found[3]}", int(found[2])


def _series_names(history: History, name: str) -> list[str]:
    series, folder = series_of(name), name.rpartition("/")[0] + "/"
    near = [other for other in history.by_name if other.startswith(folder)]
    return [other for other in near if series is not None and (series_of(other) or ("",))[0] == series[0]]


def copies_kept(history: History, record: Record) -> int:
    """The number of remote copies that a replicated version must keep."""
    return 1 if is_outgrown(history, record) else history.needed(record)


def is_outgrown(history: History, record: Record) -> bool:
    """Whether a checkpoint has enough replicated successors (its kind's `keep`) to need only one remote copy.

    Deleted successors count too, because a node that evicts a copy may not know of the deletion yet.
    """
    kind, series = history.kind(record.name), series_of(record.name)
    if kind is None or series is None or not kind.newest_kept or record.copies_asked:
        return False
    versions = (version for name in _series_names(history, record.name) for version in history.by_name[name].values())
    newer = {r.name for r in versions if _follows(history, r, record) and history.copies(r) >= history.needed(r)}
    return len(newer) >= kind.newest_kept


def _follows(history: History, newer: Record, record: Record) -> bool:
    """Whether `newer` is a later, complete checkpoint than `record`, from the same node or NFS group."""
    if newer.state is not State.LIVE or newer.size * WHOLE_SHARE < record.size:
        return False
    same_store = history.written_on(newer).store == history.written_on(record).store  # either may be replaced since
    if not same_store and history.stores[newer.origin].store != history.stores[record.origin].store:
        return False
    if newer.hlc < SCANNED_MAX and _rank(newer)[2] <= _rank(record)[2]:  # it may be a fresh copy of an old checkpoint
        return False
    return _rank(newer) > _rank(record)


def _rank(record: Record) -> tuple[int, int, int, int]:
    """Order checkpoints by save time, then by step number. Old releases record no save time for pre-existing files."""
    _, number = series_of(record.name) or ("", 0)
    saved = saved_stamp(record)
    times = (saved, modified_ns(record)) if saved >= SCANNED_MAX else (0, 0)
    return (*times, number, record.hlc)


def deleted(history: History, version: Record, known: Iterable[Record]) -> bool:
    """Whether a tombstone in `known` deletes a version. A file found at startup must have been recorded before it."""
    named = history.by_name[version.name].values()
    known_ms = min(history.first_ms.get(r.key, history.schedule.now_ms) for r in named if r.digest == version.digest)
    return any(
        tombstone.state is State.DELETED
        and tombstone.order > version.order
        and (version.hlc >= SCANNED_MAX or history.first_ms.get(tombstone.key, 0) > known_ms)
        for tombstone in known
    )
