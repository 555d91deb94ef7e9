"""The index of one trash: its entries, and the content that its snapshots name."""

from collections import Counter

from protocol.multimap import Multimap
from protocol.retention.collector.entries import RECORD_BYTES, VERSION_REASONS, TrashEntry, TrashReason
from protocol.retention.collector.snapshots import TrashedSnapshot
from protocol.values import Digest


class TrashContents:
    def __init__(self) -> None:
        # The entries, oldest first. Each maps to the name that users see, or to "" until `note_name` is called.
        self.queues: dict[TrashReason, dict[TrashEntry, str]] = {reason: {} for reason in TrashReason}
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
        self.queues[entry.reason][entry] = ""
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
        self._count(entry, -1)
        snapshot = self.snapshots.pop(entry, None)
        if snapshot is not None:
            self.by_unit.discard(snapshot.unit, entry)
            self.by_state.discard(snapshot.state, entry)
            self._count_names(snapshot, -1)

    def note_name(self, entry: TrashEntry, name: str) -> None:
        if entry in self:
            self.queues[entry.reason][entry] = name

    def versions(self, prefix: str) -> list[TrashEntry]:
        """Return the versions whose names begin with a prefix, and those whose names are not known yet."""
        queues = (self.queues[reason] for reason in VERSION_REASONS)
        return [entry for queue in queues for entry, name in queue.items() if name.startswith(prefix) or not name]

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
