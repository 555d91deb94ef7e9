"""Finds large files that are still being written, and reads their chunks for speculative upload.

Only files that will become artifacts are considered. The chunks are unverified, because a writer may overwrite any
byte; ingestion hashes the whole file again. Some writers preallocate a file and fill it from the front (`numpy.memmap`,
and safetensors since its pull request 764), so the allocated blocks show their progress.
"""

import os
import stat
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from node.base.files.stability import has_log, is_database
from node.ingest.root.open_logs import LOG_ENDINGS
from node.saves.names import stays_open
from node.sqlite.snapshot import open_beside_copies, open_in_root
from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.fleet import Kind
from protocol.links.chain import Chain
from protocol.replication.speculative import SAMPLE_BYTES
from protocol.values import Digest
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore.partials import BLANK, WRITE_BACK_CHUNKS
from storage.blobstore.speculative import drop_sent
from storage.errors import StoreError
from storage.files import FileLayer
from storage.portable.sqlite_files import database_of
from storage.portable.walk import ignore_error, walk

SIZE_BYTES_MIN = ALIGNED_BYTES  # smaller files upload quickly, and have no chunks of their own in a directory artifact
ENTRIES_MAX = 1_000  # read per directory; a checkpoint has few large files
BLOCK_BYTES = 512  # the unit of `st_blocks`, see stat(2)
AHEAD_BYTES = 2 << 20  # blocks may be allocated this far ahead of the data: one huge page of a mapping

Identity = tuple[int, int]  # device and inode


@dataclass(frozen=True, slots=True)
class Sighting:
    """One observation of a large file. `top` is its own path, or that of its checkpoint directory."""

    top: str
    path: str
    identity: Identity
    size_bytes: int
    empty_bytes: int = 0  # the part of `size_bytes` that may be preallocated and not written yet

    @property
    def filled_bytes(self) -> int:
        return self.size_bytes - self.empty_bytes

    def is_beyond(self, before: Sighting) -> bool:
        """Return whether the writer has made progress since `before`."""
        return self.size_bytes > before.size_bytes or self.filled_bytes > max(before.filled_bytes, SIZE_BYTES_MIN - 1)


