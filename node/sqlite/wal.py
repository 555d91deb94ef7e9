"""Follows the commits in a SQLite write-ahead log without taking a lock (sqlite.org/fileformat2.html, section 4).

The writer can restart the log at any time, which begins a new *generation* of frames. The follower must then prove that
it read every earlier commit. One of these conditions suffices:

- The wal-index counts commits (`iChange`, sqlite.org/walformat.html, section 2.1). The count matches the commits that
  were read, and the same process has kept the index open, so no recovery has reset the count.
- Salt-1 has grown by one, and the end of the previous generation is still in the file, with nothing newer after it.
- The database file has not been written. SQLite restarts a log only after a checkpoint has copied all of it.
  `DatabaseSource` checks this condition.

Some releases of SQLite, such as 3.40, can write an *unsalted commit* (wal.c). Once a transaction has overwritten one of
its own frames, `walEncodeFrame` leaves the salts and checksums of new frames zero. At the commit, `walRewriteChecksums`
fills them in from the overwritten frame onward. If `sqlite3WalSavepointUndo` has moved the end of the log before that
frame, the frames in between stay zero. The writer's connections see such a commit and all later ones, but a recovery
discards them. Only a wal-index tells them from leftovers, and `locking_mode=EXCLUSIVE` keeps the index in memory.
"""

import fcntl
import os
import struct
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

from node.sqlite import locks
from node.sqlite.journal import RECORDS_MAX, Transaction
from node.sqlite.pages import BLOCK_PAGES, PageSet
from node.sqlite.wal_format import (
    COMMIT_SIZE_WORD,
    FRAME_CHECKSUM,
    FRAME_COMMIT_SIZE,
    FRAME_HEADER_BYTES,
    FRAME_SALTS,
    HEADER_BYTES,
    INDEX_HEADER_BYTES,
    NO_SALTS,
    PAGE_WORD,
    WORD_MASK,
    Header,
    IndexFields,
    frame_headers,
    valid_frames,
)
from storage.blobstore.detaching import open_detached

READ_BYTES_MAX = 1 << 20
FIRST_READ_FRAMES = 4  # most polls find no new frame; each further read is twice as long

Opener = Callable[[str], int]  # opens a database or one of its sidecar files for reading, or raises OSError


def is_at(fd: int, path: str) -> bool:
    """Whether an open file is still at its path. The link count does not show a deletion, because NFS only renames."""
    try:
        return os.lstat(path).st_ino == os.fstat(fd).st_ino
    except FileNotFoundError:
        return False


def read_deleted_wal(fd: int) -> Transaction | None:
    """Return the pages of all frames, and the smallest size after a commit. None if the log is empty or too long.

    No frame is checked, because a page that is listed in vain costs only one more read.
    """
    header = Header.parse(os.pread(fd, HEADER_BYTES, 0))
    file_bytes = os.fstat(fd).st_size
    if header is None or file_bytes > header.offset(RECORDS_MAX):
        return None
    changes = Transaction(old_pages=WORD_MASK)
    for offset in range(HEADER_BYTES, file_bytes, header.frame_bytes):
        page, file_pages = divmod(int.from_bytes(os.pread(fd, 8, offset)), 1 << 32)
        changes.pages.append(max(0, page - 1))
        changes.old_pages = min(changes.old_pages, file_pages or WORD_MASK)
    return changes


class Continuity(Enum):
    """Whether the log proves that the follower has read every commit since its last complete poll."""

    PROVEN = auto()
    UNPROVEN = auto()  # a commit may have been missed, unless the database file was not written
    RACED = auto()  # the writer changed the log during the poll, which must be repeated


@dataclass(frozen=True, slots=True)
class IndexHeader:
    """The header of a wal-index that a process has open."""

    process: int  # not positive if the process is not visible from here
    commits: int
    frames: int  # the committed frames of the current generation
    salts: bytes


@dataclass(frozen=True, slots=True)
class CommitBalance:
    """The index's commit count minus the commits that the follower has read. It is constant while none is missed."""

    process: int  # the one that had the index open
    difference: int


