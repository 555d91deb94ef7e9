"""Runs the real collector on a simulated root, for retired snapshots.

The trash shrinks to the free space at each disk check, and is not a part of the disk's usage. The storage tests check
that it is evicted before a replica would be refused.
"""

from collections.abc import Callable, Sequence

from protocol.effects import Unlink
from protocol.names import is_composite
from protocol.retention.collector.admission import dropped_numbers
from protocol.retention.collector.collector import Collector
from protocol.retention.collector.entries import MS_NS, TrashEntry, TrashReason, group_of
from protocol.retention.collector.snapshots import Retired, TrashedSnapshot
from protocol.values import Batch, NodeId
from simulations.engine.disks import LocalDisk, StoreDisk


class SimTrash:
    """One process's view of `StoreDisk.trash`."""

    def __init__(self, node: NodeId, store: StoreDisk, disk: LocalDisk, clock_ms: Callable[[], int]) -> None:
        self.store = store
        self.disk = disk
        self.clock_ms = clock_ms
        self.collector = Collector(node, disk.catalog)
        self._reload()

    def _reload(self) -> None:
        contents = self.collector.contents
        for gone in [entry for queue in contents.queues.values() for entry in queue if entry not in self.store.trash]:
            contents.discard(gone)
        for entry, retired in self.store.trash.items():
            if entry not in contents:
                contents.add(entry, TrashedSnapshot(retired) if retired else None)

    def committing(self, batches: Sequence[Batch]) -> None:
        admission = self.collector.admission
        for epoch, numbers in dropped_numbers(batches).items():
            for each in admission.retiring(self.disk.catalog, epoch, numbers):
                if (retired := admission.to_record(each)) is not None:
                    self._record(retired)

    def _record(self, retired: Retired) -> None:
        index = retired.index
        entry = TrashEntry(self.clock_ms() * MS_NS, TrashReason.SNAPSHOT, True, 0, group_of(index), index.digest)
        self.store.trash[entry] = retired
        self.collector.contents.add(entry, TrashedSnapshot(retired))

    def unlinking(self, effect: Unlink) -> None:
        collector = self.collector
        kept = {part.digest for part in effect.trash if is_composite(part.name) and collector.admission.keeps(part)}
        for place in effect.places:
            if (place.digest in kept or place.digest in collector.contents.named) and self.store.is_same(place):
                entry = TrashEntry(self.clock_ms() * MS_NS, TrashReason.PART, True, place.size + 1, "", place.digest)
                self.store.trash[entry] = None
                collector.add(entry)
        self._delete_removed()

    def collect(self, monotonic_ms: int, percent: float) -> None:
        if not self.store.trash:
            return
        if self.store.shared:
            self._reload()
        limit_bytes = min(int(self.store.capacity_bytes * percent / 100), self.store.free_bytes())
        self.collector.collect(self.clock_ms(), monotonic_ms, limit_bytes)
        self._delete_removed()

    def _delete_removed(self) -> None:
        for entry in self.collector.take_removed():
            self.store.trash.pop(entry, None)
