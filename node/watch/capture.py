"""Turns one file of a watched directory into an entry, or says why it has to wait."""

from __future__ import annotations

import errno
import os
import sqlite3
import stat
import time
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from node.ingest.checkpoints.containers import State, state_of
from node.ingest.checkpoints.ingest import INCOMPLETE_SECONDS
from node.ingest.checkpoints.names import ROW_ENDINGS, SAVE_ENDINGS, is_log, may_be_save
from node.ingest.sqlite.openers import opened_here
from node.ingest.sqlite.snapshot import TICK_NS, SnapshotError, snapshot_database
from node.ingest.stability import is_database
from node.watch import content
from node.watch.access import FILE_FLAGS, Access
from node.watch.checkpoints import NEVER_FINISHED
from node.watch.content import Content
from node.watch.parts import Parts
from node.watch.scan import stamp_of
from protocol.errors import Code, Reason, reason_of
from protocol.steps import step_of
from storage.blobstore.leases import OpenState, writer_of
from storage.errors import FileChangingError, NoSpaceError
from storage.mounts import network_file_system
from storage.portable.sqlite_files import DatabaseFiles, remove_database
from storage.snapshots.entries import HOLE, Entry, path_problem
from storage.snapshots.listing import Listing
from storage.snapshots.packs import PACKED_BYTES_MAX

SECOND_NS = 10**9
RECENT_NS = 60 * SECOND_NS  # an older small file is not checked for writers
OPEN_SECONDS = 30.0  # a file that stays open for longer is copied as it is, unless it is a checkpoint
BYTES_PER_SECOND = 10_000_000  # the average rate at which one open file or live database is reread
LIVE_SECONDS = 600.0  # such a file is polled until it has not changed for this long
LINE_BYTES_MAX = 1 << 20
INODES_MAX = 10_000  # large files whose inode is remembered

OPEN = Reason(Code.FILE_IN_USE, "is open for writing")
CHANGING = Reason(Code.FILE_CHANGING, "is still changing")
CUT_OFF = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete: it is cut off")
PACED = Reason(Code.QUEUED, "has changed since its last copy, and is copied periodically")


class Deferred(Exception):
    """A file or checkpoint cannot be taken now. Its previous entry stays in the listing."""

    def __init__(self, why: Reason, seconds: float) -> None:
        super().__init__(why)
        self.why, self.seconds = why, seconds


class Taken(NamedTuple):
    entry: Entry
    incomplete: bool = False  # a checkpoint file that its program never finished
    is_open: bool = False  # its writer may not have produced a consistent state
    is_save: bool = False  # a whole checkpoint that is one file
    is_doubtful: bool = False  # it was closed recently, and nothing shows that its writer was not killed
    is_moved: bool = False  # the listed content, in other parts
    copy_of: str = ""  # the unfinished file that this entry has, beside the entry with that file's last whole version


class _Content(NamedTuple):
    """The result of checking a closed file's format."""

    is_save: bool = False
    is_proven: bool = False
    is_abandoned: bool = False  # it was cut off long ago


@dataclass(frozen=True, slots=True)
class Settings:
    """The circumstances of one update of the listing."""

    settle_seconds: float  # without a lease or a completion marker, this much quiet counts as finished
    live_seconds: float  # the shortest time between two copies of an open log or a live database
    copy_max_bytes: int
    urgent: bool = False  # somebody waits for the snapshot, so nothing is paced
    stop: Callable[[], bool] = lambda: False
    incomplete_seconds: float = INCOMPLETE_SECONDS  # then a checkpoint that seems incomplete is stored as it is
    is_supervised: bool = False  # `spore run` is running a command in the directory, and records unclosed files


