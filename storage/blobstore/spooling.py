"""Writes a stream to temp files in staging while hashing it, in one pass and on several cores.

Write-back starts during the copy, so the final sync has little to do. In a directory's archive, each large file gets
its own temp file (a *part*, see `staged_bytes`), which is later renamed into the directory instead of being copied.
If the stream has a descriptor of a file, the temp file becomes its reflink where possible, and is read to be hashed.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol, runtime_checkable

from protocol.chunks import CHUNK_BYTES, Hasher, chunk_count
from protocol.values import Digest
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore.disk_space import SMALL_BYTES, DiskSpace
from storage.blobstore.file_io import TEMP_FILE_FLAGS, Hashed, finish
from storage.blobstore.hashing import hashed_in_turns, read_by
from storage.blobstore.partials import WRITE_BACK_CHUNKS, Chunk
from storage.blobstore.safe_paths import discard_temp_file
from storage.blobstore.staged_bytes import Part, StagedBytes, remove_parts
from storage.blobstore.staging import Staging
from storage.errors import storage_errors
from storage.files import FileLayer, open_and_close
from storage.portable.headers import BLOCK

PARTS_MAX = 128  # each needs a descriptor; further large files are copied out of the archive
WRITE_BACK_BYTES = WRITE_BACK_CHUNKS * CHUNK_BYTES
_DOING = "store the content of a put"
_FILE_HEADER = re.compile(rb".{124}([0-7]{11})\0.{20}0.{100}ustar\0", re.DOTALL)  # size, type and magic
_PAX_SIZE = re.compile(rb" size=(\d{1,19})\n\0*\Z")  # precedes the header of a file of 8 GiB or more

Clone = Callable[[int, int], bool]  # tries to reflink this many leading bytes of a descriptor's file


@runtime_checkable
class Readable(Protocol):
    """A stream that is read into the caller's buffer. Calls come from several threads, but one at a time."""

    def read_into(self, view: memoryview) -> int:
        """Fill the view and return the byte count. A short count means the end."""


@dataclass(frozen=True, slots=True)
class Followed:
    """A stream whose caller reads the temp files while they grow."""

    source: Readable
    clone_next: Callable[[Clone], int] = lambda clone: 0  # offers a file that starts here; returns the bytes skipped
    paths: dict[Path, int] = field(default_factory=dict)  # each temp file that holds one whole file; its first chunk
    hasher: Hasher = field(default_factory=Hasher)

    def read_into(self, view: memoryview) -> int:
        return self.source.read_into(view)

    def leaf(self, path: Path, index: int) -> Digest | None:
        """Return the digest of a temp file's chunk, if it is hashed already."""
        index += self.paths[path]
        return self.hasher.leaves[index] if index < len(self.hasher.leaves) else None


Stream = Iterable[bytes] | Readable


