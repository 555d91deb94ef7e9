"""Receives speculative uploads: chunks of files that other nodes are still writing.

Each upload is a temp file whose chunk digests are kept in memory only. It is never listed, it is read only to
forward it, and a restart discards it.

When a matching artifact from the same origin arrives, the temp file becomes its staging file. Chunks that
match the chunk list count as written, and the others are fetched normally.

Uploads use only spare disk space (see `DiskSpace.register_caches`), and expire unless their origin renews them. Only
the receiver sees that an upload was dropped unused, so the receiver rejects origins that waste too much.
"""

import os
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.replication.speculative import LEASE_SECONDS, Waste, is_like, proved
from protocol.values import Digest, NodeId
from storage.blobstore.direct_writes import DirectWrites
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.partials import WRITE_BACK_CHUNKS, Chunk, ChunkedPartial
from storage.blobstore.staging import Staging
from storage.files import FileLayer, opened

UPLOADS_MAX = 128  # each needs a descriptor
ORIGINS_MAX = 8  # each needs one of the 32 open connections
INDEX_MAX = 1 << 22  # 4 TiB; ext4 limits files to 16 TiB
RETRIED_CHUNKS = 64  # a page can be dropped only after its write-back, so each chunk is tried several times


def drop_sent(files: FileLayer, fd: int, index: int) -> None:
    """Drop the chunks that were sent before chunk `index` from the page cache, so that the next ones reuse their pages.

    Fresh pages cost more than the copy into them, most of all in a virtual machine, and evict a trainer's data.
    """
    if index and not index % WRITE_BACK_CHUNKS:
        first = max(0, index - RETRIED_CHUNKS)
        with suppress(OSError):  # an optimization
            files.drop_pages(fd, first * CHUNK_BYTES, (index - first) * CHUNK_BYTES)


@dataclass(slots=True, eq=False)
class _Upload:
    origin: NodeId
    number: int
    path: Path
    fd: int
    direct: DirectWrites
    heard_seconds: float
    leaves: dict[int, Digest] = field(default_factory=dict)  # the digests of the received chunks, by index
    forwarded: bool = False
    is_spare: bool = False  # no local program will read it
    reached: int = 0  # the index after the highest one received


