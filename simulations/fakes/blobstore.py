"""A simulated blob store, with the storage guarantees that the core relies on.

Chunks are verified on arrival and recorded after a sync, and only complete artifacts are renamed into place. A file
that does not match the manifest belongs to a user and is never overwritten. Space is reserved up to the cap before the
first byte. Speculative uploads and cached delta bases are dropped before any space decision that they could affect.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from protocol.chunks import CHUNK_BYTES
from protocol.clock import modified_ns
from protocol.effects import Entry, PrivateCopy, Publication, Referenced
from protocol.fleet import Routing
from protocol.messages import with_room
from protocol.names import PEERS_FOLDER
from protocol.replication.speculative import Waste
from protocol.replication.user_files import counts_as_replica
from protocol.values import ChunkRange, Digest, NodeId, OfferItem, Place, Record
from simulations.engine.disks import LocalDisk, SimFile, Staged, StoreDisk

MARK_CHUNKS = 8  # chunks between syncs of a partial, which is the most that a crash loses
STAGED_MAX = 2_000  # partials per node: more than 64 transfers of any size leave behind
HYSTERESIS_PERCENT = 2.0  # as in the agent

Reserved = tuple[tuple[tuple[ChunkRange, ...], ...], tuple[str, ...]]


@dataclass(slots=True)
class Renamed:
    record: Record
    path: str
    private: bool


@dataclass(slots=True)
class Publishing:
    """A batch of received files that are renamed into place but not synced yet."""

    renamed: list[Renamed]
    failed: list[tuple[Record, str]]
    moved: list[tuple[str, Place]]
    local: list[tuple[str, Record]]  # users' files that block a publication and are ingested first


class SimBlobStore:
    def __init__(self, node: NodeId, store: StoreDisk, disk: LocalDisk, routing: Routing, random: Random) -> None:
        self.node = node
        self.store = store
        self.disk = disk
        self.routing = routing
        self.random = random
        self.trouble = 0.0  # the chance that a reservation or rename fails with ENOSPC or EIO
        self.on_trouble: Callable[[str], None] = lambda point: None
        self.on_replace: Callable[[str, SimFile, Record], None] = lambda path, there, record: None
        self.recorded: Callable[[str, int], bool] = lambda path, inode: False  # by a shared-root peer
        self.may_set_aside: Callable[[str], bool] = lambda path: False  # any file in a `replicas` directory
        self.on_full: Callable[[], None] = lambda: None
        self.seconds: Callable[[], float] = lambda: 0.0
        self.accepting = True
        self.emergency = False
        self.waste: dict[NodeId, Waste] = {}  # unused speculative bytes, by origin
        self._reserved: dict[tuple[NodeId, int], list[Digest]] = {}
        self._remembered: dict[str, Place] = {}  # locations from this run, perhaps not committed yet

    @property
    def staged(self) -> dict[Digest, Staged]:
        return self.store.staging.setdefault(self.node, {})

    # --- space ---

    def cap_bytes(self, is_only_copy: bool = False) -> int:
        percent = self.routing.only_copy_cap_percent if is_only_copy else self.routing.disk_cap_percent
        return int(self.store.capacity_bytes * percent / 100)

    def local_space(self) -> bool:
        return self.store.free_bytes() > self.routing.own_min_free_bytes

    def update_accepting(self) -> bool:
        """Update and return whether replicas are accepted, with hysteresis."""
        self._drop_optional_data(0)
        slack = 0 if self.accepting else int(self.store.capacity_bytes * HYSTERESIS_PERCENT / 100)
        self.accepting = self.store.used_bytes() + slack < self.cap_bytes() and self._room_bytes() > 0
        return self.accepting

    def excess_bytes(self) -> int:
        """Return how many bytes must be evicted because the disk is critically full, or 0 if it is not."""
        percent = max(self.routing.emergency_disk_percent, self.routing.disk_cap_percent + HYSTERESIS_PERCENT)
        used, capacity = self.store.used_bytes(), self.store.capacity_bytes
        stop = self.routing.min_free_bytes
        begins = used * 100 > capacity * percent or capacity - used < stop
        over = used - int(capacity * (percent - HYSTERESIS_PERCENT) / 100)
        excess = max(0, over, stop + stop // 8 - (capacity - used))
        self.emergency = bool(excess) and (begins or self.emergency)
        return excess if self.emergency else 0

    def is_ample(self, coming_bytes: int) -> bool:
        """Whether the disk would stay well within its usage cap and free-space minimum after adding these bytes."""
        used, capacity = self.store.used_bytes() + coming_bytes, self.store.capacity_bytes
        below_cap = used * 100 < capacity * (self.routing.disk_cap_percent - HYSTERESIS_PERCENT)
        return below_cap and capacity - used >= self.routing.min_free_bytes * 9 // 8

    def _drop_optional_data(self, coming_bytes: int) -> None:
        if self.store.spare_bytes() and not self.is_ample(coming_bytes):
            self.on_trouble("spare_room_given_up")
            self.store.last_saves.clear()
            for key in list(self.store.uploads):
                self.drop_upload(key)

    def drop_upload(self, key: tuple[NodeId, int]) -> None:
        size_bytes = len(self.store.uploads.pop(key).chunks) * CHUNK_BYTES
        self.waste.setdefault(key[0], Waste()).add(size_bytes, self.seconds())

    def _has_trouble(self, point: str) -> bool:
        bites = self.store.gone or self.random.random() < self.trouble
        if bites:
            self.on_trouble(point)
        return bites

    # --- staging ---

    def reserve(
        self, peer: NodeId, transfer: int, parcels: tuple[OfferItem, ...], only_copies: frozenset[Digest] = frozenset()
    ) -> Reserved:
        missing: list[tuple[ChunkRange, ...]] = []
        refused: list[str] = []
        for item in parcels:
            why = self._admit(item.record, item.record.digest in only_copies)
            refused.append(why)
            missing.append(() if why else self._missing(item.record))
            if not why:
                self._reserved.setdefault((peer, transfer), []).append(item.record.digest)
        return tuple(missing), tuple(refused)

    def _admit(self, record: Record, is_only_copy: bool) -> str:
        staged = self.staged.get(record.digest)
        more = record.size - (staged.space_bytes if staged else 0)
        if self._has_trouble("reserve_refused"):
            return "there is no room: the disk failed"
        self._drop_optional_data(more)
        if more > self._room_bytes(is_only_copy):
            self.on_trouble("disk_full")
            self.on_full()
            usage = f"{self.store.used_bytes()} bytes used and its cap is {self.cap_bytes(is_only_copy)}"
            return with_room(f"the disk of {self.node} has {usage}", self._room_bytes(is_only_copy))
        if len(self.staged) >= STAGED_MAX:
            return f"{self.node} has {STAGED_MAX} partial artifacts already"
        staged = self.staged.setdefault(record.digest, Staged(record))
        staged.reserved, staged.listed = True, False
        return ""

    def is_receiving(self) -> bool:
        return bool(self._reserved)

    def has_space(self, size_bytes: int) -> bool:
        """Whether a replica of this size fits below the cap and leaves `min_free_bytes`, as the agent requires."""
        return size_bytes <= self._room_bytes()

    def _room_bytes(self, is_only_copy: bool = False) -> int:
        min_free_bytes = self.routing.own_min_free_bytes if is_only_copy else self.routing.min_free_bytes
        limit_bytes = min(self.cap_bytes(is_only_copy), self.store.capacity_bytes - min_free_bytes)
        return limit_bytes - self.store.used_bytes()

    def _missing(self, record: Record) -> tuple[ChunkRange, ...]:
        staged = self.staged[record.digest]
        return (staged.missing() or (ChunkRange(0, 0),)) if staged.written else ()

    def unreserve(self, peer: NodeId, transfer: int) -> None:
        """Release a reservation. Verified chunks stay for the next attempt."""
        for digest in self._reserved.pop((peer, transfer), []):
            staged = self.staged.get(digest)
            if staged is None or any(digest in others for others in self._reserved.values()):
                continue
            staged.reserved = False
            if not staged.written:
                del self.staged[digest]

    def discard(self, digests: tuple[Digest, ...]) -> None:
        for digest in digests:
            self.staged.pop(digest, None)

    def forget_reservations(self) -> None:
        self._reserved.clear()
        self._remembered.clear()
        self.waste.clear()

    def place_at(self, path: str) -> Place | None:
        """Return the recorded metadata of the file at a path, committed or not, if the file still matches it."""
        for place in (self._remembered.get(path), self.disk.catalog.place(path)):
            if place is None or not self.store.is_intact(place):
                continue
            file = self.store.files[path]
            if file.mtime_ns == place.mtime_ns or not file.users:  # otherwise a program has written equal bytes
                return place
        return None

    def write(self, record: Record, run: ChunkRange) -> bool:
        """Write a range of verified chunks. Return False if the artifact has no reservation."""
        staged = self.staged.get(record.digest)
        if staged is None or not staged.reserved:
            return False
        staged.written |= ((1 << run.count) - 1 << run.first) & staged.all
        unmarked = (staged.written & ~staged.marked).bit_count()
        if staged.chunks > 1 and (unmarked >= MARK_CHUNKS or staged.complete):
            staged.marked = staged.written
        return True

    # --- reading ---

    def has_file(self, digest: Digest, withdrawn: Callable[[Place], None]) -> bool:
        """Whether an intact file has the content. Calls `withdrawn` for recorded files that changed or are missing."""
        for place in self.disk.catalog.places(digest):
            if self.store.is_intact(place):
                return True
            if self._remembered.get(place.path, place).digest == digest:
                withdrawn(place)
        recent = [place for place in self._remembered.values() if place.digest == digest]
        return any(self.store.is_intact(place) for place in recent)

    def has_run(self, digest: Digest, run: ChunkRange) -> bool:
        """Whether these chunks of an artifact that is still being downloaded have arrived."""
        staged = self.staged.get(digest)
        wanted = (1 << run.count) - 1 << run.first
        return staged is not None and staged.reserved and staged.written & wanted == wanted

    # --- publication ---

    def rename(self, items: tuple[Publication, ...], now_ms: int) -> Publishing:
        """Rename received artifacts into place. The files are visible at once, but not durable until `sync`."""
        work = Publishing([], [], [], [])
        for item in items:
            if self._has_trouble("publish_failed"):
                work.failed.append((item.record, "it could not be renamed: no space left on device"))
            else:
                self._rename_one(item, work, now_ms)
        return work

    def _rename_one(self, item: Publication, work: Publishing, now_ms: int) -> None:
        """Put a replica at its path or an alternative one, or in spore's own directory if users' files occupy both."""
        record = item.record
        for path in [path for path in (item.path, item.beside) if path]:
            there = self.store.files.get(path)
            if there is None or self._may_replace(path, there, item):
                self._put_at(record, path, False, there, work, now_ms)
                return
            self.on_trouble("users_file_in_the_way")
        path = self.version_path(record.digest)
        self._put_at(record, path, True, self.store.files.get(path), work, now_ms)

    def _may_replace(self, path: str, there: SimFile, item: Publication) -> bool:
        """Whether a replica may overwrite this file: spore wrote it, or it has the content expected there."""
        if self.may_set_aside(path) or (self.recorded(path, there.inode) and not there.users):
            return True
        versions = self.disk.catalog.versions(item.record.name)
        if path.startswith(f"{PEERS_FOLDER}/") and counts_as_replica(self.store.place(path, False), versions):
            return True
        recent, known = self._remembered.get(path), self.place_at(path)
        made = recent is not None and self.store.is_intact(recent)
        return made or (known is not None and known.digest in (item.record.digest, item.over))

    def _put_at(
        self, record: Record, path: str, private: bool, there: SimFile | None, work: Publishing, now_ms: int
    ) -> None:
        if there is not None and there.digest == record.digest:
            work.renamed.append(Renamed(record, path, private))
        elif not self._has_bytes(record.digest):
            work.failed.append((record, "its bytes are not here"))
        else:
            self._replace(record, path, private, there, work, now_ms)

    def _replace(
        self, record: Record, path: str, private: bool, there: SimFile | None, work: Publishing, now_ms: int
    ) -> None:
        """Save the existing file durably in spore's own directory, then rename the new version into place."""
        if there is not None and there.digest != record.digest:
            self.on_replace(path, there, record)
            aside = self.version_path(there.digest)
            self.store.by_root_peer[there.digest] = self.node
            if aside not in self.store.files:
                self.store.write(aside, there.digest, there.size, now_ms)
            self._remembered[aside] = self.store.place(aside, True)
            work.moved.append((path, self._remembered[aside]))
        self.store.write(path, record.digest, record.size, now_ms, self.node, modified_ns(record))
        self._remembered[path] = self.store.place(path, private)
        self.staged.pop(record.digest, None)
        work.renamed.append(Renamed(record, path, private))

    def _has_bytes(self, digest: Digest) -> bool:
        staged = self.staged.get(digest)
        if staged is not None and staged.complete:
            return True
        return self.has_file(digest, lambda place: None) or self.disk.inline(digest)

    def sync(self, work: Publishing, now_ms: int) -> tuple[list[tuple[Record, Place]], list[tuple[Record, str]]]:
        """Make the renames durable. An item fails if a user changed its file meanwhile."""
        done, failed = [], list(work.failed)
        for item in work.renamed:
            there = self.store.files.get(item.path)
            if there is not None and there.digest == item.record.digest:
                self.store.sync(item.path, there, now_ms)  # also an existing file, whose writer may not have synced it
            if there is None or there.digest != item.record.digest:
                failed.append((item.record, "the file was changed while it was published"))
            else:
                done.append((item.record, self.store.place(item.path, item.private)))
        return done, failed

    def version_path(self, digest: Digest) -> str:
        """Return the path of spore's internal copy of some content. On NFS the path includes the node's name."""
        suffix = f".{self.node}" if self.store.shared else ""
        return f".spore/versions/{digest.hex()}{suffix}"

    def unrecorded(self) -> tuple[Place, ...]:
        """Return internal copies missing from the manifest, for content whose listed files are all lost or changed."""
        found = []
        for path, file in self.store.files.items():
            if path == self.version_path(file.digest) and self.disk.catalog.place(path) is None:
                recorded = self.disk.catalog.places(file.digest)
                if recorded and not any(map(self.store.is_intact, recorded)):
                    found.append(self.store.place(path, True))
        return tuple(found)

    def followed(self, entries: list[Entry]) -> list[Entry]:
        """Return the WAL entries, redirecting those whose file was replaced to the saved copy of the old content."""
        return [self._follow(entry) for entry in entries]

    def _follow(self, entry: Entry) -> Entry:
        if isinstance(entry.source, Referenced) and not self.store.is_intact(entry.source.place):
            aside = self.aside(entry.record.digest)
            if aside is not None:
                return Entry(entry.record, PrivateCopy(aside))
        return entry

    def aside(self, digest: Digest) -> Place | None:
        """Return spore's internal copy of a replaced version, hard-linking another NFS client's copy if necessary."""
        path = self.version_path(digest)
        moved = [p for p in self.store.paths_of(digest) if p.startswith(".spore/versions/")]
        if moved and path not in moved:
            self.store.link(moved[0], path)
        return self.store.place(path, True) if moved else None

    def keep(self, digest: Digest, size: int, now_ms: int) -> Place:
        path = self.version_path(digest)
        if path not in self.store.files:
            self.store.write(path, digest, size, now_ms)
        return self.store.place(path, True)

    def unlink(self, places: tuple[Place, ...]) -> None:
        for place in places:
            if self.store.is_same(place):
                self.store.by_root_peer[place.digest] = self.node
                self.store.remove(place.path)
