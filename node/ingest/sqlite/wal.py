"""Follows the commits in a SQLite write-ahead log without taking a lock (sqlite.org/fileformat2.html, section 4).

The writer can restart the log at any time, which begins a new *generation* of frames. The follower must then prove that
it read every earlier commit. It reports a gap unless one of these conditions holds:

- The wal-index counts commits (`iChange`, sqlite.org/walformat.html, section 2.1). The count matches the commits that
  were read, and the same process has kept the index open, so no recovery has reset the count.
- Salt-1 has grown by one, and the end of the previous generation is still in the file, with nothing newer after it.
- The database file has not been written. SQLite restarts a log only after a checkpoint has copied all of it.
"""

from __future__ import annotations

import fcntl
import os
import struct
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache

import numpy as np

from node.ingest.pages import BLOCK_PAGES, PageSet
from node.ingest.sqlite import locks
from storage.segments.format import PAGE_SIZES

HEADER_BYTES, FRAME_HEADER_BYTES, INDEX_BYTES = 32, 24, 48
MAGIC, VERSION = 0x377F0682, 3_007_000  # the lowest bit of the magic is set if the checksums are big-endian
READ_BYTES_MAX = 1 << 20
FIRST_READ_FRAMES = 4  # most polls find no new frame; each further read is twice as long
WORD = 0xFFFFFFFF
OPEN_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_INDEX = struct.Struct("=IIIBBHII8s8s8s")

Opener = Callable[[str], int]  # opens a database or one of its sidecar files for reading, or raises OSError


@dataclass(frozen=True, slots=True)
class Header:
    page_bytes: int
    salts: bytes
    checksum: tuple[int, int]
    order: str  # the byte order of the checksums, as numpy spells it

    @staticmethod
    def parse(raw: bytes) -> Header | None:
        """Parse a log's first bytes. Returns None if SQLite would treat the log as empty."""
        if len(raw) < HEADER_BYTES:
            return None
        magic, version, page_bytes, _, salts, first, second = struct.unpack(">4I8s2I", raw[:HEADER_BYTES])
        order = ">" if magic & 1 else "<"
        valid = magic & ~1 == MAGIC and version == VERSION and page_bytes in PAGE_SIZES
        if not valid or _checksum(struct.unpack(f"{order}6I", raw[:24])) != (first, second):
            return None
        return Header(page_bytes, salts, (first, second), order)

    @property
    def frame_bytes(self) -> int:
        return FRAME_HEADER_BYTES + self.page_bytes

    def offset(self, frames: int) -> int:
        """Return the offset of the frame that follows this many."""
        return HEADER_BYTES + frames * self.frame_bytes


@dataclass(frozen=True, slots=True)
class Index:
    """The header of a wal-index that a process has open."""

    process: int
    commits: int
    frames: int
    salts: bytes


def open_file(path: str) -> int:
    return os.open(path, OPEN_FLAGS)


def is_at(fd: int, path: str) -> bool:
    """Whether an open file has not been deleted. Its link count does not tell, because NFS only renames it."""
    try:
        return os.lstat(path).st_ino == os.fstat(fd).st_ino
    except FileNotFoundError:
        return False


def _checksum(words: tuple[int, ...]) -> tuple[int, int]:
    first = second = 0
    for at in range(0, len(words), 2):
        first = (first + words[at] + second) & WORD
        second = (second + words[at + 1] + first) & WORD
    return first, second


@cache
def _weights(words: int) -> np.ndarray:
    """Return the Fibonacci numbers from F(words + 1) down to F(0), which make the checksum a dot product."""
    numbers = [0, 1]
    for _ in range(words):
        numbers.append((numbers[-1] + numbers[-2]) & WORD)
    return np.array(numbers[::-1], np.uint32)


def _heads(raw: bytes, header: Header) -> np.ndarray:
    count, words = len(raw) // header.frame_bytes, header.frame_bytes // 4
    return np.frombuffer(raw, ">u4", count * words).reshape(count, words)[:, :6].astype(np.uint32)