@dataclass(slots=True, eq=False)
class GrowingFile:
    """A file uploaded while still being written. The event loop updates it; one thread per receiver calls `read`."""

    number: int
    root: Path
    seen: Sighting
    name: str
    kind: Kind
    held: Collection[Digest]  # chunks of locally stored artifacts, which receivers probably have too
    grown_seconds: float
    seen_seconds: float
    became: Digest = b""  # the artifact's digest, once it is ingested
    in_sight: bool = True  # the last poll found it at a path where it would become an artifact
    appended: bool = False  # it grew, so use its size: ZFS reports blocks late and compresses them
    barred: bool = False  # it is a database, or is similar enough to the previous save for a delta
    leaves: dict[int, Digest] = field(default_factory=dict)  # each chunk's digest when it was first read
    known_leaf: Callable[[int], Digest | None] = lambda index: None  # saves hashing a chunk of a put again
    is_private: bool = False  # the agent's own copy of a put, which no program reads
    sent: dict[int, int] = field(default_factory=dict)  # how often each chunk was sent
    chain: Chain = field(default_factory=Chain)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def finished(self) -> bool:
        return bool(self.became)

    @property
    def settled(self) -> int:
        """The number of leading chunks that the writer has finished."""
        written_bytes = self.seen.size_bytes if self.appended else self.seen.filled_bytes
        return written_bytes // CHUNK_BYTES if self.in_sight and not (self.finished or self.barred) else 0

    def follow(self, seen: Sighting, now_seconds: float) -> None:
        self.grown_seconds = now_seconds if seen.is_beyond(self.seen) else self.grown_seconds
        self.appended |= seen.size_bytes > self.seen.size_bytes
        self.seen, self.seen_seconds = seen, now_seconds

    def account(self, final: Collection[Digest] = ()) -> tuple[int, int]:
        """Return how many bytes sent early were useful (their chunks are in `final`, the finished file) and wasted."""
        with self._lock:
            used = sum(times for index, times in self.sent.items() if self.leaves[index] in final)
            return used * CHUNK_BYTES, (sum(self.sent.values()) - used) * CHUNK_BYTES

    def read(self, index: int, view: memoryview) -> bool:
        """Read a chunk into `view`, and return whether to send it. All-zero chunks count as not written yet."""
        try:
            if self.finished or self.barred or not self._read(index, view):
                return False
        except StoreError, OSError:
            return False
        with self._lock:
            if index not in self.leaves:
                self.leaves[index] = self.known_leaf(index) or chunk_digest(view)
            worth = self.leaves[index] != BLANK and self.leaves[index] not in self.held
            if worth:
                self.sent[index] = self.sent.get(index, 0) + 1
            return worth

    def sample(self) -> bytes:
        """Return small samples of the first chunks, or nothing if the file cannot be read."""
        view, middle, taken = memoryview(bytearray(CHUNK_BYTES)), CHUNK_BYTES // 2, b""
        with suppress(StoreError, OSError):
            for index in range(1, SIZE_BYTES_MIN // CHUNK_BYTES, 4):
                taken += bytes(view[middle : middle + SAMPLE_BYTES]) if self._read(index, view) else b""
        return taken

    def heading(self) -> str:
        """Return a hash of the header, which identifies a shard: safetensors lists its tensors first."""
        view = memoryview(bytearray(CHUNK_BYTES))
        with suppress(StoreError, OSError):
            self._read(0, view)
        return chunk_digest(view[: min(8 + int.from_bytes(view[:8], "little"), SAMPLE_BYTES)]).hex()

    def _read(self, index: int, view: memoryview) -> bool:
        """Read one chunk. The file is reopened each time, because an open descriptor would retain a deleted file."""
        files, seen = FileLayer(), self.seen
        # The agent's own directory needs no check of each parent.
        opening = open_beside_copies(self.root / seen.path) if self.is_private else open_in_root(self.root, seen.path)
        with opening as (fd, status):
            if (status.st_dev, status.st_ino) != seen.identity:
                return False
            self.barred |= is_database(fd)
            if self.barred or os.preadv(fd, [view], index * CHUNK_BYTES) != CHUNK_BYTES:
                return False
            if index % WRITE_BACK_CHUNKS == 0 and index not in self.leaves:
                with suppress(OSError):  # start writeback now, so that the fsync at ingestion is short
                    files.sync_file_range(fd, 0, (index + 1) * CHUNK_BYTES)
            if self.is_private:
                drop_sent(files, fd, index)
            return True


def sightings(root: Path, files: Collection[str], folders: Collection[str]) -> list[Sighting]:
    """Return the large files among `files` and in `folders`, without opening them. Blocks."""
    paths = [(path, path) for path in files]
    paths += [(top, path) for top in folders for path in _below(root, top)]
    found = []
    for top, path in paths:
        with suppress(OSError):
            status = os.lstat(root / path)
            if stat.S_ISREG(status.st_mode) and status.st_size >= SIZE_BYTES_MIN and _may_speculate(root, path):
                identity = (status.st_dev, status.st_ino)
                found.append(Sighting(top, path, identity, status.st_size, _empty_bytes(status)))
    return found


def _empty_bytes(status: os.stat_result) -> int:
    lacking_bytes = status.st_size - status.st_blocks * BLOCK_BYTES
    return min(status.st_size, lacking_bytes + AHEAD_BYTES) if lacking_bytes > 0 else 0


def _may_speculate(root: Path, path: str) -> bool:
    """Return whether a file may be uploaded while being written. Logs and databases are snapshotted instead."""
    is_log = stays_open(path) or path.endswith(LOG_ENDINGS)
    return not is_log and not database_of(path) and not has_log(str(root / path))


def _below(root: Path, top: str) -> Iterator[str]:
    for path, entry in islice(walk(root / top, ignore_error), ENTRIES_MAX):
        if not entry.is_dir(follow_symlinks=False):
            yield os.path.join(top, path)
