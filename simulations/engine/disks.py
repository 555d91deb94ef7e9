"""Simulated disks: their files, their free space, and what survives a crash.

A `StoreDisk` is a root, shared by an NFS group. A `LocalDisk` is a node's data directory, with its WAL and manifest. A
digest represents the content. The seed decides which unsynced writes a power loss destroys. Each digest uses space
once, as if copies within a store were reflinks.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from random import Random

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.effects import Entry, Inline, Referenced, Source
from protocol.names import OWN_FOLDER, is_held
from protocol.retention.collector.entries import TrashEntry
from protocol.retention.collector.snapshots import Retired
from protocol.values import NO_DIGEST, ChunkRange, Digest, NodeId, Place, Record, RecordKey, StoreId
from simulations.engine.manifest import MemoryCatalog, Tables

EPOCH_MS = 1_760_000_000_000  # virtual time begins in October 2025, so that stamps look realistic
DEVICE = 1  # every simulated root is one file system


def folder_digest(files: Iterable[Digest]) -> Digest:
    return blake2b(b"".join(files), digest_size=32).digest()


def is_users(source: Source) -> bool:
    """Whether the source is a user's file without a hard link, so that deleting the file loses the version."""
    return isinstance(source, Referenced) and not is_held(source.place.path)


@dataclass(slots=True, eq=False)
class SimFile:
    """A file below a root. `before` is the file that reappears if an unsynced rename is lost."""

    digest: Digest
    size: int
    inode: int
    mtime_ns: int
    synced_by: NodeId = ""  # the node that still has to sync the rename; empty if it is durable
    before: SimFile | None = None
    users: bool = False  # written by a user, not published by spore
    open: list[bytes] | None = None  # its chunks so far, while a program is still writing it
    has_lost_link: bool = False  # it is a replica at a watched path, and a crash has left no proof of that


@dataclass(slots=True, eq=False)
class Staged:
    """A partly received artifact, with bitmaps of the chunks that are written and of those that are synced."""

    record: Record
    written: int = 0
    marked: int = 0
    reserved: bool = False
    listed: bool = False  # the chunk list has arrived since the reservation
    made: dict[int, bytes] = field(default_factory=dict)  # chunks from a speculative upload or a delta

    @property
    def chunks(self) -> int:
        return max(1, chunk_count(self.record.size))

    @property
    def complete(self) -> bool:
        return self.written == self.all

    @property
    def space_bytes(self) -> int:
        return self.record.size if self.reserved else self.record.size * self.written.bit_count() // self.chunks

    @property
    def all(self) -> int:
        return (1 << self.chunks) - 1

    def take(self, made: dict[int, bytes]) -> None:
        """Add chunks as written but not yet synced."""
        for index, chunk in made.items():
            self.made[index] = chunk
            self.written |= 1 << index

    def missing(self, but: ChunkRange | None = None) -> tuple[ChunkRange, ...]:
        runs = []
        left = self.all & ~self.written & ~((1 << but.count) - 1 << but.first if but else 0)
        while left:
            first = (left & -left).bit_length() - 1
            count = (~(left >> first) & (left >> first) + 1).bit_length() - 1
            runs.append(ChunkRange(first, count))
            left &= ~(((1 << count) - 1) << first)
        return tuple(runs)