def valid_frames(raw: bytes, header: Header, previous: tuple[int, int]) -> np.ndarray:
    """Return the headers of the leading frames whose salts and running checksum are valid, as rows of six words."""
    count, words = len(raw) // header.frame_bytes, header.frame_bytes // 4
    heads = _heads(raw, header)
    values = np.frombuffer(raw, f"{header.order}u4", count * words).reshape(count, words)
    before = np.vstack((np.array([previous], np.uint32), heads[:, 4:]))[:count]
    summed = np.hstack((values[:, :2], values[:, 6:]))  # the page number, the commit size and the page
    weights = _weights(summed.shape[1])
    first = summed @ weights[2:] + before @ weights[[2, 1]]
    second = summed @ weights[1:-1] + before @ weights[[1, 0]]
    salts = np.frombuffer(header.salts, ">u4")
    good = (heads[:, 0] > 0) & (heads[:, 2:4] == salts).all(axis=1) & (heads[:, 4] == first) & (heads[:, 5] == second)
    return heads[: count if good.all() else int(good.argmin())]


class WalFollower:
    """Follows one `-wal` file through its generations, and adds the pages of each commit to `changed`."""

    def __init__(self, database: str, changed: PageSet, opener: Opener = open_file) -> None:
        self._shm, self._changed, self._opener = f"{database}-shm", changed, opener
        self.fd = self._shm_fd = -1
        self.inode = 0
        self.total_frames = 0  # in all generations
        self.generation = self._polled = 0  # counts the restarts, now and at the last complete poll
        self._doubt = False  # the file does not prove that we saw the end of each generation since then
        self._commits = 0
        self._count: tuple[int, int] | None = None  # the index's process, and its commit count less ours
        self._file_bytes = 0
        self._begin(None)

    def _begin(self, header: Header | None) -> None:
        self.header, self.frames, self.generation = header, 0, self.generation + 1
        self.file_pages = 0  # the size of the database after the last commit; 0 if the log has none
        self._last_frame = b""  # the header of the last commit frame
        self._newest: dict[int, array[int]] = {}  # by block: the last committed frame of each page, counted from 1

    def open(self, fd: int) -> None:
        """Follow this descriptor. The position is kept if it is the same file as before `close`."""
        self.close()
        self.fd, inode = fd, os.fstat(fd).st_ino
        if inode != self.inode:
            self.forget()
        self.inode = inode

    def forget(self) -> None:
        self.inode, self._count = 0, None
        if self.header is not None:
            self._begin(None)

    def close(self) -> None:
        self._close_index()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def _close_index(self) -> None:
        self._count = None  # a later index may have the same inode, process and count
        if self._shm_fd >= 0:
            os.close(self._shm_fd)
            self._shm_fd = -1

    def pages(self) -> Iterator[int]:
        """Yield the pages whose newest version is in the log."""
        for block, frames in self._newest.items():
            yield from (block * BLOCK_PAGES + bit for bit, frame in enumerate(frames) if frame)

    def read(self, page: int) -> bytes | None:
        """Read a page, or return None if its newest version is in the database file."""
        frames = self._newest.get(page // BLOCK_PAGES)
        if self.header is None or frames is None or not frames[page % BLOCK_PAGES]:
            return None
        offset = self.header.offset(frames[page % BLOCK_PAGES] - 1) + FRAME_HEADER_BYTES
        return os.pread(self.fd, self.header.page_bytes, offset)

    def poll(self, *, deleted: bool = False) -> bool | None:
        """Read the new commits. Return whether the log proves that none was missed, or None to be polled again.

        Without that proof, the caller can still rely on an unchanged database file.
        """
        index, header = None if deleted else self._index(), self._header()
        if index is not None and (header is None or header.salts != index.salts):
            if index.frames:
                return None  # the log was restarted between the two reads
            index = None if header else index  # a restart has reached the index, but not yet the log
        if header != self.header:
            self._doubt |= not self._finish(header)
            self._begin(header)
        elif (index and index.frames < self.frames) or not self._is_last_frame_there():  # SQLite has discarded it
            self._doubt, self._count = True, None
            self._changed.update(self.pages())
            self._begin(header)
        self._scan(index.frames if index else None)
        self._file_bytes = os.fstat(self.fd).st_size
        if self._header() != header or (index is not None and index.frames != self.frames):
            return None
        proven, self._doubt = header is not None and not self._doubt, False
        restarted, self._polled = self._polled != self.generation, self.generation
        before = self._count
        if index is None:
            self._count = None if restarted else before
            return proven
        self._count = (index.process, (index.commits - self._commits) & WORD)
        counted = before is not None and before[0] == index.process > 0 and (restarted or header is None)
        return before == self._count if counted else proven

    def _header(self) -> Header | None:
        return Header.parse(os.pread(self.fd, HEADER_BYTES, 0))

    def _index(self) -> Index | None:
        """Read the wal-index, unless it is missing, is being changed, or may be left over from a crash."""
        if self._shm_fd < 0 or not is_at(self._shm_fd, self._shm):
            self._close_index()
            try:  # it stays open, because closing it would release the locks of this process's own copy through SQLite
                self._shm_fd = self._opener(self._shm)
            except (FileNotFoundError, PermissionError):
                return None
        kind, process = locks.holder(self._shm_fd, locks.CONNECTED)
        raw = os.pread(self._shm_fd, 2 * INDEX_BYTES, 0)
        if kind != fcntl.F_RDLCK or len(raw) < 2 * INDEX_BYTES or raw[:INDEX_BYTES] != raw[INDEX_BYTES:]:
            return None
        version, _, commits, ready, _, _, frames, _, _, salts, _ = _INDEX.unpack(raw[:INDEX_BYTES])
        return Index(process, commits, frames, salts) if ready and version == VERSION else None

    def _is_last_frame_there(self) -> bool:
        if self.header is None or not self.frames:
            return True
        return os.pread(self.fd, FRAME_HEADER_BYTES, self.header.offset(self.frames - 1)) == self._last_frame

    def _finish(self, successor: Header | None) -> bool:
        """Read the rest of a generation that has ended. Return whether the file proves that this was all of it."""
        ended = self.header
        if ended is None:
            return False
        valid = self._scan(None)
        after = os.pread(self.fd, FRAME_HEADER_BYTES, ended.offset(valid))
        if successor is None or not self.frames or not self._is_last_frame_there():
            return False
        size = os.fstat(self.fd).st_size
        if size < ended.offset(valid + 1) and (size < self._file_bytes or size != ended.offset(valid)):
            return False  # `journal_size_limit` has cut it off
        step = (int.from_bytes(successor.salts[:4]) - int.from_bytes(ended.salts[:4])) & WORD
        is_older = after[8:16] not in (successor.salts, ended.salts, bytes(8))
        return step == 1 and is_older and self._header() == successor

    def _scan(self, frames_max: int | None) -> int:
        """Apply the commits after our position. Return the number of valid frames, including uncommitted ones.

        The frames that a live index counts are not checked: after a rollback to a savepoint, some releases of SQLite
        commit frames without salts and checksums.
        """
        header, valid, count = self.header, self.frames, FIRST_READ_FRAMES
        if header is None:
            return 0
        previous = struct.unpack(">2I", self._last_frame[16:]) if self.frames else header.checksum
        uncommitted = array("I")
        while frames_max is None or valid < frames_max:
            count = min(count, READ_BYTES_MAX // header.frame_bytes, (frames_max or valid + count) - valid)
            raw = os.pread(self.fd, count * header.frame_bytes, header.offset(valid))
            if len(raw) < header.frame_bytes or (frames_max is None and raw[8:16] != header.salts):
                break
            if frames_max is not None and self._header() != header:
                break  # the log was restarted, so these unchecked frames may belong to the next generation
            heads = (valid_frames(raw, header, previous) if frames_max is None else _heads(raw, header)).tolist()
            for head in heads:
                uncommitted.append(max(0, head[0] - 1))
                if head[1]:
                    self._commit(uncommitted, head)
                    del uncommitted[:]
            valid += len(heads)
            if len(heads) < count:
                break
            previous, count = (heads[-1][4], heads[-1][5]), 2 * count
        return valid

    def _commit(self, pages: array[int], head: list[int]) -> None:
        for frame, page in enumerate(pages, self.frames + 1):
            if page // BLOCK_PAGES not in self._newest:
                self._newest[page // BLOCK_PAGES] = array("I", bytes(4 * BLOCK_PAGES))
            self._newest[page // BLOCK_PAGES][page % BLOCK_PAGES] = frame
        self._changed.update(pages)
        self.frames += len(pages)
        self.total_frames += len(pages)
        self._commits += 1
        self._last_frame = struct.pack(">6I", *head)
        if head[1] > self.file_pages > 0:  # SQLite does not write the new pages that it has freed again
            self._changed.update(range(self.file_pages, head[1]))
        self.file_pages = head[1]