class WalIndex:
    """Reads the `-shm` file. The file stays open: closing it would release the locks of a copy through SQLite."""

    def __init__(self, path: str, opener: Opener) -> None:
        self._path = path
        self._opener = opener
        self._fd = -1
        self.balance: CommitBalance | None = None  # at an earlier poll; None if there is none to compare with

    def close(self) -> None:
        """Close the file. The commit count of the index that is opened next cannot be compared with this one's."""
        self.balance = None  # a later index may have the same inode, process and count
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def read(self) -> IndexHeader | None:
        """Read the header of the index. Return None if there is no index that can be trusted at the moment.

        The header counts the committed frames and the commits, by which the follower proves that it has missed none.
        """
        if self._fd < 0 or not is_at(self._fd, self._path):
            self.close()
            try:
                self._fd = self._opener(self._path)
            except FileNotFoundError, PermissionError:
                return None
        lock_type, process = locks.holder(self._fd, locks.CONNECTED)
        fields = IndexFields.parse(os.pread(self._fd, 2 * INDEX_HEADER_BYTES, 0))
        if lock_type != fcntl.F_RDLCK:
            self.balance = None  # the next connection resets the count
            return None  # without a connection, the index may be left over from a crash
        if fields is None or not fields.is_initialized:
            return None
        return IndexHeader(process, fields.commits, fields.frames, fields.salts)