@dataclass(slots=True, eq=False)
class SpeculativeUpload:
    """A speculative upload: chunks of a file that another node is still writing."""

    name: str
    heard_seconds: float
    chunks: dict[int, bytes] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class StoreDisk:
    """A simulated storage directory (root), with its files, each node's partial downloads, and its capacity."""

    store: StoreId
    shared: bool
    capacity_bytes: int
    other_bytes: int = 0
    files: dict[str, SimFile] = field(default_factory=dict)
    staging: dict[NodeId, dict[Digest, Staged]] = field(default_factory=dict)
    held_since: dict[Digest, int] = field(default_factory=dict)  # every digest ever verified and synced here
    writes: dict[Digest, int] = field(default_factory=dict)  # how many files each digest has ever had here
    by_user: dict[Digest, int] = field(default_factory=dict)  # when a user modified or deleted each digest
    removed_ms: dict[tuple[str, Digest], int] = field(default_factory=dict)  # the same, by path and content
    marks: dict[NodeId, bytes] = field(default_factory=dict)  # the marker file of each node
    by_root_peer: dict[Digest, NodeId] = field(default_factory=dict)  # who last removed or renamed each digest
    uploads: dict[tuple[NodeId, int], SpeculativeUpload] = field(default_factory=dict)  # by origin and number
    last_saves: dict[str, SimFile] = field(default_factory=dict)  # replaced files that are kept open as delta bases
    rotten: dict[Digest, dict[int, bytes]] = field(default_factory=dict)  # corrupt chunks, as they are read
    trash: dict[TrashEntry, Retired | None] = field(default_factory=dict)
    ephemeral: bool = False
    gone: bool = False  # destroyed for good
    _inode: int = 0
    _paths: dict[Digest, dict[str, None]] = field(default_factory=dict)  # the paths of each digest
    _file_bytes: int = 0  # counts each digest once

    # --- files ---

    def write(
        self, path: str, digest: Digest, size: int, now_ms: int, synced_by: NodeId = "", mtime_ns: int | None = None
    ) -> SimFile:
        """Write a file, by default with the current mtime. If `synced_by` is set, it is not durable until `sync`."""
        self._inode += 1
        modified_ns = (EPOCH_MS + now_ms) * 1_000_000 if mtime_ns is None else mtime_ns
        file = SimFile(digest, size, self._inode, modified_ns, synced_by)
        file.before = self.files.get(path) if synced_by else None
        self._put(path, file)
        if not synced_by:
            self.held_since.setdefault(digest, now_ms)
        return file

    def growing(self, path: str) -> list[bytes] | None:
        """The chunks of a file that is open for writing."""
        return self.files[path].open if path in self.files else None

    def link(self, path: str, another: str) -> None:
        """Create a hard link that spore owns."""
        self._put(another, replace(self.files[path], synced_by="", before=None, users=False))

    def remove(self, path: str) -> None:
        file = self.files.pop(path, None)
        if file is not None:
            self._unlist(path, file)

    def _put(self, path: str, file: SimFile) -> None:
        """Add or replace a file, and update the digest index and the byte count."""
        self.writes[file.digest] = self.writes.get(file.digest, 0) + 1
        before = self.files.get(path)
        if before is not None:
            self._unlist(path, before)
        self.files[path] = file
        if file.digest not in self._paths:
            self._file_bytes += file.size
        self._paths.setdefault(file.digest, {})[path] = None

    def _unlist(self, path: str, file: SimFile) -> None:
        del self._paths[file.digest][path]
        if not self._paths[file.digest]:
            del self._paths[file.digest]
            self._file_bytes -= file.size

    def sync(self, path: str, file: SimFile, now_ms: int) -> None:
        file.synced_by, file.before = "", None
        if self.files.get(path) is file:
            self.held_since.setdefault(file.digest, now_ms)

    def place(self, path: str, private: bool) -> Place:
        file = self.files[path]
        return Place(path, file.digest, DEVICE, file.inode, file.size, file.mtime_ns, private)

    def is_intact(self, place: Place) -> bool:
        """Whether a file still has the content that the manifest recorded, even if its inode or mtime changed."""
        file = self.files.get(place.path)
        if file is not None and place.digest == NO_DIGEST:  # an ignored file has only a stat
            return (file.mtime_ns, file.size) == (place.mtime_ns, place.size)
        return file is not None and (file.digest, file.size) == (place.digest, place.size)

    def is_same(self, place: Place) -> bool:
        """Whether the file at a recorded location still has the recorded content, inode and mtime."""
        file = self.files.get(place.path)
        return (
            file is not None and (file.inode, file.mtime_ns) == (place.inode, place.mtime_ns) and self.is_intact(place)
        )

    def renumber(self) -> None:
        """Give all files new inodes, as copying the disk or restoring a backup does."""
        for file in self.files.values():
            self._inode += 1
            file.inode = self._inode

    def holds(self, digest: Digest) -> bool:
        paths = self._paths.get(digest)
        return paths is not None and not self.gone and any(not self.files[path].synced_by for path in paths)

    def holds_for(self, node: NodeId, digest: Digest) -> bool:
        """Whether a node can rely on this content. Another NFS client's internal copy may be deleted at any time."""
        private = f"{OWN_FOLDER}/" if self.shared else "/"
        ours = (not path.startswith(private) or path.endswith(f".{node}") for path in self.paths_of(digest))
        return self.holds(digest) and any(ours)

    def paths_of(self, digest: Digest) -> list[str]:
        """Return the paths of a digest, synced or not."""
        return list(self._paths.get(digest, ()))

    def held(self) -> list[Digest]:
        return [digest for digest in self._paths if self.holds(digest)]

    def digests(self) -> int:
        return len(self._paths)

    # --- space ---

    def below(self, folder: str) -> dict[str, SimFile]:
        """Return the files below a directory, whose path ends in "/"."""
        return {path: file for path, file in self.files.items() if path.startswith(folder) and path != folder}

    def used_bytes(self) -> int:
        staged = sum(s.space_bytes for partials in self.staging.values() for s in partials.values())
        return self.other_bytes + self._file_bytes + staged + self.spare_bytes()

    def spare_bytes(self) -> int:
        """Return the space that speculative uploads and cached delta bases use."""
        if not (self.uploads or self.last_saves):
            return 0
        saved = sum(file.size for file in self.last_saves.values() if file.digest not in self._paths)
        return saved + CHUNK_BYTES * sum(len(upload.chunks) for upload in self.uploads.values())

    def free_bytes(self) -> int:
        return self.capacity_bytes - self.used_bytes()

    # --- machine images ---

    def image(self) -> dict[str, SimFile]:
        """Return a snapshot of the files, which `set_back` can restore."""
        return {path: replace(file, synced_by="", before=None, open=None) for path, file in self.files.items()}

    def set_back(self, image: dict[str, SimFile]) -> None:
        for path in list(self.files):
            self.remove(path)
        for path, file in image.items():
            self._put(path, replace(file))
        self.staging.clear()
        self.trash.clear()

    # --- crashes ---

    def crash(self, node: NodeId, power: bool, random: Random, now_ms: int) -> None:
        """Resolve a node's unsynced writes: a process crash keeps them, and a power loss keeps a random part."""
        for path in sorted(self.files):
            file = self.files[path]
            if file.synced_by != node:
                continue
            if power and random.random() < 0.5:
                self.remove(path)
                if file.before is not None:
                    self._put(path, file.before)
            else:
                self.sync(path, file, now_ms)
        self.last_saves.clear()
        for digest, staged in sorted(self.staging.get(node, {}).items()):
            staged.reserved = False
            if power:
                staged.written = staged.marked
                staged.made = {index: chunk for index, chunk in staged.made.items() if staged.marked >> index & 1}
            if not staged.written:
                del self.staging[node][digest]


