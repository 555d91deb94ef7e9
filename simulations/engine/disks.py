"""Simulated disks: what is on them, what of it would survive a crash, and how full they are.

A `StoreDisk` is a root folder (one for each NFS group), a `LocalDisk` is a node's own folder: WAL and manifest.
Contents are symbolic, a digest stands for its bytes. What was not synced may be lost when the power goes; which part of
it, the seed decides. Bytes of one digest are counted once, since copies within a store are reflinks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from random import Random

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.effects import Entry, Inline, Referenced, Source
from protocol.names import OWN_FOLDER, is_held
from protocol.values import NO_DIGEST, ChunkRange, Digest, NodeId, Place, Record, RecordKey, StoreId
from simulations.fakes.manifest import MemoryCatalog, Tables

EPOCH_MS = 1_760_000_000_000  # virtual time begins in October 2025: stamps look like real ones
DEVICE = 1  # every simulated root is one file system


def folder_digest(files: Iterable[Digest]) -> Digest:
    """What stands for a whole folder, as one artifact."""
    return blake2b(b"".join(files), digest_size=32).digest()


def is_users(source: Source) -> bool:
    """Whether what was accepted is its user's own file, which has no other name: it goes when that is removed."""
    return isinstance(source, Referenced) and not is_held(source.place.path)


@dataclass(slots=True, eq=False)
class SimFile:
    """A file below a root. `before` is what a rename that is not synced yet would fall back to."""

    digest: Digest
    size: int
    inode: int
    mtime_ns: int
    synced_by: NodeId = ""  # who has renamed it and not synced the folder yet; empty: it is durable
    before: SimFile | None = None
    users: bool = False  # a user wrote it; else we published it
    open: list[bytes] | None = None  # its chunks so far, while a program that takes its time is writing it


@dataclass(slots=True, eq=False)
class Staged:
    """A partial: the chunks written, and those of them that are marked in the durable chunk map, as bits."""

    record: Record
    written: int = 0
    marked: int = 0
    reserved: bool = False
    listed: bool = False  # since it was reserved, its chunk list has come
    made: dict[int, bytes] = field(default_factory=dict)  # what stands in chunks that were guessed, or made of others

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
        """These count as written, and are not marked yet."""
        for index, chunk in made.items():
            self.made[index] = chunk
            self.written |= 1 << index

    def missing(self, but: ChunkRange | None = None) -> tuple[ChunkRange, ...]:
        """Runs of chunks that are not written."""
        runs = []
        left = self.all & ~self.written & ~((1 << but.count) - 1 << but.first if but else 0)
        while left:
            first = (left & -left).bit_length() - 1
            count = (~(left >> first) & (left >> first) + 1).bit_length() - 1
            runs.append(ChunkRange(first, count))
            left &= ~(((1 << count) - 1) << first)
        return tuple(runs)


