"""Decides which entries are removed from the trash. `Collector._remove` checks each removal of content.

An entry is one of three things:

- a *version* of a file, which was superseded, has expired or was deleted;
- a *snapshot* of a stream, which has only records: those of its index and of the parts that the index references;
- a *part*, which is content that any number of snapshots may reference.

A *unit* is a set of snapshots that are removed together: all shares of a multi-host save, or else a single snapshot. A
*group* is the versions of one name from one writer, or the parts of one stream. *Thinning* removes entries so that the
remaining ones are spread evenly over time.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.names import INDEX_KIND
from protocol.retention.collector import margins
from protocol.retention.collector.admission import Admission
from protocol.retention.collector.contents import TrashContents
from protocol.retention.collector.entries import MS_NS, TrashEntry, TrashReason, group_of, group_prefix, unnamed_record
from protocol.retention.collector.snapshots import ManifestRows, TrashedSnapshot
from protocol.retention.collector.thinning import levels, removal_order
from protocol.values import NO_DIGEST, Digest, NodeId


def kept_ms(reason: TrashReason) -> int:
    """Return how long an entry stays in the trash before it expires."""
    return margins.DELETED_KEPT_MS if reason is TrashReason.DELETED else margins.KEPT_MS


class Collector:
    """Chooses the removals from one trash. After each call, the driver deletes the files of `take_removed` in order."""

    def __init__(self, node: NodeId, catalog: ManifestRows | None) -> None:
        self._catalog = catalog
        self.contents = TrashContents()
        self.admission = Admission(node, self.contents)
        self.readers: Counter[Digest] = Counter()  # the number of restores that are reading each digest
        self._removed: list[TrashEntry] = []
        self._clock_offset_ms: int | None = None  # of the wall clock from the monotonic one
        self._paused_until_ms = 0  # monotonic

    def take_removed(self) -> list[TrashEntry]:
        removed = self._removed
        self._removed = []
        return removed

    # --- removing ---

    def _remove(self, entry: TrashEntry) -> None:
        """Remove an entry, unless a snapshot in the trash references it or a restore is reading it.

        A snapshot is removed with its whole unit, or not at all. The unit's parts are removed after its snapshots.
        """
        contents = self.contents
        snapshot = contents.snapshots.get(entry)
        if snapshot is None:
            is_named = entry.has_content and entry.digest in contents.named
            if not is_named and entry.digest not in self.readers:
                self._forget(entry)
            return
        unit = {each: contents.snapshots[each] for each in contents.by_unit.get(snapshot.unit)}
        if any(self._is_needed(member) for member in unit.values()):
            return
        for each in unit:
            self._forget(each)
        for member in unit.values():
            self._remove_all(contents.parts_of(member))

    def _is_needed(self, snapshot: TrashedSnapshot) -> bool:
        """Whether a snapshot must stay in the trash.

        It stays while a restore is reading it. It also stays if the manifest still has its index but no longer has a
        live record for one of its parts, because a restore then needs the part from the trash.
        """
        catalog = self._catalog
        if snapshot.index.digest in self.readers:
            return True
        if catalog is None or catalog.record(snapshot.index.key) is None or self.admission.is_erased(snapshot.index):
            return False
        return not all(catalog.sharers(digest) for digest in snapshot.digests)

    def _remove_all(self, entries: Iterable[TrashEntry]) -> None:
        for entry in list(entries):
            self._remove(entry)

    def _forget(self, entry: TrashEntry) -> None:
        """Remove an entry without any check, and queue it for `take_removed`."""
        if entry in self.contents:
            self.contents.discard(entry)
            self._removed.append(entry)

    def erase(self, name: str, versions: Iterable[TrashEntry]) -> None:
        """Remove a name's snapshots and parts, and the given versions. The name must be in `admission.erased`."""
        self._remove_unwanted()
        prefixes = (group_prefix(name), group_of(unnamed_record(NO_DIGEST)))  # unnamed content may be this name's
        parts = [entry for entry in self.contents.queues[TrashReason.PART] if entry.group.startswith(prefixes)]
        if parts and self._is_written_again(name):
            # A part's entry does not say which run wrote it. One that was added after the erasure may be the new run's.
            erased_ms = stamp_ms(self.admission.erased_until(name))
            parts = [entry for entry in parts if entry.at_ns // MS_NS <= erased_ms]
        self._remove_all([*parts, *versions])

    def _is_written_again(self, name: str) -> bool:
        """Whether the manifest has a snapshot of a name that is newer than the name's erasure."""
        indexes = self._catalog.below(f"{INDEX_KIND}/{name}", EPOCH_RECORDS_MAX) if self._catalog else ()
        return not all(map(self.admission.is_erased, indexes))

    def empty(self, run: str, spared: Iterable[str]) -> None:
        """Remove the snapshots and parts that a run has here now. Unlike an erasure, this affects no later ones."""
        prefix = group_prefix(run)
        others = tuple(map(group_prefix, spared))  # other watches whose names are below the run's
        for reason in (TrashReason.SNAPSHOT, TrashReason.PART):
            below = (entry for entry in self.contents.queues[reason] if entry.group.startswith(prefix))
            self._remove_all(entry for entry in below if not entry.group.startswith(others))

    def _remove_unwanted(self) -> None:
        """Remove the snapshots that a user has erased, and those of local runs whose disk may have a hidden quota."""
        snapshots = self.contents.snapshots
        self._remove_all(entry for entry in snapshots if self.admission.is_unwanted(snapshots[entry].index))

    # --- adding ---

    def add(self, entry: TrashEntry, is_database: bool = False) -> None:
        """Add a version or a part, and remove the earlier entries that it makes unnecessary."""
        for duplicate in self.contents.by_digest.get(entry.digest):  # the new entry keeps the same content
            is_replaced = duplicate.reason is entry.reason or entry.reason is TrashReason.DELETED
            if duplicate != entry and duplicate.group == entry.group and is_replaced:
                self._forget(duplicate)
        self.contents.add(entry)
        if entry.reason is not TrashReason.SUPERSEDED:
            return
        versions = self._versions_like(entry)  # the last one is `entry`
        if is_database and len(versions) > 1 and _has_only_grown(versions[-2], entry):
            self._remove(versions[-2])
        elif len(versions) > margins.SUPERSEDED_MAX:
            older_half = versions[: -margins.SUPERSEDED_MAX // 2]  # the newer half is not thinned
            self._remove(_thinning_order(older_half)[0])

    def _versions_like(self, entry: TrashEntry) -> list[TrashEntry]:
        """Return the versions with an entry's name, writer and reason, oldest first."""
        return [other for other in self.contents.by_group.get(entry.group) if other.reason is entry.reason]

    # --- freeing disk space ---

    def evict(self, size_bytes: int, replicas_only: bool = False) -> None:
        """Free this many bytes, or as many as possible. The versions that users have deleted are removed last."""
        target_bytes = self.contents.total_bytes() - size_bytes
        for entry in _while(lambda: self.contents.total_bytes() > target_bytes, self._candidates()):
            if entry.replica or not replicas_only:
                self._remove(entry)

    def _candidates(self) -> Iterator[TrashEntry]:
        """Yield the entries in the order of removal. The caller removes each one before it asks for the next.

        1. Entries whose content is being stored again outside the trash.
        2. Parts that no snapshot references.
        3. Snapshots and retired versions. The kind that uses more space is next, so each keeps up to half of it.
        4. All remaining entries, ending with the versions that users have deleted.
        """
        contents = self.contents
        sizes = contents.sizes
        yield from [entry for entry in contents.redundant if entry not in contents.snapshots]
        yield from [entry for entry in contents.queues[TrashReason.PART] if entry.digest not in contents.named]
        snapshots = self._snapshots()
        versions = self._versions()
        while True:
            version_bytes = sizes[TrashReason.SUPERSEDED] + sizes[TrashReason.EXPIRED]
            larger = versions if version_bytes > sizes[TrashReason.PART] else snapshots
            chosen = next(larger, None) or next(snapshots, None) or next(versions, None)  # either may be exhausted
            if chosen is None:
                break
            yield chosen
        for queue in contents.queues.values():
            yield from list(queue)

    def _snapshots(self) -> Iterator[TrashEntry]:
        """Yield the snapshots, the least valuable unit first."""
        for unit in removal_order(self.contents.snapshots.values()):
            yield from self.contents.by_unit.get(unit)

    def _versions(self) -> Iterator[TrashEntry]:
        """Visit the retired versions oldest first. For each, yield the version of its group that thinning removes."""
        for reason in (TrashReason.SUPERSEDED, TrashReason.EXPIRED):
            for entry in list(self.contents.queues[reason]):
                yield from _thinning_order(self._versions_like(entry))[:1]

    # --- the periodic collection ---

    def collect(self, now_ms: int, monotonic_ms: int, limit_bytes: int) -> None:
        """Remove the entries that are too old, and as many others as the limits require."""
        contents = self.contents
        if self._trusts_clock(now_ms, monotonic_ms):
            self._remove_all(self._expired(now_ms))
        if self.admission.local_runs or self.admission.erased:
            self._remove_unwanted()
        if self.retired_bytes() > limit_bytes:
            self._remove_all(entry for entry in contents.snapshots if self._is_larger(entry, limit_bytes))
            for entry in _while(lambda: self.retired_bytes() > limit_bytes, self._candidates()):
                if entry.reason is not TrashReason.DELETED:
                    self._remove(entry)
        for surplus in _while(self._has_too_many_snapshots, self._snapshots()):
            self._remove(surplus)
        for surplus in _while(self._has_too_many_entries, self._candidates()):
            self._remove(surplus)

    def retired_bytes(self) -> int:
        """Return the size of the content that spore has retired by itself."""
        return self.contents.total_bytes() - self.contents.sizes[TrashReason.DELETED]

    def _is_larger(self, entry: TrashEntry, limit_bytes: int) -> bool:
        """Whether a snapshot alone exceeds the limit. `collect` removes it first, so that it displaces no others."""
        snapshot = self.contents.snapshots[entry]
        parts = self.contents.parts_of(snapshot) if snapshot.size_bytes > limit_bytes else []
        return sum(part.disk_bytes for part in parts) > limit_bytes

    def _has_too_many_snapshots(self) -> bool:
        return len(self.contents.snapshots) > margins.SNAPSHOTS_MAX or self.contents.references > margins.REFERENCES_MAX

    def _has_too_many_entries(self) -> bool:
        return sum(map(len, self.contents.queues.values())) > margins.ENTRIES_MAX

    def _trusts_clock(self, now_ms: int, monotonic_ms: int) -> bool:
        """Track the wall clock, and return whether entries may expire now.

        Expiry pauses after a start. After the clock has jumped ahead, it pauses for the length of the jump.
        """
        offset_ms = now_ms - monotonic_ms
        jump_ms = margins.START_PAUSE_MS if self._clock_offset_ms is None else offset_ms - self._clock_offset_ms
        self._clock_offset_ms = offset_ms
        if jump_ms > margins.CLOCK_JUMP_MS:
            self._paused_until_ms = max(self._paused_until_ms, monotonic_ms + min(jump_ms, margins.KEPT_MS))
        return monotonic_ms >= self._paused_until_ms

    def _expired(self, now_ms: int) -> Iterator[TrashEntry]:
        """Yield the expired entries among the first REMOVALS_MAX of each queue. A queue is ordered oldest first."""
        for reason, queue in self.contents.queues.items():
            for count, entry in enumerate(queue):
                age_ms = now_ms - entry.at_ns // MS_NS
                if age_ms >= kept_ms(reason) and count < margins.REMOVALS_MAX:
                    yield entry
                elif age_ms >= 0:  # a negative age comes from a wrong clock, and the next entry may have expired
                    break


def _while(is_needed: Callable[[], bool], entries: Iterator[TrashEntry]) -> Iterator[TrashEntry]:
    """Yield entries while `is_needed()` is true. The test comes before each `next`, because ranking them is slow."""
    while is_needed() and (entry := next(entries, None)) is not None:
        yield entry


def _has_only_grown(earlier: TrashEntry, later: TrashEntry) -> bool:
    """Whether two versions of a database are from the same thinning period, and the later one is not smaller.

    If the database has shrunk, rows may have been deleted by mistake, so the earlier version is worth keeping.
    """
    period_ns = margins.THINNING_PERIOD_MS * MS_NS
    is_same_period = earlier.at_ns // period_ns == later.at_ns // period_ns
    return is_same_period and earlier.disk_bytes <= later.disk_bytes


def _thinning_order(versions: Sequence[TrashEntry]) -> list[TrashEntry]:
    """Sort versions, given oldest first, into the order in which thinning removes them."""
    times_ns = [entry.at_ns for entry in versions]
    ranks = dict(zip(versions, levels(times_ns), strict=False))
    return sorted(versions, key=lambda entry: ranks[entry])