class SpeculativeStaging:
    """Stores chunks of unfinished files. Lock order: `Staging`, `DiskSpace`, this object, `ChunkedPartial`."""

    def __init__(self, staging: Staging, files: FileLayer, space: DiskSpace, staging_bytes_max: int) -> None:
        self._staging, self._files, self._space = staging, files, space
        self._staging_bytes_max = staging_bytes_max
        self._lock = threading.Lock()
        self._kept: dict[tuple[NodeId, int], _Upload] = {}
        self._waste: dict[NodeId, Waste] = {}  # bounded by the cluster's size
        self.clock: Callable[[], float] = time.monotonic
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return self.size_bytes > 0

    def begin(self, origin: NodeId, number: int, spare: bool = False) -> None:
        """Start an upload if there is space. `spare` bypasses the page cache. Raises StoreError or OSError."""
        if not (self._waste.get(origin, Waste()).allows_more(self.clock()) and self._has_space()):
            return
        path = self._staging.temp_file()
        with self._lock:
            origins = {origin, *(upload.origin for upload in self._kept.values())}
            if (origin, number) not in self._kept and len(self._kept) < UPLOADS_MAX and len(origins) <= ORIGINS_MAX:
                fd = self._files.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
                upload = _Upload(origin, number, path, fd, DirectWrites(self._files), self.clock())
                self._kept[origin, number] = upload
                if spare:
                    upload.is_spare = True
                    upload.direct.begin(path, fd)

    def write(self, origin: NodeId, number: int, index: int, chunk: Chunk) -> None:
        """Store one full chunk. If that fails, drop the upload."""
        leaf, fits = chunk_digest(chunk), len(chunk) == CHUNK_BYTES and index < INDEX_MAX and self._has_space()
        with self._lock:
            upload = self._kept.get((origin, number))
            if upload is None or index in upload.leaves:  # two nodes send the same chunk when the chain changes
                return
            if not fits or not self._written(upload, index, chunk):
                self._drop(upload)
                return
            upload.leaves[index], upload.heard_seconds = leaf, self.clock()
            upload.reached = max(upload.reached, index + 1)
            self.size_bytes += CHUNK_BYTES

    def reached(self, origin: NodeId, number: int) -> int | None:
        """Return the index after an upload's highest chunk, or None if the upload does not exist. Never blocks."""
        upload = self._kept.get((origin, number))
        return None if upload is None else upload.reached

    def read(self, origin: NodeId, number: int, index: int, view: memoryview) -> bool:
        """Read a received chunk, to forward it. Return False if it is not here."""
        upload = self._kept.get((origin, number))
        if upload is None or index not in upload.leaves:
            return False
        if not upload.forwarded:
            with self._lock:
                upload.forwarded = True
                upload.direct.end()  # or every chunk would be read back from the disk
        # `upload.fd` would need the writers' lock. The file may have been dropped, or have become a staging file.
        with suppress(OSError), opened(self._files, upload.path, os.O_RDONLY) as fd:
            if upload.is_spare:
                drop_sent(self._files, fd, index)
            return os.preadv(fd, [view], index * CHUNK_BYTES) == CHUNK_BYTES
        return False

    def keep(self, origin: NodeId, numbers: Collection[int]) -> list[int]:
        """Renew an origin's listed uploads and drop its others. Return the listed ones that exist here."""
        with self._lock:
            for upload in [upload for upload in self._kept.values() if upload.origin == origin]:
                upload.heard_seconds = self.clock()
                if upload.number not in numbers:
                    self._drop(upload)
            return [number for number in numbers if (origin, number) in self._kept]

    def drop(self, origin: NodeId, number: int) -> None:
        with self._lock:
            if upload := self._kept.get((origin, number)):
                self._drop(upload)

    def are_kept(self) -> bool:
        """Return whether any upload exists, even an empty one."""
        return bool(self._kept)

    def are_overdue(self) -> bool:
        """Return whether the origin of any upload has failed to renew it in time. Never blocks."""
        return bool(self._overdue())

    def expire(self) -> None:
        with self._lock:
            for upload in self._overdue():
                self._drop(upload)

    def _overdue(self) -> list[_Upload]:
        return [upload for upload in list(self._kept.values()) if self.clock() - upload.heard_seconds > LEASE_SECONDS]

    def drop_all(self) -> None:
        """Drop all uploads. Their space is free on return."""
        with self._lock:
            for upload in list(self._kept.values()):
                self._drop(upload)

    def fill(self, partial: ChunkedPartial) -> int:
        """Reuse chunks that were uploaded while the artifact was still being written. Return the bytes reused."""
        leaves, taken = partial.leaves(), 0
        if not self._kept or leaves is None:
            return 0
        for first, count in partial.staged.files_by_chunks(len(leaves)):
            upload = self._synced(partial.record.origin, leaves[first : first + count])
            if upload is not None:
                taken += self._hand_over(upload, partial, first, leaves[first : first + count])
        return taken

    def _has_space(self) -> bool:
        """Return whether one more chunk fits. Uploads count twice: the finished artifact reserves space again."""
        size_bytes = self.size_bytes + CHUNK_BYTES
        fits = self._staging.staged_bytes + 2 * size_bytes <= self._staging_bytes_max
        return fits and self._space.can_spare(size_bytes + CHUNK_BYTES)

    def _written(self, upload: _Upload, index: int, chunk: Chunk) -> bool:
        try:
            if upload.direct.write(chunk, index * CHUNK_BYTES):
                return True
            self._files.pwrite(upload.fd, chunk, index * CHUNK_BYTES)
        except OSError:
            return False
        if len(upload.leaves) % WRITE_BACK_CHUNKS == 0:
            with suppress(OSError):  # an optimization; durability comes from the sync before the handover
                self._files.sync_file_range(upload.fd, 0, (index + 1) * CHUNK_BYTES)
        return True

    def _synced(self, origin: NodeId, leaves: Sequence[Digest]) -> _Upload | None:
        """Sync and return the largest upload that matches this chunk list."""
        with self._lock:
            alike = [
                upload for upload in self._kept.values() if upload.origin == origin and is_like(upload.leaves, leaves)
            ]
            upload = max(alike, key=lambda upload: len(upload.leaves), default=None)
            if upload is None:
                return None
            try:
                self._files.fdatasync(upload.fd)
            except OSError:
                self._drop(upload)
                return None
            return upload

    def _hand_over(self, upload: _Upload, partial: ChunkedPartial, first: int, leaves: Sequence[Digest]) -> int:
        with self._staging.keeping(partial) as kept, self._lock:
            if not kept or self._kept.get((upload.origin, upload.number)) is not upload:
                return 0
            right = [first + at for at in proved(upload.leaves, leaves)]
            upload.direct.end()
            if not partial.take_file(upload.path, upload.fd, first, right):
                self._drop(upload)
                return 0
            self._forget(upload)
            return len(right) * CHUNK_BYTES

    def _drop(self, upload: _Upload) -> None:
        self._waste.setdefault(upload.origin, Waste()).add(len(upload.leaves) * CHUNK_BYTES, self.clock())
        with suppress(OSError):  # the next start removes a leftover temp file
            self._files.unlink(upload.path)
            self._files.ftruncate(upload.fd, 0)  # XFS frees the blocks of a deleted file only after a delay
        self._forget(upload)

    def _forget(self, upload: _Upload) -> None:
        with suppress(OSError):
            self._files.close(upload.fd)
        upload.direct.end()
        del self._kept[upload.origin, upload.number]
        self.size_bytes -= len(upload.leaves) * CHUNK_BYTES
