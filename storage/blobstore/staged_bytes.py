"""The data files of an artifact in staging.

An artifact has one preallocated file. A directory artifact also has a *part* for each of its largest files. A part is
later renamed into the directory, so a checkpoint needs its disk space only once.

The record's `parts` field lists them, because the archive's listing comes last. The field is only a hint: every chunk
is verified, and a part that matches no file is copied like the rest.
"""

import errno
import os
from bisect import bisect_right
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.values import Record, text_in
from storage.blobstore.chunkmap import runs_of
from storage.blobstore.direct_writes import DirectWrites
from storage.blobstore.safe_paths import discard_temp_file, entry_status, remove_if_there
from storage.files import Bytes, FileLayer, opened, suppress_errno

PARTS = "parts"  # a meta field: space-separated `<first chunk>+<bytes>` in hexadecimal
PARTS_BYTES_MAX = 1_500  # about a hundred files; every node stores the record

CANNOT = frozenset({errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})  # errors that mean that fallocate(2) is unsupported


class Part(NamedTuple):
    """A large file of a directory artifact that is staged separately. It starts at a chunk boundary."""

    begin: int
    size: int
    end: int  # the end of its last chunk, which usually also has the start of the next entry


def parts_meta(files: Iterable[tuple[int, int]]) -> tuple[tuple[str, str], ...]:
    """Encode the (offset, size) of an archive's largest files as record metadata, for staging them separately."""
    pairs: list[tuple[int, int]] = []
    length = 0
    for begin, size in sorted(files, key=lambda file: file[1], reverse=True):
        length += len(f"{begin // CHUNK_BYTES:x}+{size:x} ")
        if length > PARTS_BYTES_MAX:
            break
        pairs.append((begin // CHUNK_BYTES, size))
    return ((PARTS, " ".join(f"{first:x}+{size:x}" for first, size in sorted(pairs))),) if pairs else ()


def parts_of(record: Record) -> tuple[Part, ...]:
    """Return the archive ranges that a record lists for staging as separate files; empty if they are invalid."""
    pairs = text_in(record.meta, PARTS)
    parts: list[Part] = []
    try:
        for each in pairs.split():
            first, size = (int(number, 16) for number in each.split("+"))
            begin = first * CHUNK_BYTES
            end = min(-(-(begin + size) // CHUNK_BYTES) * CHUNK_BYTES, record.size)
            if size <= 0 or begin < (parts[-1].end if parts else 0) or begin + size > end:
                return ()
            parts.append(Part(begin, size, end))
    except ValueError, TypeError:
        return ()
    return tuple(parts)


class StagedBytes:
    """Reads and writes the data files from any thread. Callers must not read a range that is being written."""

    def __init__(self, files: FileLayer, path: Path, record: Record | None) -> None:
        """Open the artifact's staging files. Raises OSError; FileNotFoundError if one is missing.

        A stream that is being ingested has no record yet, and gets its parts from `add_part`.
        """
        self._files = files
        self.parts = parts_of(record) if record else ()
        self._begins = [part.begin for part in self.parts]
        self._fds: list[int] = []
        self._direct: dict[int, DirectWrites] = {}  # by descriptor
        try:
            for each in (path, *_paths(path, self.parts)):
                self._fds.append(files.open(each, os.O_RDWR | os.O_NOFOLLOW))
                self._direct[self._fds[-1]] = DirectWrites(files)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        for fd in self._fds:
            self._direct[fd].end()
            self._files.close(fd)
        self._fds = []

    def add_part(self, path: Path, part: Part) -> Path:
        """Create an empty part after all others and return its path. Other threads may write earlier chunks."""
        each = _paths(path, (*self.parts, part))[-1]
        remove_if_there(self._files, each)
        fd = self._files.open(each, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self._direct[fd] = DirectWrites(self._files)
        self._fds.append(fd)
        self.parts += (part,)
        self._begins.append(part.begin)  # last, because `_locate` starts from it
        return each

    def write_directly(self, path: Path, size_bytes_min: int) -> None:
        """Use direct I/O for staging files of at least `size_bytes_min`, until they are first read."""
        paths = zip(self._fds[1:], _paths(path, self.parts), strict=True) if self.parts else [(self._fds[0], path)]
        for fd, each in paths:
            if self._files.fstat(fd).st_size >= size_bytes_min:
                self._direct[fd].begin(each, fd)

    def write(self, content: Bytes, offset: int) -> None:
        fd, at, _ = self._locate(offset)
        if not self._direct[fd].write(content, at):
            self._files.pwrite(fd, content, at)

    def clear(self, size: int, offset: int) -> bool:
        """Punch a hole; return False if the file system does not support it."""
        fd, at, _ = self._locate(offset)
        with suppress_errno(*CANNOT):
            self._files.punch(fd, at, size)
            return True
        return False

    def read(self, size: int, offset: int) -> bytes:
        fd, at, left = self.locate(offset)
        if size <= left:
            return self._files.pread(fd, size, at)
        content = bytearray(size)
        return bytes(content[: self.read_into(memoryview(content), offset)])

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill `view` from this offset of the artifact, and return the byte count. A short count means EOF."""
        done = 0
        while done < len(view):
            fd, at, left = self.locate(offset + done)
            count = os.preadv(fd, [view[done : done + left]], at)
            if not count:
                break
            done += count
        return done

    def sync(self, data_only: bool, chunks: Collection[int] | None = None) -> None:
        """Sync the files that contain these chunks, or all files."""
        for fd in sorted({self._locate(index * CHUNK_BYTES)[0] for index in chunks}) if chunks else self._fds:
            (self._files.fdatasync if data_only else self._files.fsync)(fd)

    def write_back(self, offset: int, size: int) -> None:
        """Start the write-back of a range, so that a later sync is faster."""
        while size > 0:
            fd, at, left = self._locate(offset)
            self._files.sync_file_range(fd, at, min(size, left))
            offset, size = offset + left, size - left

    def drop_cached(self, chunks: Iterable[int]) -> None:
        """Drop synced chunks from the page cache. Consecutive ones are dropped together, since a folio may span two."""
        for run in runs_of(sorted(chunks)):
            offset, size = run.first * CHUNK_BYTES, run.count * CHUNK_BYTES
            while size > 0:
                fd, at, left = self._locate(offset)
                self._files.drop_pages(fd, at, min(size, left))
                offset, size = offset + left, size - left

    def part(self, path: Path, size: int, offset: int) -> Path | None:
        """Return the separate staging file that holds exactly this range of the archive, or None."""
        paths = zip(_paths(path, self.parts), self.parts, strict=True)
        return next((each for each, part in paths if (part.begin, part.size) == (offset, size)), None)

    def files_by_chunks(self, total: int) -> list[tuple[int, int]]:
        """Return (first chunk, chunk count) per separately staged file, or for the whole artifact if it has none."""
        runs = [(part.begin // CHUNK_BYTES, chunk_count(part.end - part.begin)) for part in self.parts]
        return runs or [(0, total)]

    def replace(self, path: Path, begin: int, temp_file: Path, fd: int) -> None:
        """Sync a temp file and rename it over one of the data files. Raises OSError, and then keeps the old file."""
        old = self._locate(begin)[0]
        self._direct[old].end()
        size = self._files.fstat(old).st_size
        self._files.ftruncate(fd, size)
        _allocate(self._files, fd, size, [(0, size)])
        self._files.fsync(fd)
        self._files.rename(temp_file, (path, *_paths(path, self.parts))[self._fds.index(old)])
        os.dup2(fd, old, inheritable=False)  # concurrent readers never see a closed descriptor

    def locate(self, offset: int) -> tuple[int, int, int]:
        """End direct I/O and return (descriptor, file position, contiguous bytes) for reading at this offset."""
        fd, at, left = self._locate(offset)
        self._direct[fd].end()
        return fd, at, left

    def _locate(self, offset: int) -> tuple[int, int, int]:
        index = bisect_right(self._begins, offset) - 1
        if index >= 0 and offset < self.parts[index].end:
            part = self.parts[index]
            return self._fds[index + 1], offset - part.begin, part.end - offset
        next_begin = self._begins[index + 1] if index + 1 < len(self._begins) else 1 << 62
        return self._fds[0], offset, next_begin - offset


def allocate(files: FileLayer, path: Path, record: Record) -> None:
    """Create and preallocate an artifact's data files. Raises OSError, and then leaves none of them."""
    parts = parts_of(record)
    borders = [0, *(border for part in parts for border in (part.begin, part.end)), record.size]
    wanted = [(path, record.size, list(zip(borders[::2], borders[1::2], strict=True)))]
    wanted += [
        (each, p.end - p.begin, [(0, p.end - p.begin)]) for each, p in zip(_paths(path, parts), parts, strict=True)
    ]
    made: list[Path] = []
    try:
        for each, size, ranges in wanted:
            with opened(files, each, os.O_RDWR | os.O_CREAT | os.O_EXCL) as fd:
                made.append(each)
                _allocate(files, fd, size, [(begin, end) for begin, end in ranges if begin < end])
    except OSError:
        for each in made:
            discard_temp_file(files, each)
        raise


def _allocate(files: FileLayer, fd: int, size: int, ranges: list[tuple[int, int]]) -> None:
    with suppress_errno(*CANNOT):  # without preallocation, the file is only extended
        for begin, end in ranges:
            files.fallocate(fd, begin, end - begin)
        if ranges and ranges[-1][1] == size:
            return
    files.ftruncate(fd, size)


def are_there(files: FileLayer, path: Path, record: Record) -> bool:
    """Return whether each separately staged file of a directory has its full size and no other hard link."""
    for each, part in zip(_paths(path, parts := parts_of(record)), parts, strict=True):
        status = entry_status(files, each)
        if status is None or status.st_nlink != 1 or status.st_size != part.end - part.begin:
            return False
    return True


def remove_parts(files: FileLayer, path: Path, count: int = 0) -> None:
    """Delete a directory's separately staged files. The first `count` parts may already have been moved."""
    number = 0
    while remove_if_there(files, path.with_name(f"{path.name}.part{number}")) or number < count:
        number += 1


def _paths(path: Path, parts: Iterable[Part]) -> list[Path]:
    return [path.with_name(f"{path.name}.part{number}") for number, _ in enumerate(parts)]