@dataclass(slots=True)
class Generation:
    """The commits that have been read from the log since its last restart. Pages count from 0."""

    number: int
    header: Header | None  # None while the log is empty
    frames: int = 0  # up to the last commit
    file_pages: int = 0  # the size of the database after the last commit; 0 if there is no commit
    last_commit: bytes = b""  # the header of the frame that ended the last commit
    _newest_frames: dict[int, array[int]] = field(default_factory=dict)  # by block: each page's frame from 1, or 0

    def add_commit(self, pages: array[int], last_frame: list[int]) -> None:
        """Advance past a commit, given the page of each of its frames and the header of its last frame.

        Each page's newest frame is noted, because that page must be read from the log and not from the database file.
        """
        for frame, page in enumerate(pages, self.frames + 1):
            block = page // BLOCK_PAGES
            if block not in self._newest_frames:
                self._newest_frames[block] = array("I", bytes(4 * BLOCK_PAGES))
            self._newest_frames[block][page % BLOCK_PAGES] = frame
        self.frames += len(pages)
        self.last_commit = struct.pack(">6I", *last_frame)
        self.file_pages = last_frame[COMMIT_SIZE_WORD]

    def newest_frame_of(self, page: int) -> int | None:
        """Return the last committed frame that has a page, counted from 0, or None if no frame has it."""
        frames = self._newest_frames.get(page // BLOCK_PAGES)
        if frames is None or not frames[page % BLOCK_PAGES]:
            return None
        return frames[page % BLOCK_PAGES] - 1

    def pages(self) -> Iterator[int]:
        """Yield the pages whose newest version is in the log, and so may be outdated in the database file."""
        for block, frames in self._newest_frames.items():
            for page, frame in enumerate(frames, block * BLOCK_PAGES):
                if frame:
                    yield page


@dataclass(slots=True)
class _Checked:
    """The follower's position in the proof that it has missed no commit."""

    generation: int = 0  # the number of the generation at the last complete poll
    has_unproven_end: bool = False  # a generation has ended since then, and the file does not prove that we read it all
    file_bytes: int = 0  # the size of the log at the last poll


class WalFollower:
    """Follows one `-wal` file through its generations, and adds the pages of each commit to `changed`."""

    def __init__(
        self,
        database: str,
        changed: PageSet,
        opener: Opener = open_detached,
        may_have_new_index: Callable[[], bool] = lambda: True,
    ) -> None:
        self._may_have_new_index = may_have_new_index
        self._changed = changed
        self._index = WalIndex(f"{database}-shm", opener)
        self._checked = _Checked()
        self.fd = -1
        self.inode = 0
        self.generation = Generation(1, None)
        self.has_unsalted_commit = False  # the last poll had no wal-index, and may have stopped before such a commit
        self.total_frames = 0  # read in all generations
        self._total_commits = 0

    def open(self, fd: int) -> None:
        """Follow this descriptor. The position is kept only if it is the same file as before `close`.

        A follower closes an idle database, and keeping the position saves reading its whole log again.
        """
        self.close()
        inode = os.fstat(fd).st_ino
        self.fd = fd
        if inode != self.inode:
            self.reset()
        self.inode = inode

    def reset(self) -> None:
        """Discard the position and the commit count, because the log that they describe is no longer at the path."""
        self.inode = 0
        self._index.balance = None
        if self.generation.header is not None:
            self._changed.update(self.generation.pages())  # the log may have been deleted without a checkpoint
            self._begin_generation(None)

    def close(self) -> None:
        """Close the log and its index, but keep the position in the log for the next `open`."""
        self._index.close()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def read(self, page: int) -> bytes | None:
        """Read a page's newest committed version from the log. Return None if that version is in the database file."""
        header = self.generation.header
        frame = self.generation.newest_frame_of(page)
        if header is None or frame is None:
            return None
        return os.pread(self.fd, header.page_bytes, header.offset(frame) + FRAME_HEADER_BYTES)

    def poll(self, *, deleted: bool = False) -> Continuity:
        """Read the new commits, and decide whether the log proves that none was missed.

        With `deleted`, the log is no longer at its path, so any wal-index there belongs to another log.
        """
        # The wal-index counts frames and commits. It can be used only if it describes the log that we read.
        index = None if deleted else self._index.read()
        header = self._read_header()
        if index is not None and (header is None or header.salts != index.salts):
            if index.frames:
                return Continuity.RACED  # the log was restarted between the two reads
            if header is not None:
                index = None  # a restart has reached the index, but not yet the log
        self._follow_restart(header, index)
        valid_count = self._read_commits(index.frames if index else None)
        self.has_unsalted_commit = index is None and self._finds_unsalted_commit(valid_count)
        self._checked.file_bytes = os.fstat(self.fd).st_size
        if self._read_header() != header:
            return Continuity.RACED
        if index is not None and index.frames != self.generation.frames:
            return Continuity.RACED
        return self._decide_continuity(index)

    def _follow_restart(self, header: Header | None, index: IndexHeader | None) -> None:
        """Begin a new generation if the writer has restarted the log, or SQLite has discarded commits that we read.

        A generation is the run of frames between two restarts. If its end cannot be proved, a commit may have been
        missed.
        """
        if header != self.generation.header:
            if not self._read_to_proven_end(successor=header):
                self._checked.has_unproven_end = True
            self._begin_generation(header)
            return
        index_has_fewer_frames = index is not None and index.frames < self.generation.frames
        if index_has_fewer_frames or not self._is_last_commit_in_file():
            # The discarded commits never took effect, so their pages must be read again.
            self._checked.has_unproven_end = True
            self._index.balance = None
            self._changed.update(self.generation.pages())
            self._begin_generation(header)

    def _decide_continuity(self, index: IndexHeader | None) -> Continuity:
        """End a complete poll: decide whether a commit may have been missed since the last one.

        Apart from unsalted commits, commits can be missed only if the log was restarted or is empty. The index's commit
        count then decides, provided that the same process has had the index open at both polls, because a recovery
        resets the count. Otherwise the log must not be empty, and the file must have shown the end of each earlier
        generation.
        """
        is_empty = self.generation.header is None
        was_restarted = self._checked.generation != self.generation.number
        is_proven = not is_empty and not self._checked.has_unproven_end and not self.has_unsalted_commit
        self._checked.generation = self.generation.number
        self._checked.has_unproven_end = False

        before = self._index.balance
        if self._may_have_new_index():  # the same process may have reconnected, even after `index` was read
            self._index.balance = None
        elif index is not None:
            balance = CommitBalance(index.process, (index.commits - self._total_commits) & WORD_MASK)
            self._index.balance = balance
            is_same_process = before is not None and index.process > 0 and before.process == index.process
            if is_same_process and (was_restarted or is_empty):
                is_proven = balance == before
        elif was_restarted:
            self._index.balance = None
        return Continuity.PROVEN if is_proven else Continuity.UNPROVEN

    def _begin_generation(self, header: Header | None) -> None:
        """Start again before the first frame of a log with this header, or of an empty log."""
        self.generation = Generation(self.generation.number + 1, header)

    def _read_header(self) -> Header | None:
        """Return the header that the log has now, or None if the log is empty."""
        return Header.parse(os.pread(self.fd, HEADER_BYTES, 0))

    def _is_last_commit_in_file(self) -> bool:
        """Whether the last commit frame that we read is neither overwritten nor cut off. True if we have read none."""
        generation = self.generation
        if generation.header is None or not generation.frames:
            return True
        offset = generation.header.offset(generation.frames - 1)
        return os.pread(self.fd, FRAME_HEADER_BYTES, offset) == generation.last_commit

    def _read_to_proven_end(self, successor: Header | None) -> bool:
        """Read the rest of a generation that has ended. Return whether the file proves that this was all of it.

        A restart need not truncate the log: the new generation overwrites the old one from the beginning
        (fileformat2.html, section 4.4). The proof holds if there was only one restart, and neither the new frames nor
        a truncation have reached the end of the old ones.
        """
        ended = self.generation.header
        if ended is None:
            return False
        valid_count = self._read_commits(None)
        end = ended.offset(valid_count)
        next_frame = os.pread(self.fd, FRAME_HEADER_BYTES, end)
        if successor is None or not self.generation.frames or not self._is_last_commit_in_file():
            return False
        size = os.fstat(self.fd).st_size
        has_next_frame = size >= end + ended.frame_bytes
        if not has_next_frame and (size < self._checked.file_bytes or size != end):
            return False  # `journal_size_limit` has cut it off
        if not successor.directly_follows(ended):
            return False
        if next_frame[FRAME_SALTS] in (successor.salts, ended.salts, NO_SALTS):
            return False  # only a leftover of an older generation, or the end of the file, marks the end
        return self._read_header() == successor  # no further restart has spoiled these reads

    def _read_commits(self, indexed_frames: int | None) -> int:
        """Apply the commits after our position. Return the number of valid frames, including uncommitted ones.

        `indexed_frames` is the number of frames that a live wal-index counts. Those are not checked: after a rollback
        to a savepoint, some releases of SQLite commit frames without salts and checksums.
        """
        header = self.generation.header
        if header is None:
            return 0
        valid_count = self.generation.frames
        uncommitted_pages = array("I")
        for frame in self._new_frames(header, indexed_frames):
            valid_count += 1
            uncommitted_pages.append(max(0, frame[PAGE_WORD] - 1))
            if frame[COMMIT_SIZE_WORD]:
                self._apply_commit(uncommitted_pages, frame)
                del uncommitted_pages[:]
        return valid_count

    def _new_frames(self, header: Header, indexed_frames: int | None) -> Iterator[list[int]]:
        """Yield the headers of the frames after our position, up to the number that a live wal-index counts.

        Without an index, only the salts and checksums tell a written frame from a torn one or a leftover.
        """
        position = self.generation.frames
        end = WORD_MASK if indexed_frames is None else indexed_frames
        checksum = struct.unpack(">2I", self.generation.last_commit[FRAME_CHECKSUM]) if position else header.checksum
        count = FIRST_READ_FRAMES
        while position < end:
            count = min(count, READ_BYTES_MAX // header.frame_bytes, end - position)
            raw = os.pread(self.fd, count * header.frame_bytes, header.offset(position))
            if len(raw) < header.frame_bytes:
                return
            if indexed_frames is None:
                if raw[FRAME_SALTS] != header.salts:
                    return
                frames = valid_frames(raw, header, checksum).tolist()
            else:
                if self._read_header() != header:
                    return  # the log was restarted, so these unchecked frames may belong to the next generation
                frames = frame_headers(raw, header).tolist()
            yield from frames
            if len(frames) < count:
                return
            position += count
            checksum = (frames[-1][4], frames[-1][5])
            count *= 2

    def _finds_unsalted_commit(self, valid_count: int) -> bool:
        """Whether the frames after the valid ones may belong to an unsalted commit, or to a commit that follows one.

        An open or rolled-back transaction also leaves frames without salts, but none of them ends a commit. The
        leftover of an unsalted commit from before a restart does count, because it looks like a new one.
        """
        header = self.generation.header
        if header is None:
            return False
        position = valid_count
        frame = os.pread(self.fd, FRAME_HEADER_BYTES, header.offset(position))
        follows_unsalted_commit = self.generation.last_commit[FRAME_SALTS] == NO_SALTS  # read with a wal-index
        if frame[FRAME_SALTS] != NO_SALTS and not follows_unsalted_commit:
            return False  # the end of the file, a torn frame or a leftover
        while frame[FRAME_SALTS] in (NO_SALTS, header.salts):
            if any(frame[FRAME_COMMIT_SIZE]):
                return True
            position += 1
            frame = os.pread(self.fd, FRAME_HEADER_BYTES, header.offset(position))
        return False

    def _apply_commit(self, pages: array[int], last_frame: list[int]) -> None:
        """Advance past a commit, and mark its pages as changed.

        All pages by which the database has grown count too: SQLite writes no frame for one that it has freed again.
        """
        pages_before = self.generation.file_pages
        self.generation.add_commit(pages, last_frame)
        self.total_frames += len(pages)
        self._total_commits += 1
        self._changed.update(pages)
        if 0 < pages_before < self.generation.file_pages:
            self._changed.update(range(pages_before, self.generation.file_pages))