class SpooledStream:
    """The stored bytes of one stream: `inline` up to `in_memory_max`, else in `temp_file`. Always call `discard`."""

    def __init__(
        self, files: FileLayer, staging: Staging, space: DiskSpace, in_memory_max: int = 0, is_archive: bool = False
    ) -> None:
        self._files, self._staging, self._space = files, staging, space
        self._in_memory_max, self._is_archive = in_memory_max, is_archive
        self._paths: dict[Path, int] = {}
        self._cloned: set[int] = set()  # the offsets of the chunks that a reflink has stored
        self.inline = b""
        self.temp_file: Path | None = None
        self.staged: StagedBytes | None = None

    def fill(self, stream: Stream) -> Hashed:
        """Store and hash the whole stream, without syncing it. Raises StoreError, or the stream's own error."""
        self._space.require_local(0)
        source = stream if isinstance(stream, Readable) else _Blocks(stream)
        followed = stream if isinstance(stream, Followed) else Followed(source)
        self._paths = followed.paths

        def read_into(view: memoryview, offset: int) -> int:
            if offset not in self._cloned:
                skipped = followed.clone_next(partial(self._clone, offset))
                self._cloned.update(range(offset, offset + skipped, CHUNK_BYTES))
            if offset in self._cloned:
                with storage_errors(_DOING):
                    return self._opened().read_into(view, offset)
            count = source.read_into(view)
            with storage_errors(_DOING):
                self._prepare(view[:count], offset)
            return count

        return finish(hashed_in_turns(read_by(read_into), self._write, followed.hasher))

    def discard(self) -> None:
        """Close and remove the temp files that have not been moved away."""
        if self.temp_file is None:
            return
        if self.staged is not None:
            self.staged.close()
            with suppress(OSError):  # the next start removes leftover temp files
                remove_parts(self._files, self.temp_file, len(self.staged.parts))
        discard_temp_file(self._files, self.temp_file)
        self.temp_file = self.staged = None

    def _opened(self) -> StagedBytes:
        if self.staged is None:
            self.temp_file = self._staging.temp_file()
            open_and_close(self._files, self.temp_file, TEMP_FILE_FLAGS)
            self.staged = StagedBytes(self._files, self.temp_file, None)
            self._paths |= {} if self._is_archive else {self.temp_file: 0}
        return self.staged

    def _clone(self, offset: int, source_fd: int, size: int) -> bool:
        """Store whole chunks by a reflink, if they start a temp file. Later writes to the source do not change them."""
        with storage_errors(_DOING):
            fd, at, left = self._opened().locate(offset)
            if at or size % CHUNK_BYTES or size > left or (self._is_archive and not offset):
                return False
            try:
                self._files.reflink(source_fd, fd)
                cloned = self._files.fstat(fd).st_size >= size
            except OSError:  # if the cause is more than a lack of support, the copy fails too
                cloned = False
            self._files.ftruncate(fd, size if cloned else 0)
            return cloned

    def _prepare(self, chunk: memoryview, offset: int) -> None:
        """Create the files that this chunk and the next one need. Runs for each chunk in order."""
        if self.staged is None and len(chunk) <= self._in_memory_max and not self._is_archive:
            self.inline = bytes(chunk)
            return
        staged = self._opened()
        assert self.temp_file is not None
        if offset and not offset % SMALL_BYTES:
            self._space.require_local(SMALL_BYTES, written_bytes=offset)
        parts, end = staged.parts, offset + CHUNK_BYTES
        if (
            not self._is_archive
            or len(parts) >= PARTS_MAX
            or (parts and end - BLOCK < parts[-1].begin + parts[-1].size)
        ):
            return
        if (size := announced_size(chunk)) >= ALIGNED_BYTES:
            part = Part(end, size, end + chunk_count(size) * CHUNK_BYTES)
            self._paths[staged.add_part(self.temp_file, part)] = end // CHUNK_BYTES

    def _write(self, chunk: Chunk, offset: int) -> None:
        if self.staged is None or offset in self._cloned:
            return
        with storage_errors(_DOING):
            self.staged.write(chunk, offset)
        if not (end := offset + len(chunk)) % WRITE_BACK_BYTES:
            begin = max(0, end - 2 * WRITE_BACK_BYTES)  # overlaps, because other threads write neighboring chunks
            with suppress(OSError):  # an optimization; durability comes from the caller's sync
                self.staged.write_back(begin, end - begin)


def announced_size(chunk: memoryview) -> int:
    """Return the size of the file whose tar header ends this chunk, or 0.

    The result is only a hint: a file's content may look like a header. Such a part matches no entry, and is copied.
    """
    header = _FILE_HEADER.match(chunk[-BLOCK:]) if len(chunk) == CHUNK_BYTES else None
    if header is None:
        return 0
    extended = _PAX_SIZE.search(chunk[-3 * BLOCK : -BLOCK])
    return int(header[1], 8) or (int(extended[1]) if extended else 0)


class _Blocks:
    """Adapts blocks of any size to `Readable`."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks, self._left = iter(blocks), memoryview(b"")

    def read_into(self, view: memoryview) -> int:
        done = 0
        while done < len(view):
            if not self._left:
                self._left = memoryview(b"")  # releases the previous block, which its producer may reuse
                if (block := next(self._blocks, None)) is None:
                    break
                self._left = memoryview(block)
            count = min(len(self._left), len(view) - done)
            view[done : done + count], self._left = self._left[:count], self._left[count:]
            done += count
        return done