@dataclass(slots=True, eq=False)
class LocalDisk:
    """A node's data directory: the WAL, the manifest and the boot count."""

    catalog: MemoryCatalog
    boots: int = 0
    wal: dict[RecordKey, Entry] = field(default_factory=dict)
    released: dict[RecordKey, None] = field(default_factory=dict)  # releases that are not written yet
    known: bool = True  # False after the manifest was rebuilt and has lost its history
    acknowledged: tuple[tuple[str, int], ...] = ()  # see `Boot`

    def image(self) -> tuple[Tables, int, dict[RecordKey, Entry]]:
        """Return a snapshot of the manifest, the boot count and the WAL."""
        return self.catalog.snapshot(), self.boots, dict(self.wal)

    def set_back(self, image: tuple[Tables, int, dict[RecordKey, Entry]]) -> None:
        tables, self.boots, wal = image
        self.catalog.restore(tables)
        self.wal = dict(wal)
        self.released.clear()

    def forget_cluster(self) -> None:
        """Clear the replicated metadata as a rejoin does, keeping file locations, the last timestamp and the WAL."""
        tables = self.catalog.tables
        self.catalog.restore(Tables(places=tables.places, paths=tables.paths, last_hlc=tables.last_hlc))
        self.known = False

    def pending(self) -> list[Entry]:
        return [entry for key, entry in self.wal.items() if key not in self.released]

    def protects(self, digest: Digest) -> bool:
        """Whether a live WAL entry has this digest."""
        return any(entry.record.digest == digest for entry in self.pending())

    def inline(self, digest: Digest) -> bool:
        """Whether a pending write-ahead log entry contains this content itself, not a reference to a file."""
        return any(
            entry.record.digest == digest and isinstance(entry.source, Inline) and key not in self.released
            for key, entry in self.wal.items()
        )

    def write_releases(self) -> None:
        for key in self.released:
            self.wal.pop(key, None)
        self.released.clear()

    def crash(self, unsynced: list[Entry], power: bool, random: Random) -> int:
        """Simulate a crash: a power loss drops a random tail of the unsynced WAL entries. Return how many were lost."""
        survivors = random.randint(0, len(unsynced)) if power else len(unsynced)
        for entry in unsynced[:survivors]:
            self.wal[entry.record.key] = entry
        for key in list(self.released):
            if random.random() < 0.5:
                self.wal.pop(key, None)
        self.released.clear()
        return len(unsynced) - survivors
