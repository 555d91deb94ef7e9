"""Receives one artifact into staging, verifying each chunk before it is written.

Chunks may arrive in any order from any thread. A chunk is *written* when it is in the file, and *marked* when it is
synced and listed in the chunk map. Marks lag by at most 128 MiB. Unmarked chunks are listed in an unsynced hints file,
which survives `kill -9`; they are hashed again after a restart. A killed process thus loses only the chunks in flight,
and a power loss at most 128 MiB.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from protocol.chunks import (
    CHUNK_BYTES,
    chunk_count,
    chunk_digest,
    chunk_length,
    list_matches,
    packed_leaves,
    split_leaves,
)
from protocol.names import is_folder
from protocol.values import DIGEST_BYTES, SNAPSHOT_MARK, ChunkRange, Digest, Record
from storage.archive.layout import Layout, find_listing, read_listing
from storage.blobstore.chunkmap import ChunkSet, decode_map, encode_map, map_bytes, read_file, replace_file
from storage.blobstore.staged_bytes import StagedBytes
from storage.blobstore.unpacking import Unpacking
from storage.errors import StorageFailedError, StoreError, WrongBytesError, storage_errors
from storage.files import FileLayer

MARK_CHUNKS = 64  # chunks between syncs: 64 MiB, or about a second on a fast disk
UNMARKED_CHUNKS_MAX = 2 * MARK_CHUNKS  # other threads go on writing during a sync, up to this many chunks
WRITE_BACK_CHUNKS = 8  # write-back starts this often, so that the next sync has little to do
HINT_BYTES = 4  # a chunk index; 2^32 chunks are four pebibytes
DIRECT_BYTES_MIN = 64 << 20  # smaller files are faster through the page cache
CACHED_SHARE = 8  # other receivers copy a chunk before this fraction of the artifact has arrived after it
BLANK = chunk_digest(bytes(CHUNK_BYTES))  # the digest of an all-zero chunk

Chunk = bytes | bytearray | memoryview


class Partial(Protocol):
    """Receives the chunks of one artifact. Threads may share it. The caller must `close` it."""

    record: Record

    @property
    def leaves_known(self) -> bool: ...

    @property
    def complete(self) -> bool: ...

    @property
    def layout(self) -> Layout | None:
        """The layout of a directory artifact, once its listing has arrived."""

    def set_leaves(self, leaves: Sequence[Digest]) -> None:
        """Set the chunk list. Raises WrongBytesError if it does not match the digest."""

    def fill(self) -> int:
        """Copy the chunks that are already stored locally, and return the bytes copied.

        Call this after `set_leaves` and before requesting chunks from peers. Only the first call has an effect.
        """

    def spare_cache(self) -> None:
        """Write chunks with direct I/O where that is faster, until the content is first read."""

    def leaves(self) -> Sequence[Digest] | None: ...

    def missing(self) -> tuple[ChunkRange, ...]: ...

    def lacking(self, run: ChunkRange) -> tuple[ChunkRange, ...]:
        """Return the ranges of chunks within `run` that have not been received."""

    def ask_first(self) -> tuple[ChunkRange, ...]:
        """Return the missing chunks that should be fetched first."""

    def write_chunk(self, index: int, chunk: Chunk) -> None:
        """Verify and write one chunk. Raises WrongBytesError (nothing was written) or StorageFailedError."""

    def close(self) -> None: ...


class ChunkedPartial:
    """Receives a multi-chunk artifact. Its chunk hashes and progress are stored beside the data file."""

    def __init__(
        self,
        files: FileLayer,
        path: Path,
        staged: StagedBytes,
        record: Record,
        closed: Callable[[ChunkedPartial], None],
        reuse: Callable[[ChunkedPartial], int],
    ) -> None:
        """`staged` is the open data file at `path`. `close` calls `closed`; `fill` calls `reuse` to copy chunks."""
        self.record = record
        self.users = 1  # reference count, guarded by the lock of `Staging`
        self.unpacking: Unpacking | None = None  # set for a directory artifact that will be published
        self._layout: Layout | None = None  # cached by `read_layout`
        self._files = files
        self._path = path
        self.staged = staged
        self._closed = closed
        self._reuse = reuse
        self._filling = threading.Lock()
        self._filled = False
        self._total = chunk_count(record.size)
        self._changed = threading.Condition()
        self._marking = threading.Lock()
        self._in_flight: set[int] = set()
        self._unmarked: set[int] = set()
        self._write_back: list[int] = []
        self._hinted = 0
        self._cached: deque[int] | None = None  # for a replica that no local program reads: marked chunks, oldest first
        self._name_durable = False
        self._leaves = self._load_leaves()
        self._marked = self._load_marks()
        self._written = ChunkSet(self._total, bytes(self._marked.bits))
        self._hints_fd = -1  # opened with the first hint
        self._recover_hints()

    @property
    def leaves_known(self) -> bool:
        return self._leaves is not None

    @property
    def complete(self) -> bool:
        return self._written.count == self._total

    def leaves(self) -> Sequence[Digest] | None:
        return self._leaves

    def set_leaves(self, leaves: Sequence[Digest]) -> None:
        _verify_leaves(self.record, leaves)
        with self._marking:
            if self._leaves is None:
                with storage_errors(f"keep the chunk list of {self.record.name}"):
                    replace_file(self._files, sidecar(self._path, "leaves"), packed := bytes(packed_leaves(leaves)))
                self._leaves = split_leaves(packed)

    def unpack(self, unpacking: Unpacking) -> None:
        """Start extracting a directory's files as they arrive, unless that has already started."""
        with self._changed:
            self.unpacking = self.unpacking or unpacking

    @property
    def layout(self) -> Layout | None:
        return self.unpacking.layout if self.unpacking is not None else None

    def read_layout(self) -> Layout | None:
        """Return a directory's layout once its listing has arrived, also if no download extracts it, as in a push."""
        self._layout = self._layout or self.layout
        if self._layout is not None or not is_folder(self.record.name):
            return self._layout
        with suppress(StoreError, OSError):
            if self.lacking(ChunkRange(self._total - 1, 1)):
                return None
            first = find_listing(self.record.size, self.staged.read)[0] // CHUNK_BYTES
            if not self.lacking(ChunkRange(first, self._total - first)):
                self._layout = Layout(read_listing(self.record.size, self.staged.read))
        return self._layout

    def fill(self) -> int:
        with self._filling:
            if self._filled or self._leaves is None or self.complete:
                return 0
            self._filled = True
            return self._reuse(self)

    def spare_cache(self) -> None:
        """Use direct I/O, except for data that is read back soon: small files of directories, database snapshots.

        Once another receiver reads from staging, chunks are written through the page cache, and dropped from it later.
        """
        is_read = (is_folder(self.record.name) and not self.staged.parts) or SNAPSHOT_MARK in self.record.meta
        if not is_read:
            self.staged.write_directly(self._path, DIRECT_BYTES_MIN)
            self._cached = self._cached or deque()

    def missing(self) -> tuple[ChunkRange, ...]:
        with self._changed:
            return self._written.missing()

    def lacking(self, run: ChunkRange) -> tuple[ChunkRange, ...]:
        with self._changed:
            return self._written.missing(run)

    def ask_first(self) -> tuple[ChunkRange, ...]:
        return self.unpacking.wanted() if self.unpacking is not None else ()

    def write_chunk(self, index: int, chunk: Chunk) -> None:
        leaf, offset = self._verify(index, chunk), index * CHUNK_BYTES
        with self._flight(index) as wanted:
            if not wanted:
                return
            with storage_errors(f"write {self.record.name} to staging"):
                if leaf != BLANK or not self.staged.clear(len(chunk), offset):
                    self.staged.write(chunk, offset)
        self._hint(index)
        if self.unpacking is not None:
            self.unpacking.on_chunk(index, memoryview(chunk))
        self._start_write_back(index)
        due_chunks = UNMARKED_CHUNKS_MAX if self._marking.locked() else MARK_CHUNKS
        if len(self._unmarked) >= due_chunks and not self.complete:
            self.mark(MARK_CHUNKS)

    def take_file(self, temp_file: Path, fd: int, first: int, right: Sequence[int]) -> bool:
        """Replace the staging file that starts at chunk `first` with a temp file. On failure, change nothing.

        `right` lists the temp file's verified chunks, which then count as written. Chunks that were already written are
        copied into it and synced first, so the chunk map is valid for either file.
        """
        with self._marking, self._changed:
            self._changed.wait_for(lambda: not self._in_flight)
            count = dict(self.staged.files_by_chunks(self._total))[first]
            written = [index for index in range(first, first + count) if index in self._written]
            if len(written) > MARK_CHUNKS or self.complete:
                return False  # too much has been received already
            try:
                for index in written:
                    chunk = self.staged.read(chunk_length(self.record.size, index), index * CHUNK_BYTES)
                    self._verify(index, chunk)
                    self._files.pwrite(fd, chunk, (index - first) * CHUNK_BYTES)
                self.staged.replace(self._path, first * CHUNK_BYTES, temp_file, fd)
            except OSError, WrongBytesError:
                return False
            self._name_durable = False
            for index in right:
                if index not in self._written:
                    self._note_written(index)
            return True

    def mark(self, chunks_min: int = 0) -> None:
        """Sync newly written chunks, if there are at least `chunks_min`, and record them in the chunk map.

        Raises StorageFailedError. After a failed sync those chunks count as missing.
        """
        with self._marking, storage_errors(f"sync {self.record.name} in staging"):
            with self._changed:
                pending = frozenset(self._unmarked)
            if len(pending) < chunks_min:
                return
            try:
                self.staged.sync(True, pending)
            except OSError:
                self.distrust()
                raise
            for index in sorted(pending):
                self._marked.add(index)
            if not self._name_durable:
                self._files.fsync_dir(self._path.parent)
                self._name_durable = True
            chunk_map = encode_map(self.record.digest, self.record.size, self._marked)
            replace_file(self._files, sidecar(self._path, "map"), chunk_map)
            self._files.fsync_dir(self._path.parent)  # otherwise a crash could restore any older map
            self._drop_hints(pending)
            self._drop_cached(pending)

    def _drop_cached(self, marked: frozenset[int]) -> None:
        """Recycle the page cache of older chunks, which costs less than fresh pages and spares a trainer's cache."""
        if self._cached is not None:
            self._cached.extend(sorted(marked))
            excess = len(self._cached) - max(MARK_CHUNKS, self._total // CACHED_SHARE)
            with suppress(OSError):  # an optimization
                self.staged.drop_cached([self._cached.popleft() for _ in range(excess)])

    def distrust(self) -> None:
        """After a failed sync, count all unmarked chunks as missing. The cache may still have what the disk lacks."""
        with self._changed, suppress(OSError):
            for index in self._unmarked:
                self._written.discard(index)
            self._unmarked.clear()
            self._files.unlink(sidecar(self._path, "hints"))

    def close(self) -> None:
        """Persist the progress for a later attempt. A complete artifact is synced by its publication instead."""
        with suppress(StorageFailedError):  # the next attempt requests those chunks again
            if self._unmarked and not self.complete:
                self.mark()
        self._closed(self)

    def release(self) -> None:
        """Close the files. `Staging` calls this when the last user is done."""
        if self.unpacking is not None:
            self.unpacking.discard()
        if self._hints_fd >= 0:
            self._files.close(self._hints_fd)
        self.staged.close()

    def _verify(self, index: int, chunk: Chunk) -> Digest:
        if self._leaves is None:
            raise WrongBytesError(f"a chunk of {self.record.name} came before its chunk list; send the list first")
        if not 0 <= index < self._total or len(chunk) != chunk_length(self.record.size, index):
            raise WrongBytesError(
                f"chunk {index} of {self.record.name} has {len(chunk)} bytes, which is the wrong length"
            )
        if chunk_digest(chunk) != self._leaves[index]:
            raise WrongBytesError(
                f"chunk {index} of {self.record.name} has wrong bytes, not those of its digest; it was dropped"
            )
        return self._leaves[index]

    @contextmanager
    def _flight(self, index: int) -> Iterator[bool]:
        """Claim a chunk for writing, so that it is written only once and a complete file is never modified."""
        with self._changed:
            self._changed.wait_for(lambda: index not in self._in_flight)
            wanted = index not in self._written
            if wanted:
                self._in_flight.add(index)
        done = False
        try:
            yield wanted
            done = True
        finally:
            with self._changed:
                if wanted:
                    self._in_flight.discard(index)
                    if done:
                        self._note_written(index)
                    self._changed.notify_all()

    def _hint(self, index: int) -> None:
        with self._changed, suppress(OSError):  # a lost hint only costs one chunk after a crash
            if self._hints_fd < 0:
                self._hints_fd = self._files.open(sidecar(self._path, "hints"), os.O_RDWR | os.O_CREAT)
            self._files.pwrite(self._hints_fd, index.to_bytes(HINT_BYTES, "little"), self._hinted * HINT_BYTES)
            self._hinted += 1

    def _start_write_back(self, index: int) -> None:
        with self._changed:
            self._write_back.append(index)
            if len(self._write_back) < WRITE_BACK_CHUNKS:
                return
            due = sorted(self._write_back)
            self._write_back = []
        span_bytes = (due[-1] - due[0] + 1) * CHUNK_BYTES
        with suppress(OSError):  # an optimization; durability comes from the sync in `mark`
            self.staged.write_back(due[0] * CHUNK_BYTES, span_bytes)

    def _drop_hints(self, marked: frozenset[int]) -> None:
        with self._changed:
            self._unmarked -= marked
            if self._hints_fd < 0:
                return
            rest = b"".join(index.to_bytes(HINT_BYTES, "little") for index in sorted(self._unmarked))
            self._files.ftruncate(self._hints_fd, 0)
            self._files.pwrite(self._hints_fd, rest, 0)
            self._hinted = len(self._unmarked)

    def _note_written(self, index: int) -> None:
        self._written.add(index)
        self._unmarked.add(index)

    def _load_leaves(self) -> Sequence[Digest] | None:
        packed = read_file(self._files, sidecar(self._path, "leaves"), self._total * DIGEST_BYTES)
        leaves = split_leaves(packed or b"")
        return leaves if list_matches(self.record.digest, self.record.size, leaves) else None

    def _load_marks(self) -> ChunkSet:
        content = read_file(self._files, sidecar(self._path, "map"), map_bytes(self._total))
        marks = decode_map(content, self.record.digest, self.record.size) if content else None
        return marks or ChunkSet(self._total)

    def _recover_hints(self) -> None:
        """Recover the chunks that the previous run wrote but did not sync, by hashing them again."""
        hints = read_file(self._files, sidecar(self._path, "hints"), self._total * HINT_BYTES * 2)
        if not hints or self._leaves is None:
            return
        for at in range(0, len(hints) - HINT_BYTES + 1, HINT_BYTES):
            index = int.from_bytes(hints[at : at + HINT_BYTES], "little")
            if index < self._total and index not in self._written:
                chunk = self.staged.read(chunk_length(self.record.size, index), index * CHUNK_BYTES)
                if chunk_digest(chunk) == self._leaves[index]:
                    self._note_written(index)
        self._hinted = len(hints) // HINT_BYTES


class SmallPartial:
    """An artifact of at most one chunk. It arrives whole, so it needs no chunk list or map."""

    layout: Layout | None = None

    def __init__(
        self, record: Record, here: Callable[[Record], bool], arrive: Callable[[Record, Chunk], object]
    ) -> None:
        self.record = record
        self._here = here
        self._arrive = arrive

    @property
    def leaves_known(self) -> bool:
        return True

    @property
    def complete(self) -> bool:
        return self._here(self.record)

    def leaves(self) -> Sequence[Digest] | None:
        return None  # the chunk can be verified against the digest directly

    def set_leaves(self, leaves: Sequence[Digest]) -> None:
        _verify_leaves(self.record, leaves)

    def fill(self) -> int:
        return 0  # content that is stored under another name is published from there, without a transfer

    def spare_cache(self) -> None:
        """Do nothing: one chunk is too small for direct I/O to help."""

    def missing(self) -> tuple[ChunkRange, ...]:
        return () if self.complete else (ChunkRange(0, chunk_count(self.record.size)),)

    def lacking(self, run: ChunkRange) -> tuple[ChunkRange, ...]:
        return self.missing()

    def ask_first(self) -> tuple[ChunkRange, ...]:
        return ()

    def write_chunk(self, index: int, chunk: Chunk) -> None:
        if index:
            raise WrongBytesError(f"{self.record.name} has only one chunk, so the received chunk {index} was rejected")
        self._arrive(self.record, chunk)

    def close(self) -> None:
        """A small artifact has no open file."""


def _verify_leaves(record: Record, leaves: Sequence[Digest]) -> None:
    if not list_matches(record.digest, record.size, leaves):
        raise WrongBytesError(f"the chunk list for {record.name} does not match its digest and was discarded")


def sidecar(path: Path, suffix: str) -> Path:
    return path.with_name(f"{path.name}.{suffix}")
