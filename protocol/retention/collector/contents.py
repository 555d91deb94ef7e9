"""The index of one trash: its entries, and the content that its snapshots name."""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from protocol.multimap import Multimap
from protocol.retention.collector.entries import RECORD_BYTES, VERSION_REASONS, TrashEntry, TrashReason
from protocol.retention.collector.snapshots import TrashedSnapshot
from protocol.values import Digest

_time_of = attrgetter("at_ns")


class TrashContents:
    def __init__(self) -> None:
        self.queues: dict[TrashReason, dict[TrashEntry, None]] = {reason: {} for reason in TrashReason}  # oldest first
        self._versions: list[TrashEntry] = []  # sorted by time
        self.names: dict[str, str] = {}  # by group: the name that users see, once `note_name` was called
        self.sizes: dict[TrashReason, int] = dict.fromkeys(TrashReason, 0)
        self.replica_bytes = 0
        self.by_digest: Multimap[Digest, TrashEntry] = Multimap()
        self.by_group: Multimap[str, TrashEntry] = Multimap()
        self.redundant: dict[TrashEntry, None] = {}  # their content is being stored again
        self.snapshots: dict[TrashEntry, TrashedSnapshot] = {}
        self.by_unit: Multimap[str, TrashEntry] = Multimap()
        self.by_state: Multimap[str, TrashEntry] = Multimap()
        self.named: Counter[Digest] = Counter()  # by how many snapshots
        self.references = 0

    def __contains__(self, entry: TrashEntry) -> bool:
        return entry in self.queues[entry.reason]

    def total_bytes(self) -> int:
        return sum(self.sizes.values())

    def add(self, entry: TrashEntry, snapshot: TrashedSnapshot | None = None) -> None:
        """Add or replace an entry. A snapshot's entry has no `snapshot` if its records cannot be read."""
        self.discard(entry)
        self.queues[entry.reason][entry] = None
        if entry.reason in VERSION_REASONS:
            insort(self._versions, entry, key=_time_of)
        self.by_digest.add(entry.digest, entry)
        self.by_group.add(entry.group, entry)
        self._count(entry, 1)
        if snapshot is not None:
            self.snapshots[entry] = snapshot
            self.by_unit.add(snapshot.unit, entry)
            self.by_state.add(snapshot.state, entry)
            self._count_names(snapshot, 1)

    def discard(self, entry: TrashEntry) -> None:
        if entry not in self:
            return
        del self.queues[entry.reason][entry]
        self.redundant.pop(entry, None)
        self.by_digest.discard(entry.digest, entry)
        self.by_group.discard(entry.group, entry)
        if entry.group not in self.by_group:
            self.names.pop(entry.group, None)
        if entry.reason in VERSION_REASONS:
            del self._versions[self._versions.index(entry, self._position(entry.at_ns))]
        self._count(entry, -1)
        snapshot = self.snapshots.pop(entry, None)
        if snapshot is not None:
            self.by_unit.discard(snapshot.unit, entry)
            self.by_state.discard(snapshot.state, entry)
            self._count_names(snapshot, -1)

    def note_name(self, entry: TrashEntry, name: str) -> None:
        if entry in self:
            self.names[entry.group] = name

    def versions(self, prefix: str, after: str = "") -> Iterator[TrashEntry]:
        """Yield the versions whose names begin with a prefix or are not known yet, in the order of their ids.

        It starts after the id `after`, whose entry may be gone. Nothing may be added or discarded meanwhile.
        """
        first_ns = int(after.partition("-")[0] or "0", 16)  # an id begins with the time
        later = map(self._versions.__getitem__, range(self._position(first_ns), len(self._versions)))
        matching = (entry for entry in later if self.names.get(entry.group, prefix).startswith(prefix))
        for at_ns, of_one_time in groupby(matching, _time_of):
            entries = list(of_one_time)
            if len(entries) > 1 or at_ns == first_ns:  # formatting an id is slow, so only these are compared
                entries = sorted((entry for entry in entries if entry.id > after), key=attrgetter("id"))
            yield from entries

    def _position(self, at_ns: int) -> int:
        return bisect_left(self._versions, at_ns, key=_time_of)

    def parts_of(self, snapshot: TrashedSnapshot) -> list[TrashEntry]:
        entries = (entry for digest in snapshot.digests for entry in self.by_digest.get(digest))
        return [entry for entry in entries if entry.reason is TrashReason.PART]

    def _count(self, entry: TrashEntry, sign: int) -> None:
        change = sign * (entry.disk_bytes + RECORD_BYTES)
        self.sizes[entry.reason] += change
        self.replica_bytes += change * entry.replica

    def _count_names(self, snapshot: TrashedSnapshot, sign: int) -> None:
        self.references += sign * len(snapshot.digests)
        for digest in snapshot.digests:
            self.named[digest] += sign
            if not self.named[digest]:
                del self.named[digest]
