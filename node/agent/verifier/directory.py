"""Compares a directory with the stored listing of a snapshot. It blocks, so it runs in a thread.

A file is read again unless its stat proves that it is unchanged. The files that changed last are read in any case,
because a fault in change detection, or a wrong clock, affects those first.
"""

import os
import stat
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from pathlib import Path
from typing import NamedTuple

from node.base.files.exclusions import Scope, included_entries
from node.capture.watch.content import has_content
from storage.archive.tree import clamp_time_ns
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes, tick_of
from storage.blobstore.own_links import ctime_while_linked
from storage.errors import FileChangingError
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS, SQLITE_MAGIC, DatabaseFiles
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing
from storage.snapshots.stamps import stamp_of

NEWEST_FILES = 256  # are read whatever their stat says, as far as they fit into NEWEST_BYTES
NEWEST_BYTES = 64 << 20  # about 30 ms of hashing
UNFINISHED_LINE_BYTES = 1 << 20  # the most that the copy of an open table of rows leaves out
UNFINISHED = "~incomplete"  # ends the name under which a snapshot has a file that its program did not finish


class Written(NamedTuple):
    """The state in which a file differed from the listing. The mtime of a database covers its WAL and journal."""

    mtime_ns: int = 0
    size: int = 0


@dataclass
class Comparison:
    """One comparison of the directory `top` with a snapshot."""

    top: str
    listing: Listing
    taken_ns: int  # when the snapshot was committed
    restored_ns: int  # when `spore restore` finished writing the directory
    own: Collection[str]  # the agent's directories, if they are inside `top`
    hashed: dict[str, tuple[int, str]]  # the stamp and hash of each large file that a comparison has read
    until: float  # the monotonic time after which methods raise TimeoutError
    _differing: dict[str, Written] = field(default_factory=dict)

    def differences(self) -> dict[str, Written]:
        """Walk the directory, and return the files that a restore would not bring back as they are."""
        newest: list[tuple[int, int, str]] = []
        hiding: dict[int, bool] = {}  # by device: whether a write through a mapping changes no time
        for path, status in self._files():
            if not any(self._proves(entry, path, status) for entry in self._entries(path)):
                self._compare(path)
                continue
            if status.st_dev not in hiding:
                hiding[status.st_dev] = self._hides_writes(path)
            if hiding[status.st_dev]:
                self._compare(path)
                continue
            add = heappush if len(newest) < NEWEST_FILES else heappushpop
            add(newest, (status.st_ctime_ns, status.st_size, path))
        bytes_left = NEWEST_BYTES
        for _, size, path in sorted(newest, reverse=True):
            if size <= bytes_left:
                bytes_left -= size
                self._compare(path)
        return self._differing

    def unrepaired(self, earlier: Mapping[str, Written]) -> dict[str, Written]:
        """Return those of the `earlier` differences that remain, after the watch has read these files again."""
        for path, written in earlier.items():
            self._compare(path, written)
        return self._differing

    def has_file(self, path: str) -> bool:
        """Whether the listing of a share has one file. A share has the content of a symlink's target."""
        entry = self.listing.get(path)
        full = f"{self.top}/{path}"
        if entry is None or entry.type != "f":
            return entry is not None and os.path.islink(full) and entry.text == os.readlink(full)
        target = os.path.relpath(os.path.realpath(full), self.top)
        return self._proves(entry, path, Path(full).stat()) or self._has_content(target, entry)

    def _entries(self, path: str) -> list[Entry]:
        """Return a file's own entry, and those in which it or a directory above it is named `NAME~incomplete`."""
        paths = [path]
        original = path
        while original:
            copy = original + UNFINISHED
            while copy in self.listing:
                paths.append(copy + path.removeprefix(original))
                copy += UNFINISHED
            original = original.rpartition("/")[0]
        return list(filter(None, map(self.listing.get, paths)))

    def _files(self) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the files and symlinks that the ignore rules include. An unreadable directory is a difference."""
        folders: list[tuple[str, Scope]] = [("", ())]
        while folders:
            folder, outer = folders.pop()
            try:
                for path, found, scope in included_entries(self.top, folder, outer, self._is_covered):
                    try:
                        status = found.stat(follow_symlinks=False)
                    except FileNotFoundError:
                        continue
                    if stat.S_ISDIR(status.st_mode):
                        folders.append((path, scope))
                    elif stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFLNK):
                        yield path, status
            except FileNotFoundError:
                continue
            except OSError:
                self._check_time()
                self._differing[folder] = Written()

    def _is_covered(self, path: str, _found: object) -> bool:
        self._check_time()
        return path not in self.own

    def _check_time(self) -> None:
        if time.monotonic() > self.until:
            raise TimeoutError

    def _proves(self, entry: Entry, path: str, status: os.stat_result) -> bool:
        """Whether a regular file's stat proves that it has an entry's content."""
        if entry.type != "f" or entry.path in self.listing.index.open_files:
            return False
        if (entry.size, entry.mtime_ns) != (status.st_size, status.st_mtime_ns):
            return False
        if self.hashed.get(path) == (stamp_of(status), entry.text):
            return True
        if _is_racy(status, self.taken_ns):
            return False
        stamps = (stamp_of(status), stamp_of(status, ctime_while_linked(status)))
        return entry.stamp in stamps or status.st_ctime_ns <= self.restored_ns

    def _hides_writes(self, path: str) -> bool:
        try:
            with open_descriptor(f"{self.top}/{path}", FILE_FLAGS) as fd:
                return hides_writes(fd)
        except OSError:
            return True

    def _compare(self, path: str, earlier: Written | None = None) -> None:
        """Read a file or symlink, and note it unless the snapshot has it. A deleted one cannot be lost."""
        self._check_time()
        full = f"{self.top}/{path}"
        if path.endswith(SIDECARS) and path not in self.listing and _is_database(full.rpartition("-")[0]):
            database = path.rpartition("-")[0]
            if self._entries(database):
                self._compare(database)
            return
        written = Written()
        try:
            status = os.lstat(full)
            written = Written(status.st_mtime_ns, status.st_size)
            if stat.S_ISLNK(status.st_mode):
                is_stored = any(
                    entry.text == os.readlink(full) or (_was_read_again(entry, earlier) and written != earlier)
                    for entry in self._entries(path)
                )
            else:
                written, is_stored = self._read(path, status, earlier)
        except FileNotFoundError, NotADirectoryError:
            return
        except OSError, FileChangingError:
            is_stored = False
        if not is_stored:
            self._differing[path] = written

    def _read(self, path: str, status: os.stat_result, earlier: Written | None) -> tuple[Written, bool]:
        """Return a file's state, and whether the snapshot has all that was written to it before the question.

        Two kinds of file need not equal their copy: one that is being written, and a database that is in use. They
        count as stored once the watch has read them again, without its caches, in the `earlier` state or a later one.
        """
        full = f"{self.top}/{path}"
        is_database = _is_database(full)
        statuses = DatabaseFiles(full, flags=FILE_FLAGS).stat() if is_database else {}
        logs_ns = [log.st_mtime_ns for suffix, log in statuses.items() if suffix and log.st_size]
        written = Written(clamp_time_ns(max([status.st_mtime_ns, *logs_ns])), status.st_size)
        for entry in self._entries(path):
            if entry.type == "f" and _was_read_again(entry, earlier) and (is_database or written != earlier):
                return written, True
            if not logs_ns and self._has_content(path, entry):
                return written, True
        return written, False

    def _has_content(self, path: str, entry: Entry) -> bool:
        """Whether a file has an entry's bytes. An open one may also have the beginning of another line."""
        began_ns = time.time_ns()
        with open_descriptor(f"{self.top}/{path}", FILE_FLAGS) as fd:
            status = os.fstat(fd)
            extra_bytes_max = UNFINISHED_LINE_BYTES if path in self.listing.index.open_files else 0
            extra_bytes = status.st_size - entry.size
            if not 0 <= extra_bytes <= extra_bytes_max or b"\n" in os.pread(fd, extra_bytes, entry.size):
                return False
            is_worth_noting = status.st_size > NEWEST_BYTES and writer_of(fd) is not OpenState.PRESENT
            if not has_content(fd, entry):
                return False
        if is_worth_noting and not _is_racy(status, began_ns):
            self.hashed[path] = (stamp_of(status), entry.text)
        return True


def _was_read_again(entry: Entry, earlier: Written | None) -> bool:
    return earlier is not None and entry.mtime_ns >= earlier.mtime_ns


def _is_racy(status: os.stat_result, read_ns: int) -> bool:
    """Whether a write after a read could have left a file's times as they are. git calls this "racily clean"."""
    return read_ns < min(status.st_mtime_ns, status.st_ctime_ns) + tick_of(status.st_ctime_ns)


def _is_database(path: str) -> bool:
    """Whether a file is a SQLite database. It is empty until its first commit."""
    try:
        with open_descriptor(path, FILE_FLAGS) as fd:
            return os.pread(fd, len(SQLITE_MAGIC), 0) in (SQLITE_MAGIC, b"")
    except OSError:
        return False
