"""A real store that retires the snapshots of streams into its trash."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from protocol.clock import COUNTER_BITS
from protocol.composites import Numbers, Position, index_name, part_name, position_of
from protocol.retention.collector.admission import dropped_numbers
from protocol.retention.collector.entries import MS_NS
from protocol.retention.collector.margins import HOUR_MS
from protocol.values import Batch, Place, Record, Rows
from simulations.engine.manifest import MemoryCatalog
from storage.blobstore.blobs import whole
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskLimits, DiskSpace, DiskUsage
from storage.blobstore.safe_paths import place_of, signature_of
from storage.blobstore.store import open_store
from storage.blobstore.trash import Dropped
from storage.files import FileLayer
from tests.support.disks.blobstores import NO_HOOKS, NO_LOOKUPS, hashed, record_of, some_bytes

SAVE = 100_000
DISK = 60 * SAVE


class Unsynced(FileLayer):
    def fsync(self, fd: int) -> None:
        pass

    def fsync_dir(self, path: Path) -> None:
        pass


class Holder:
    """A real store that receives and drops the records of streams, in the order of the agent's steps."""

    def __init__(self, root: Path, node: str = "here", shared: bool = False) -> None:
        self.store = open_store(root, node, Unsynced(), shared)
        self.catalog = MemoryCatalog("cluster", node)
        self.now_ms = 500_000 * HOUR_MS
        self.stream = "watch/run"
        self.origin = "origin"
        self.jump_ms = self.epoch = self.number = self.other_bytes = 0
        self.restart()

    def restart(self) -> None:
        self.space = DiskSpace(DiskLimits(70, 0), self.usage)
        lookups = replace(NO_LOOKUPS, places_of=self.catalog.places, place_at=self.catalog.place, catalog=self.catalog)
        self.blobstore = BlobStore(self.store, self.space, lookups, NO_HOOKS, files=Unsynced())
        self.trash = self.blobstore.trash
        self.trash.clock_ns = lambda: (self.now_ms + self.jump_ms) * MS_NS
        self.trash.monotonic_ns = lambda: self.now_ms * MS_NS
        self.trash.reload()

    def trash_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.trash.folder.glob("*"))

    def usage(self) -> DiskUsage:
        used = self.other_bytes + self.trash_bytes()
        return DiskUsage(used, DISK - used)

    def _add(self, naming: Any, size: int, here: bool, **meta: Any) -> Record:
        self.number += 1
        content = some_bytes(size, self.number)
        name = naming(self.stream, Position(f"{self.epoch:016x}", self.number))
        record = record_of(content, name, (self.now_ms << COUNTER_BITS) + self.number, meta=tuple(sorted(meta.items())))
        record = replace(record, origin=self.origin)
        self.catalog.apply([Batch(Rows((record,)))])
        if here:
            relpath = self.store.private_path(record.digest)
            path = self.store.root / relpath
            path.write_bytes(content)
            self.catalog.apply([Batch(places=(place_of(relpath, record.digest, signature_of(path.stat())),))])
        return record

    def part(self, size: int = SAVE, here: bool = True) -> Record:
        return self._add(part_name, size, here)

    def snapshot(self, *parts: Record, here: bool = True, **meta: Any) -> list[Record]:
        needs = Numbers.of(position_of(part.name).number for part in parts)
        return [self._add(index_name, 50, here, needs=str(needs), **meta), *parts]

    def save(self, after_ms: int = 1_000, size: int = SAVE, here: bool = True) -> list[Record]:
        self.now_ms += after_ms
        part = self.part(size, here)
        return self.snapshot(part, watch=f"w{self.epoch}", checkpoint="last.pt", save=self.number, change=self.number)

    def commit_drop(self, records: list[Record]) -> list[Place]:
        places = [place for record in records for place in self.catalog.places(record.digest)]
        batch = Batch(forget_records=tuple(r.key for r in records), forget_places=tuple(p.path for p in places))
        for epoch, numbers in dropped_numbers([batch]).items():
            self.trash.record(self.trash.admission.retiring(self.catalog, epoch, numbers))
        self.catalog.apply([batch])
        return places

    def drop(self, records: list[Record]) -> list[Record]:
        assert self.blobstore.unlink(self.commit_drop(records), [Dropped.of(record, ()) for record in records]) == ()
        return records

    def reads(self, record: Record) -> bool:
        blob = self.blobstore.open_trashed(record.digest)
        if blob is None:
            return False
        content = whole(blob)
        blob.close()
        return hashed(content)[0] == record.digest

    def restorable(self) -> list[list[Record]]:
        return [list(each.records) for each in self.trash.retired() if all(map(self.reads, each.records))]