@dataclass(slots=True, eq=False)
class Guess:
    """A draft with chunks of a file that another node is still writing."""

    name: str
    heard_seconds: float
    chunks: dict[int, bytes] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class StoreDisk:
    """One root: files by path, staging by node, and the room there is."""

    store: StoreId
    shared: bool
    capacity_bytes: int
    other_bytes: int = 0
    files: dict[str, SimFile] = field(default_factory=dict)
    staging: dict[NodeId, dict[Digest, Staged]] = field(default_factory=dict)
    held_since: dict[Digest, int] = field(default_factory=dict)  # every digest ever verified and synced here
    by_user: dict[Digest, int] = field(default_factory=dict)  # what users have changed or removed, and when they did
    marks: dict[NodeId, bytes] = field(default_factory=dict)  # by whoever uses this root
    by_root_peer: dict[Digest, NodeId] = field(
        default_factory=dict
    )  # in a shared store: who removed or renamed it last
    guesses: dict[tuple[NodeId, int], Guess] = field(default_factory=dict)  # by origin and number
    last_saves: dict[str, SimFile] = field(default_factory=dict)  # replaced at these paths, and kept open
    rotten: dict[Digest, dict[int, bytes]] = field(default_factory=dict)  # what is read in place of some chunks
    ephemeral: bool = False
    gone: bool = False  # the machine and its disk will not come back
    _inode: int = 0
    _paths: dict[Digest, dict[str, None]] = field(default_factory=dict)  # where each digest lies
    _file_bytes: int = 0  # of all digests, each counted once

    # --- files ---

    def write(
        self, path: str, digest: Digest, size: int, now_ms: int, synced_by: NodeId = "", mtime_ns: int | None = None
    ) -> SimFile:
        """Put a file at a path, modified now or at another time. With `synced_by` the rename is not durable until
        `sync`."""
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
        """A second name of ours for the same file."""
        self._put(another, replace(self.files[path], synced_by="", before=None, users=False))

    def remove(self, path: str) -> None:
        file = self.files.pop(path, None)
        if file is not None:
            self._unlist(path, file)

    def _put(self, path: str, file: SimFile) -> None:
        """Every file comes and goes by here, so that its bytes are found and counted without looking at all files."""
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

    def stands(self, place: Place) -> bool:
        """Whether the file at this place has its bytes, whatever else is new about it."""
        file = self.files.get(place.path)
        if file is not None and place.digest == NO_DIGEST:  # a user's file that is left alone: only its stat is known
            return (file.mtime_ns, file.size) == (place.mtime_ns, place.size)
        return file is not None and (file.digest, file.size) == (place.digest, place.size)

    def is_same(self, place: Place) -> bool:
        """Whether it is the very file, as nobody has written to it since."""
        file = self.files.get(place.path)
        return file is not None and (file.inode, file.mtime_ns) == (place.inode, place.mtime_ns) and self.stands(place)

    def renumber(self) -> None:
        """The disk was copied, or its backup restored: the same files, with other inodes."""
        for file in self.files.values():
            self._inode += 1
            file.inode = self._inode

    def holds(self, digest: Digest) -> bool:
        paths = self._paths.get(digest)
        return paths is not None and not self.gone and any(not self.files[path].synced_by for path in paths)

    def holds_for(self, node: NodeId, digest: Digest) -> bool:
        """Whether one node of this store may count on these bytes: not if all that is there is a mate's private copy,
        which goes by the names that the mate has heard of."""
        private = f"{OWN_FOLDER}/" if self.shared else "/"
        ours = (not path.startswith(private) or path.endswith(f".{node}") for path in self.paths_of(digest))
        return self.holds(digest) and any(ours)

    def paths_of(self, digest: Digest) -> list[str]:
        """Where these bytes lie, synced or not."""
        return list(self._paths.get(digest, ()))

    def held(self) -> list[Digest]:
        return [digest for digest in self._paths if self.holds(digest)]

    def digests(self) -> int:
        """How many different artifacts lie here."""
        return len(self._paths)

    # --- room ---

    def below(self, folder: str) -> dict[str, SimFile]:
        """The files in a folder, whose path ends in "/"."""
        return {path: file for path, file in self.files.items() if path.startswith(folder) and path != folder}

    def used_bytes(self) -> int:
        staged = sum(s.space_bytes for partials in self.staging.values() for s in partials.values())
        return self.other_bytes + self._file_bytes + staged + self.spare_bytes()

    def spare_bytes(self) -> int:
        """Of guesses and last saves."""
        if not (self.guesses or self.last_saves):
            return 0
        saved = sum(file.size for file in self.last_saves.values() if file.digest not in self._paths)
        return saved + CHUNK_BYTES * sum(len(guess.chunks) for guess in self.guesses.values())

    def free_bytes(self) -> int:
        return self.capacity_bytes - self.used_bytes()

    # --- an image of the machine ---

    def image(self) -> dict[str, SimFile]:
        """The files as they are now, for a machine that is set back to this moment."""
        return {path: replace(file, synced_by="", before=None, open=None) for path, file in self.files.items()}

    def set_back(self, image: dict[str, SimFile]) -> None:
        for path in list(self.files):
            self.remove(path)
        for path, file in image.items():
            self._put(path, replace(file))
        self.staging.clear()

    # --- a crash ---

    def crash(self, node: NodeId, power: bool, random: Random, now_ms: int) -> None:
        """What this node had not synced: kept by the page cache when only the process died, else as chance has it."""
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
    """A node's folder: the WAL, the manifest and the count of boots; all that outlives the process."""

    catalog: MemoryCatalog
    boots: int = 0
    wal: dict[RecordKey, Entry] = field(default_factory=dict)
    released: dict[RecordKey, None] = field(default_factory=dict)  # not written down yet
    known: bool = True  # the manifest knows what lay here before; False after it was rebuilt

    def image(self) -> tuple[Tables, int, dict[RecordKey, Entry]]:
        """Manifest, count of boots and WAL as they are now."""
        return self.catalog.snapshot(), self.boots, dict(self.wal)

    def set_back(self, image: tuple[Tables, int, dict[RecordKey, Entry]]) -> None:
        tables, self.boots, wal = image
        self.catalog.restore(tables)
        self.wal = dict(wal)
        self.released.clear()

    def forget_cluster(self) -> None:
        """What joining anew does to a manifest: its rows go, places, stamps and the WAL stay (see its rejoining.py)."""
        tables = self.catalog.tables
        self.catalog.restore(Tables(places=tables.places, paths=tables.paths, last_hlc=tables.last_hlc))
        self.known = False

    def pending(self) -> list[Entry]:
        return [entry for key, entry in self.wal.items() if key not in self.released]

    def protects(self, digest: Digest) -> bool:
        """Whether an entry is live for these bytes."""
        return any(entry.record.digest == digest for entry in self.pending())

    def inline(self, digest: Digest) -> bool:
        """Whether the bytes of this digest stand in an entry that is not released."""
        return any(
            entry.record.digest == digest and isinstance(entry.source, Inline) and key not in self.released
            for key, entry in self.wal.items()
        )

    def write_releases(self) -> None:
        for key in self.released:
            self.wal.pop(key, None)
        self.released.clear()

    def crash(self, unsynced: list[Entry], power: bool, random: Random) -> int:
        """A prefix of the group that was being written survives; a release may be forgotten. Returns entries lost."""
        survivors = random.randint(0, len(unsynced)) if power else len(unsynced)
        for entry in unsynced[:survivors]:
            self.wal[entry.record.key] = entry
        for key in list(self.released):
            if random.random() < 0.5:
                self.wal.pop(key, None)
        self.released.clear()
        return len(unsynced) - survivors