class Capture:
    """Reads the files of one watched directory. `restored_ns` is when `spore restore` finished writing it, or 0."""

    def __init__(self, access: Access, listing: Listing, parts: Parts, restored_ns: int) -> None:
        self._access, self._listing, self._parts, self._restored_ns = access, listing, parts, restored_ns
        self.settings = Settings(0, 0, 0)
        self.live: dict[str, float] = {}  # open files and live databases, and when each may be copied again
        self.lost: Collection[int] = ()  # parts that no new entry may use
        self.linked: dict[str, os.stat_result] = {}  # large files with hard links; the caller removes written ones
        self._open_since: dict[str, float] = {}
        self._inodes: dict[str, int] = {}

    def take(self, folder_fd: int, path: str, database_stamp: int = 0, *, checked: bool = False) -> Taken:
        """Read a file or symlink. `checked` skips the tests that its checkpoint directory has passed.

        Raises Deferred, OSError for this file, and StoreError or StreamError for the agent's storage.
        """
        try:
            return self._take(folder_fd, path, database_stamp, checked)
        except FileChangingError:
            raise Deferred(CHANGING, 0.2) from None
        except NoSpaceError as error:  # smaller files may still fit
            raise Deferred(reason_of(error), 5.0) from None

    def _take(self, folder_fd: int, path: str, database_stamp: int, checked: bool) -> Taken:
        name = path.rpartition("/")[2]
        try:
            fd = os.open(name, FILE_FLAGS, dir_fd=folder_fd)
        except BlockingIOError:
            raise Deferred(OPEN, 1.0) from None  # a file server holds a write lease
        except OSError as error:
            if error.errno != errno.ELOOP:
                raise
            status, target = os.lstat(name, dir_fd=folder_fd), os.readlink(name, dir_fd=folder_fd)
            return Taken(Entry(path, stamp_of(status), "l", 0o777, status.st_mtime_ns, target))
        try:
            status = os.fstat(fd)
            if not stat.S_ISREG(status.st_mode):
                raise FileChangingError("it was replaced")
            self._access.check(fd, status)
            if not database_stamp:
                return self._take_file(fd, path, status, checked)
        finally:
            os.close(fd)  # before a database is copied, because it would release SQLite's locks
        return Taken(self._take_database(folder_fd, path, status, database_stamp))

    def _take_file(self, fd: int, path: str, status: os.stat_result, checked: bool) -> Taken:
        old, index, size = self._reusable(path), self._listing.index, status.st_size
        if (
            old is not None
            and (old.size, old.mtime_ns) == (size, status.st_mtime_ns)
            and (status.st_ctime_ns <= self._restored_ns or self._was_unlinked(old, status))
        ):
            entry = old._replace(stamp=stamp_of(status), mode=stat.S_IMODE(status.st_mode))
            return Taken(entry, path in index.incomplete, is_save=path in index.checkpoints)
        age_ns, log = time.time_ns() - status.st_ctime_ns, is_log(path)
        was_written = age_ns < RECENT_NS or path in self.live or path in self._open_since
        writer = writer_of(fd) if was_written or size > PACKED_BYTES_MAX or log else OpenState.NONE
        is_open = writer is OpenState.PRESENT or (log and writer is OpenState.UNKNOWN and age_ns < RECENT_NS)
        if is_open:
            self._admit_open(fd, path, size, log)
        elif log and old is not None and size > PACKED_BYTES_MAX:  # its program may reopen it for every line
            self._pace(path, size)
        elif not checked:
            self._open_since.pop(path, None)
            if writer is OpenState.UNKNOWN and 0 <= age_ns < self.settings.settle_seconds * SECOND_NS:
                raise Deferred(CHANGING, self.settings.settle_seconds - age_ns / SECOND_NS)
        if log:
            return Taken(self._store(fd, path, path, status, writer, is_open))
        found = _Content() if checked or is_open else self._check_format(fd, path, status)
        if (found.is_abandoned or is_open) and self._would_displace(fd, old, size, is_open):
            copy = path + NEVER_FINISHED
            if path_problem(copy):
                raise Deferred(OPEN if is_open else CUT_OFF, 10.0)
            return Taken(self._store(fd, path, copy, status, writer, is_open), is_open=is_open, copy_of=path)
        entry = self._store(fd, path, path, status, writer, is_open)
        is_save = found.is_save and not found.is_abandoned
        return Taken(entry, found.is_abandoned, is_open, is_save, was_written and not (is_open or found.is_proven))

    def _store(self, fd: int, path: str, name: str, status: os.stat_result, writer: OpenState, is_open: bool) -> Entry:
        """Store the content of the file `path`, and return it as the entry `name`."""
        old, size, log = self._reusable(name), status.st_size, is_log(path)
        if old is not None and name != path and old.stamp == stamp_of(status):
            return old
        is_alike = old is not None and (old.size, old.mtime_ns) == (size, status.st_mtime_ns)
        age_ns = time.time_ns() - status.st_ctime_ns
        if not is_open and 0 <= age_ns < TICK_NS:
            time.sleep((TICK_NS - age_ns) / SECOND_NS)  # a write in the same clock tick would not change the stamp
        # A partial last line would corrupt the row that a resumed run appends.
        end = _end_of_rows(fd, size) if writer is OpenState.PRESENT and path.endswith(ROW_ENDINGS) else size
        text, extents = self._read(fd, path, status, end, old, is_alike)
        after = os.fstat(fd)
        has_grown = log and after.st_size > size
        if not has_grown and (after.st_size, after.st_mtime_ns) != (size, status.st_mtime_ns):
            raise FileChangingError("it changed while it was read")
        is_coarse = not status.st_mtime_ns % SECOND_NS and not status.st_ctime_ns % SECOND_NS and age_ns < 2 * SECOND_NS
        stamp = 0 if end < size or (is_open and not log) or is_coarse else stamp_of(status)
        if stamp and size > PACKED_BYTES_MAX and not has_grown and after.st_nlink > status.st_nlink:
            stamp, self.linked[path] = stamp_of(after), after
        return Entry(name, stamp, "f", stat.S_IMODE(status.st_mode), status.st_mtime_ns, text, extents)

    def _is_finished(self, old: Entry | None) -> bool:
        """Whether an entry has content that its program closed. The copy of an open file has no stamp."""
        return old is not None and bool(old.stamp and old.size) and old.path not in self._listing.index.incomplete

    def _would_displace(self, fd: int, old: Entry | None, size: int, is_open: bool) -> bool:
        """Whether an unfinished file would take the place of a finished version, rather than add to it."""
        if old is None or not self._is_finished(old) or is_database(fd):
            return False
        return not (is_open and size >= old.size and content.has_content(fd, old))

    def _was_unlinked(self, old: Entry, status: os.stat_result) -> bool:
        """Whether the agent's deletion of its hard link explains a new ctime, so that the file need not be reread."""
        linked = self.linked.pop(old.path, None)
        if linked is None or stamp_of(linked) != old.stamp:
            return False
        return status.st_ino == linked.st_ino and status.st_nlink < linked.st_nlink

    def _reusable(self, path: str) -> Entry | None:
        old = self._listing.get(path)
        return None if old is None or old.type != "f" or any(each[0] in self.lost for each in old.extents) else old

    def _admit_open(self, fd: int, path: str, size: int, log: bool) -> None:
        """Raise Deferred unless a file that is open for writing is due to be copied as it is."""
        now = time.monotonic()
        if not log and not is_database(fd):  # a database without a journal is between two transactions
            waited = now - self._open_since.setdefault(path, now)
            if waited < OPEN_SECONDS or path.endswith(SAVE_ENDINGS) or path in self._listing.index.checkpoints:
                raise Deferred(OPEN, 1.0)
        self._pace(path, size, PACED if log or is_database(fd) else OPEN)

    def _pace(self, path: str, size: int, why: Reason = PACED) -> None:
        now = time.monotonic()
        if now < self.live.get(path, now) and not self.settings.urgent:
            raise Deferred(why, self.live[path] - now)
        self.live[path] = now + max(self.settings.live_seconds, size / BYTES_PER_SECOND)

    def forget_idle(self, pending: Collection[str]) -> None:
        """Stop tracking the files that are no longer written."""
        oldest = time.monotonic() - LIVE_SECONDS
        self.live = {path: due for path, due in self.live.items() if due > oldest}
        self._open_since = {path: since for path, since in self._open_since.items() if path in pending}
        if len(self._inodes) > INODES_MAX:
            self._inodes.clear()
            self.linked.clear()

    def _check_format(self, fd: int, path: str, status: os.stat_result) -> _Content:
        """Check a closed file that may be a save, or that replaces a finished version.

        Raises Deferred if it is cut off, and either may yet be finished or would replace a whole save.
        """
        was_save, old = path in self._listing.index.checkpoints, self._listing.get(path)
        is_named, replaces = may_be_save(path), self._is_finished(old)
        if not (is_named or replaces or path.endswith(".bin")):
            return _Content()
        state = State.EMPTY if was_save and not status.st_size else state_of(fd, status.st_size, path)
        is_save = is_named and (state is not None or path.endswith(SAVE_ENDINGS))
        if state is None or not state.damage:
            return _Content(is_save, is_proven=state is State.WHOLE)
        is_recent = max(0.0, time.time() - status.st_mtime) < self.settings.incomplete_seconds
        if is_recent or was_save or (is_save and replaces):
            raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, f"is incomplete: it {state.damage}"), 2.0)
        return _Content(is_save, is_abandoned=True)

    def _read(self, fd: int, path: str, status: os.stat_result, end: int, old: Entry | None, alike: bool) -> Content:
        if old is not None and old.extents:
            if (alike or end == old.size <= PACKED_BYTES_MAX) and end == old.size and content.has_content(fd, old):
                return old.text, old.extents
            may_have_grown = end > old.size and not path.endswith(SAVE_ENDINGS) and not _has_holes(old)
            if may_have_grown and content.data_ranges(fd, status) == [(0, status.st_size)]:
                grown = content.store_tail(self._parts, fd, old, content.worth_keeping(old.extents), end)
                if grown is not None:
                    return grown
        if 0 < end <= content.BLOCK_BYTES and end <= status.st_blocks * 512:  # nearly all files
            piece = os.pread(fd, end, 0)
            if len(piece) == end:
                return blake3(piece).hexdigest(), (self._parts.pack(path, status.st_mode, piece),)
        ranges = content.data_ranges(fd, status) if end == status.st_size else [(0, end)] * bool(end)
        may_grow = path in self.live or (is_log(path) and time.time_ns() - status.st_mtime_ns < RECENT_NS)
        if end <= PACKED_BYTES_MAX or ranges != [(0, status.st_size)] or may_grow:
            return content.store(self._parts, fd, path, status.st_mode, ranges, end)
        # A hard link does not protect a file from a program that rewrites it in place.
        # Most libraries rewrite a save in place, whereas safetensors replaces the file.
        is_rewritten = may_be_save(path) and not path.endswith(".safetensors")
        is_likely = old is not None or (is_rewritten and step_of(path) is None)
        in_place = is_likely and self._inodes.get(path, status.st_ino) == status.st_ino
        self._inodes[path] = status.st_ino
        copy_max_bytes = end if in_place else self.settings.copy_max_bytes
        number, text = self._parts.file(fd, Path(self._access.root, path), status, copy_max_bytes)
        return text, ((number, 0, end),)

    def relocate(self, folder_fd: int, old: Entry, leaving: Collection[int]) -> Entry | None:
        """Store an entry's content again, outside these parts. None if the file no longer starts with that content."""
        with suppress(OSError, FileChangingError):
            fd = os.open(old.path.rpartition("/")[2], FILE_FLAGS, dir_fd=folder_fd)
            try:
                status = os.fstat(fd)
                self._access.check(fd, status)
                if not stat.S_ISREG(status.st_mode) or status.st_size < old.size:
                    return None
                if stamp_of(status) != old.stamp and not content.has_content(fd, old):
                    return None
                if len(old.extents) == 1 and status.st_size == old.size:
                    found: Content | None = self._read(fd, old.path, status, old.size, None, alike=False)
                elif _has_holes(old):
                    found = content.store(self._parts, fd, old.path, old.mode, content.ranges_of(old), old.size)
                else:
                    kept = next(at for at, extent in enumerate(old.extents) if extent[0] in leaving)
                    found = content.store_tail(self._parts, fd, old, kept, old.size)
            finally:
                os.close(fd)
            if found is not None and found[0] == old.text:
                return old._replace(extents=found[1])
        return None

    def _take_database(self, folder_fd: int, path: str, status: os.stat_result, stamp: int) -> Entry:
        """Store a consistent copy of a SQLite database that has a WAL or a journal."""
        mode, began_ns = stat.S_IMODE(status.st_mode), time.time_ns()
        if not status.st_size:  # its first transaction is not committed yet
            return Entry(path, stamp, "f", mode, status.st_mtime_ns, blake3().hexdigest())
        self._pace(path, status.st_size)
        files = DatabaseFiles(path.rpartition("/")[2], folder_fd, FILE_FLAGS)
        mtime_ns = max((each.st_mtime_ns for each in files.stat().values()), default=began_ns)
        copy = self._parts.blobstore.temp_file(2 * status.st_size)
        try:
            self._copy_database(files, Path(self._access.root, path), status, copy)
            with open(copy, "rb") as file:
                old, copied = self._reusable(path), os.fstat(file.fileno())
                if (
                    old is not None
                    and old.extents
                    and old.size == copied.st_size
                    and content.has_content(file.fileno(), old)
                ):
                    text, extents = old.text, old.extents
                elif copied.st_size > PACKED_BYTES_MAX:
                    number, text = self._parts.file(file.fileno(), copy, copied, 0)
                    extents = ((number, 0, copied.st_size),)
                else:
                    whole = [(0, copied.st_size)]
                    text, extents = content.store(self._parts, file.fileno(), path, mode, whole, copied.st_size)
        except SnapshotError as error:
            raise Deferred(reason_of(error), self.settings.live_seconds) from None
        finally:
            remove_database(copy)
        return Entry(path, stamp if abs(began_ns - mtime_ns) > TICK_NS else 0, "f", mode, mtime_ns, text, extents)

    def _copy_database(self, files: DatabaseFiles, source: Path, status: os.stat_result, copy: Path) -> None:
        """Use SQLite on the source only if that is safe; otherwise on a copy of its files.

        SQLite opens paths, which another user could redirect, and must not open a database that another host uses.
        """
        stop, is_shared = self.settings.stop, network_file_system(source) is not None
        if not self._access.user and (not is_shared or opened_here(source)):
            with suppress(SnapshotError):  # such as the hot journal of a killed writer, which the copy can roll back
                if snapshot_database(source, copy, stop=stop).source.database.inode == status.st_ino:
                    return
            remove_database(copy)
        scratch = self._parts.blobstore.temp_file(status.st_size)
        try:
            before = files.stat()
            if stop() or {each.st_uid for each in before.values()} - {status.st_uid, self._access.user}:
                raise Deferred(Reason(Code.PERMISSION_DENIED, "has a WAL or journal of another user"), 5.0)
            if before[""].st_ino != status.st_ino or not files.copy(scratch, before, wal_may_grow=True):
                raise Deferred(CHANGING, 0.2)
            _recover(scratch)
            snapshot_database(scratch, copy, stop=stop)
        finally:
            remove_database(scratch)


def _recover(database: Path) -> None:
    """Let SQLite roll back a private copy's journal. `snapshot_database` reports it if the copy is damaged."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA schema_version").fetchall()


def _has_holes(entry: Entry) -> bool:
    return any(extent[0] == HOLE for extent in entry.extents)


def _end_of_rows(fd: int, size: int) -> int:
    """Return the offset after the last complete line, or `size` if that line is very long."""
    start = max(0, size - LINE_BYTES_MAX)
    found = os.pread(fd, size - start, start).rfind(b"\n")
    return size if found < 0 and start else start + found + 1
