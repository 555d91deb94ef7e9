"""Large files that are still being written: which there are, and their chunks as they stand now.

Only what would be an artifact once it is closed is looked at: a file of a watched kind, or one in a folder that is one
artifact. What is read here proves nothing, for a writer may go back to any byte. Acceptance hashes all of it anew.

Some writers give a file its whole size first and fill it from the front: `numpy.memmap`, and safetensors (`set_len`,
see its pull request 764). The blocks that such a file takes tell how far its writer is.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from node.ingest.open_logs import LOG_ENDINGS, stays_open
from node.ingest.patterns import sidecar_base
from node.ingest.sqlite.snapshot import close_between_copies
from node.ingest.stability import has_log, is_database
from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.fleet import Kind
from protocol.replication.speculative import SAMPLE_BYTES
from protocol.values import Digest, NodeId
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore.partials import BLANK, WRITE_BACK_CHUNKS
from storage.blobstore.safe_paths import open_below
from storage.errors import StoreError
from storage.files import FileLayer

SIZE_BYTES_MIN = ALIGNED_BYTES  # a smaller file travels within a moment, and has no chunks of its own in a folder
ENTRIES_MAX = 1_000  # looked at in one folder: a checkpoint's large files are few
BLOCK_BYTES = 512  # of `st_blocks`, see stat(2)
AHEAD_BYTES = 2 << 20  # of blocks that may be counted before they are filled: a huge page of a mapping

Identity = tuple[int, int]  # device and inode


@dataclass(frozen=True, slots=True)
class Sighting:
    """A large file at one look. `top` is its own path, or that of the folder that is one artifact."""

    top: str
    path: str
    identity: Identity
    size_bytes: int
    empty_bytes: int = 0  # of these, what may be room that is still to be filled

    @property
    def filled_bytes(self) -> int:
        return self.size_bytes - self.empty_bytes

    def is_beyond(self, before: Sighting) -> bool:
        """Whether its writer has gone on since."""
        return self.size_bytes > before.size_bytes or self.filled_bytes > max(before.filled_bytes, SIZE_BYTES_MIN - 1)


@dataclass(slots=True, eq=False)
class Unfinished:
    """One file that is guessed. The event loop follows it; `read` is called by a thread for each receiver."""

    number: int
    root: Path
    seen: Sighting
    name: str
    kind: Kind
    held: Collection[Digest]  # chunks of artifacts that lie here: receivers are likely to have them, too
    grown_seconds: float
    seen_seconds: float
    became: Digest = b""  # the artifact, once it is one
    in_sight: bool = True  # the last look found it where it would be an artifact
    appended: bool = False  # its size was seen to grow, and counts: ZFS tells of blocks late, and packs them
    barred: bool = False  # it proved to be a database, or is much like the save before it
    leaves: dict[int, Digest] = field(default_factory=dict)  # of the chunks that were read, at the first time
    sent: dict[int, int] = field(default_factory=dict)  # how often each was
    _receivers: set[NodeId] = field(default_factory=set)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def finished(self) -> bool:
        return bool(self.became)

    @property
    def settled(self) -> int:
        """How many chunks its writer has left behind."""
        written_bytes = self.seen.size_bytes if self.appended else self.seen.filled_bytes
        return written_bytes // CHUNK_BYTES if self.in_sight and not (self.finished or self.barred) else 0

    def follow(self, seen: Sighting, now_seconds: float) -> None:
        self.grown_seconds = now_seconds if seen.is_beyond(self.seen) else self.grown_seconds
        self.appended |= seen.size_bytes > self.seen.size_bytes
        self.seen, self.seen_seconds = seen, now_seconds

    def first_time_to(self, peer: NodeId) -> bool:
        first = peer not in self._receivers
        self._receivers.add(peer)
        return first

    def account(self, final: Collection[Digest] = ()) -> tuple[int, int]:
        """The bytes that were sent and are among these chunks, and those that were sent in vain."""
        with self._lock:
            used = sum(times for index, times in self.sent.items() if self.leaves[index] in final)
            return used * CHUNK_BYTES, (sum(self.sent.values()) - used) * CHUNK_BYTES

    def read(self, index: int, view: memoryview) -> bool:
        """Fill the view with a chunk; whether that is worth sending. Zeros are room that a writer has not filled."""
        try:
            if self.finished or self.barred or not self._read(index, view):
                return False
        except (StoreError, OSError):
            return False
        with self._lock:
            if index not in self.leaves:
                self.leaves[index] = chunk_digest(view)
            worth = self.leaves[index] != BLANK and self.leaves[index] not in self.held
            if worth:
                self.sent[index] = self.sent.get(index, 0) + 1
            return worth

    def sample(self) -> bytes:
        """A little of some of its first chunks; nothing when it cannot be read."""
        view, middle, taken = memoryview(bytearray(CHUNK_BYTES)), CHUNK_BYTES // 2, b""
        with suppress(StoreError, OSError):
            for index in range(1, SIZE_BYTES_MIN // CHUNK_BYTES, 4):
                taken += bytes(view[middle : middle + SAMPLE_BYTES]) if self._read(index, view) else b""
        return taken

    def heading(self) -> str:
        """What tells it from other shards where its name does not: safetensors lists its tensors first."""
        view = memoryview(bytearray(CHUNK_BYTES))
        with suppress(StoreError, OSError):
            self._read(0, view)
        return chunk_digest(view[: min(8 + int.from_bytes(view[:8], "little"), SAMPLE_BYTES)]).hex()

    def _read(self, index: int, view: memoryview) -> bool:
        """It is opened for each chunk: a descriptor that stayed would keep a removed file on the disk."""
        files, seen = FileLayer(), self.seen
        fd, status = open_below(files, self.root, seen.path)
        try:
            if (status.st_dev, status.st_ino) != seen.identity:
                return False
            self.barred |= is_database(fd)
            if self.barred or os.preadv(fd, [view], index * CHUNK_BYTES) != CHUNK_BYTES:
                return False
            if index % WRITE_BACK_CHUNKS == 0 and index not in self.leaves:
                with suppress(OSError):  # acceptance syncs the file, and then has little left to wait for
                    files.sync_file_range(fd, 0, (index + 1) * CHUNK_BYTES)
            return True
        finally:
            close_between_copies(fd, status)


def sightings(root: Path, files: Collection[str], folders: Collection[str]) -> list[Sighting]:
    """In a thread: the large ones among these files, and in these folders. None of them is opened."""
    paths = [(path, path) for path in files]
    paths += [(top, path) for top in folders for path in islice(_below(root, top), ENTRIES_MAX)]
    found = []
    for top, path in paths:
        with suppress(OSError):
            status = os.lstat(root / path)
            if stat.S_ISREG(status.st_mode) and status.st_size >= SIZE_BYTES_MIN and _may_be_guessed(root, path):
                identity = (status.st_dev, status.st_ino)
                found.append(Sighting(top, path, identity, status.st_size, _empty_bytes(status)))
    return found


def _empty_bytes(status: os.stat_result) -> int:
    lacking_bytes = status.st_size - status.st_blocks * BLOCK_BYTES
    return min(status.st_size, lacking_bytes + AHEAD_BYTES) if lacking_bytes > 0 else 0


def _may_be_guessed(root: Path, path: str) -> bool:
    """Logs and databases have their own ways out while they are open."""
    is_log = stays_open(path) or path.endswith(LOG_ENDINGS)
    return not is_log and sidecar_base(path) is None and not has_log(str(root / path))


def _below(root: Path, top: str) -> Iterator[str]:
    for folder, _, names in islice(os.walk(root / top), ENTRIES_MAX):
        inside = os.path.relpath(folder, root)
        yield from (f"{inside}/{name}" for name in names)
