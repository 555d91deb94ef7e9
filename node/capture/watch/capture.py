"""Decides whether one changed file of a watched directory is read now, and under which name it is listed.

The copy of an unfinished file never displaces a version that its program closed. It is listed beside that version, as
`NAME~incomplete`. `file_store` and `databases` store the content.
"""

import errno
import math
import os
import stat
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from blake3 import blake3

from node.base.files.paths import name_of, parent_of
from node.capture.watch import content
from node.capture.watch.access import Access
from node.capture.watch.crash_damage import has_crash_damage, warn_once
from node.capture.watch.databases import Database, Databases
from node.capture.watch.deferral import CHANGING, NAME_TOO_LONG, OPEN, PACED, Deferred
from node.capture.watch.early_parts import EarlyParts
from node.capture.watch.file_store import RECENT_NS, FileStore, SourceFile
from node.capture.watch.lags import WatchedLags
from node.capture.watch.moment import Moment
from node.capture.watch.pacing import Pacing
from node.capture.watch.parts import Parts
from node.capture.watch.save_gate import SaveGate
from node.capture.watch.scan import NO_STAMP, OUTDATED
from node.capture.watch.settings import Settings
from node.capture.watch.withholding import Withholding
from node.ingest.files.formats import format_state
from node.saves.checkpoint_globs import selects
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.containers import State
from node.saves.growth import GrowingLogs, stays_empty
from node.saves.names import SAVE_ENDINGS, is_log, may_be_save
from node.saves.save_names import may_have_state
from node.sqlite.snapshot import SnapshotError
from protocol.clock import SECOND_NS
from protocol.errors import Code, Reason, reason_of
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes
from storage.blobstore.own_links import ctime_while_linked
from storage.errors import FileChangingError, NoSpaceError, StoreError, is_disk_full
from storage.snapshots.entries import Entry, path_problem
from storage.snapshots.listing import Listing
from storage.snapshots.packs import PACKED_BYTES_MAX
from storage.snapshots.stamps import stamp_of

ALWAYS_REREAD_BYTES = 64 << 20  # of a continuous file that changes in place


class Captured(NamedTuple):
    """A new entry for the listing, and what is known about the file that it was read from."""

    entry: Entry
    is_incomplete: bool = False  # a checkpoint file that its program never finished
    is_save: bool = False  # a whole checkpoint that is one file
    had_writer: bool = False  # it was read while it, or its database, was open for writing
    may_be_unclosed: bool = False  # it was closed recently, and nothing shows that its writer was not killed
    is_continuous: bool = False  # its program keeps writing it, and needs it as it is
    is_relocated: bool = False  # the listed content, in other parts
    copy_of: str = ""  # for an entry `NAME~incomplete`: the path of the unfinished file


class Capture:
    """Reads the files of one watched directory. `restored_ns` is when `spore restore` finished writing it, or 0."""

    def __init__(self, access: Access, listing: Listing, parts: Parts, early: EarlyParts, restored_ns: int) -> None:
        self._access = access
        self._listing = listing
        self._parts = parts
        self._restored_ns = restored_ns
        self._logs = GrowingLogs()
        self.settings = Settings(0, 0, 0)
        self.pacing = Pacing()
        self.files = FileStore(access, listing, parts, self.pacing, early)
        self.databases = Databases(access, listing, parts)
        self.lags = WatchedLags()
        self.save_gate = SaveGate(access.root)
        self.continuous: set[str] = set()  # as `spore run` has recorded them
        self.moment = Moment(access.root, listing)
        self.withholding = Withholding(access.root, listing)

    @property
    def live(self) -> set[str]:
        """The open logs, databases and continuous files."""
        return {*self.continuous, *self.pacing.next_copy_at}

    def unread_tails(self) -> dict[str, int]:
        """Return the sizes of the files that any snapshot must read. A large mapped file accompanies only a save."""
        sizes = self.moment.unread()
        for path in self.continuous & sizes.keys():
            if sizes[path] == self._listing.size_of(path) > ALWAYS_REREAD_BYTES:
                del sizes[path]
        return sizes

    def begin_update(self, settings: Settings, lost_parts: Collection[int]) -> None:
        """Apply the settings of the next update. No entry that it produces will use one of the lost parts."""
        self.settings = settings
        self.files.settings = settings
        self.files.lost = lost_parts
        self.pacing.followed_due_at = math.inf

    def end_update(self, pending: Collection[str]) -> None:
        """Free the state of the files and databases that are no longer written, so that memory stays bounded."""
        self.moment.clear()
        self.pacing.forget_idle(pending)
        self.databases.keep_only(self.pacing.next_copy_at)

    def read(self, folder_fd: int, path: str, database_stamp: int = 0, *, is_checked: bool = False) -> Captured:
        """Read a file, a symlink or a live SQLite database. `database_stamp` is nonzero if it has a WAL or journal.

        With `is_checked`, the caller checks the whole checkpoint or file set, so this file's quiet time and format are
        not checked. Raises Deferred, OSError for this file, and StoreError or StreamError for the agent's storage.
        """
        self._choose_parts(path)
        with _deferring(), ExitStack() as stack:
            try:
                fd, status = stack.enter_context(self._access.file(folder_fd, path))
            except BlockingIOError:
                raise Deferred(OPEN, 1.0) from None  # a file server holds a write lease
            except OSError as error:
                if error.errno != errno.ELOOP:
                    raise
                link = _read_symlink(folder_fd, path)
                self.moment.note_read(path, link.entry.mtime_ns)
                return link
            database = Database(folder_fd, path, status, database_stamp)
            if self.databases.is_live(fd, database):
                self.lags.note_change(path, fd, has_log=database_stamp != 0)
                return self._read_database(database, is_paced=database_stamp != 0 or not is_checked)
            return self._read_file(fd, path, status, is_checked)

    def read_early(self, path: str) -> None:
        """Store a closed file as an early part. Raises Deferred before the read, or else OSError and SporeError."""
        self._choose_parts(path)
        with self._access.folder(parent_of(path)) as folder_fd, self._access.file(folder_fd, path) as (fd, status):
            file = SourceFile(fd, path, status, writer_of(fd), is_early=True)
            if file.has_writer:
                raise Deferred(OPEN, 1.0)
            self._require_settled(file, time.time_ns() - status.st_ctime_ns)
            self.files.store_early(file)

    def relocate(self, folder_fd: int, old: Entry, leaving: Collection[int]) -> Entry | None:
        """Store a listed file again, as `FileStore.relocate` does."""
        self._choose_parts(old.path)
        return self.files.relocate(folder_fd, old, leaving)

    def _choose_parts(self, path: str) -> None:
        """Call this before a file's content is stored."""
        self._parts.withholds = self.withholding.covers(path)

    def read_small(self, path: str, planned: os.stat_result) -> bytes | None:
        """Return a small file's content if it is closed and whole, and still has the status `planned`."""
        with (
            suppress(OSError, FileChangingError),
            self._access.folder(parent_of(path)) as folder_fd,
            self._access.file(folder_fd, path) as (fd, _),
        ):
            data = os.pread(fd, planned.st_size, 0)
            is_closed = writer_of(fd) is OpenState.NONE
            if is_closed and len(data) == planned.st_size and stamp_of(os.fstat(fd)) == stamp_of(planned):
                state = format_state(data, planned.st_size, path)
                return None if state and state.damage else data
        return None

    def store_small(self, path: str, status: os.stat_result, data: bytes) -> Captured:
        """Store the result of `read_small` for a file that has been rewritten since."""
        self._choose_parts(path)
        extents = (self._parts.pack(path, status.st_mode, data),) if data else ()
        self.moment.note_read(path, status.st_ctime_ns)
        mode = stat.S_IMODE(status.st_mode)
        return Captured(Entry(path, OUTDATED, "f", mode, status.st_mtime_ns, blake3(data).hexdigest(), extents))

    def _read_database(self, database: Database, is_paced: bool) -> Captured:
        """Store a live database at its newest commit. Raises Deferred if it is not due, or if the copy fails.

        With `is_paced`, a busy database is copied only periodically, which bounds the disk reads.
        """
        path = database.path
        settings = self.settings
        self.moment.postpone_database(path, path in self.pacing.next_copy_at)
        if is_paced:
            why = self.databases.trouble(path) or PACED
            self.pacing.begin_copy(path, database.status.st_size, why, settings)
        began = time.monotonic()
        cpu_began = time.thread_time()
        try:
            retries = self.moment.follow_copies(path, self.live)
            entry = self.databases.store(database, self.files.reusable_entry(path), settings, retries)
        except SnapshotError:
            raise Deferred(self.databases.trouble(path), settings.live_seconds) from None
        self.moment.read_sizes[path] = math.inf
        self.lags.databases[path].copied_hash = entry.text
        if is_paced and self.databases.is_followed(path):
            self.pacing.note_followed(path, entry.size, began, time.thread_time() - cpu_began, settings)
        return Captured(entry)

    def _read_file(self, fd: int, path: str, status: os.stat_result, is_checked: bool) -> Captured:
        """Choose the rules for a regular file: it is unchanged, cut off by a crash, a log, open for writing, or closed.

        With `is_checked`, the caller has found the whole checkpoint or file set finished, so this file is not checked.
        """
        old = self.files.reusable_entry(path)
        if old is not None and self._has_only_new_stamp(fd, old, status):
            index = self._listing.index
            entry = old._replace(stamp=stamp_of(status), mode=stat.S_IMODE(status.st_mode))
            is_continuous = path in index.continuous and self.settings.is_attempt
            if is_continuous:
                self.files.pages.learn(fd, entry)
            return Captured(entry, path in index.incomplete, path in index.checkpoints, is_continuous=is_continuous)
        age_ns = time.time_ns() - status.st_ctime_ns
        file = SourceFile(fd, path, status, writer_of(fd))
        if has_crash_damage(old, status, self.settings.crash_noticed_ns):
            warn_once(self._access.root, path)
            return Captured(self.files.store_beside(file, self.path_of_copy(path)), copy_of=path)
        if self._is_log(file):
            self._require_log_due(file, old, age_ns, is_checked)
            entry = self._store_tail(file, old, partial(self.files.store, may_grow=True))
            return Captured(entry, had_writer=file.has_writer)
        if self._is_continuous(file):
            self.pacing.begin_copy(path, status.st_size, OPEN if file.has_writer else PACED, self.settings)
            entry = self._store_tail(file, old, self.files.store_continuous)
            return Captured(entry, had_writer=file.has_writer, is_continuous=True)
        if file.has_writer:
            if not stays_empty(path, status) or self._is_finished_version(self._listing.get(path)):
                raise Deferred(OPEN, 1.0)  # `unfinished` copies it if it stays open
            return Captured(self.files.store(file, may_grow=True), had_writer=True)  # such as a lock file
        if not is_checked:
            self._require_settled(file, age_ns)
            self.moment.postpone_if_later(file, old)
        return self._read_closed_file(file, old, age_ns, is_checked)

    def _has_only_new_stamp(self, fd: int, old: Entry, status: os.stat_result) -> bool:
        """Whether a file need not be read, because a restore or the agent's own hard link explains its new stamp.

        An equal size and mtime prove nothing if the file was open when it was read, or if its file system hides writes.
        """
        if (old.size, old.mtime_ns) != (status.st_size, status.st_mtime_ns) or old.stamp == OUTDATED:
            return False
        if old.path in self._listing.index.open_files or hides_writes(fd):
            return False
        is_as_restored = status.st_ctime_ns <= self._restored_ns
        return is_as_restored or stamp_of(status, ctime_while_linked(status)) == old.stamp

    def _is_continuous(self, file: SourceFile) -> bool:
        """Whether a file is recorded as continuous, or was so until its command ended and the record was deleted."""
        if file.path in self.continuous:
            return True
        has_ended = self.settings.is_attempt and not self.settings.is_supervised
        return has_ended and file.path in self._listing.index.continuous

    def _is_log(self, file: SourceFile) -> bool:
        """Whether a file is a log, which is useful at any length: it has a log's name, or is open and grows like one.

        A file that only grows like a log must start with its listed closed version, because it will displace that.
        """
        has_log_name = is_log(file.path)
        if has_log_name or file.writer is OpenState.NONE:
            self._logs.forget(file.path)
            return has_log_name
        self._logs.observe(file.fd, file.path, file.status)  # adds the file to `_logs` if it grows like a log
        if file.path not in self._logs:
            return False
        old = self._listing.get(file.path)
        if old is None or not self._is_finished_version(old):
            return True
        return file.status.st_size >= old.size and content.has_content(file.fd, old)

    def _require_log_due(self, file: SourceFile, old: Entry | None, age_ns: int, is_checked: bool) -> None:
        """Raise Deferred unless a log is read now. An open or large one is copied periodically, to bound the reads."""
        size = file.status.st_size
        may_be_open = file.has_writer or (file.writer is OpenState.UNKNOWN and age_ns < RECENT_NS)
        is_large_and_listed = old is not None and size > PACKED_BYTES_MAX  # its program may reopen it for every line
        if may_be_open or is_large_and_listed:
            self.pacing.begin_copy(file.path, size, PACED, self.settings)
        elif not is_checked:
            self._require_settled(file, age_ns)

    def _store_tail(self, file: SourceFile, old: Entry | None, store: Callable[[SourceFile], Entry]) -> Entry:
        """Store a log or a continuous file as far as it was written at the snapshot's moment."""
        began = time.monotonic()
        tail = self.moment.rewound(file, old)
        entry = store(tail)
        self.moment.note_tail(tail)
        self.pacing.note_copied(file.path, time.monotonic() - began, self.settings)
        return entry

    def _read_closed_file(self, file: SourceFile, old: Entry | None, age_ns: int, is_checked: bool) -> Captured:
        """Store a file without a known writer. One that is cut off is listed beside a finished version, if any.

        The kernel also closes the files of a killed program. A recent file may therefore be unfinished, unless its
        format proves that it is whole.
        """
        is_save, state = (False, State.UNKNOWN) if is_checked else self._check_format(file)
        is_abandoned = bool(state.damage)
        if is_abandoned and self._is_finished_version(old):
            entry = self.files.store_beside(file, self.path_of_copy(file.path))
            return Captured(entry, copy_of=file.path)
        is_save &= not is_abandoned
        if is_save:
            self.files.next_save.note_save(file.status.st_size)  # so that disk space stays free for the next one
        entry = self.files.store(file)
        self.moment.note_read(file.path, file.status.st_ctime_ns)
        was_open = file.path in self.pacing.unsettled.unsettled_since or file.path in self.pacing.next_copy_at
        may_be_unclosed = (age_ns < RECENT_NS or was_open) and state is not State.WHOLE
        return Captured(entry, is_incomplete=is_abandoned, is_save=is_save, may_be_unclosed=may_be_unclosed)

    def _require_settled(self, file: SourceFile, age_ns: int) -> None:
        """Raise Deferred if the kernel cannot tell whether a file has a writer, and the file has changed just now."""
        settle_seconds = self.settings.settle_seconds
        if file.writer is OpenState.UNKNOWN and 0 <= age_ns < settle_seconds * SECOND_NS:
            raise Deferred(CHANGING, settle_seconds - age_ns / SECOND_NS)

    def _check_format(self, file: SourceFile) -> tuple[bool, State]:
        """Return whether a closed file is a save, and whether it is whole. Most other files are not checked.

        A file that is cut off raises Deferred while it may yet be finished, and for as long as it would replace a
        whole save. Otherwise it counts as abandoned. In a run, only a shorter file never replaces a save. Any other
        keeps its name and is no checkpoint, because `spore run` has recorded the writes that may have been cut.
        """
        fd, path, status, *_ = file
        was_save = path in self._listing.index.checkpoints
        is_selected = selects(self.settings.checkpoint_globs, path)
        has_save_name = is_selected or may_be_save(path)
        replaces_finished = self._is_finished_version(self._listing.get(path))
        is_of_run = self.settings.is_attempt and may_have_state(path)
        if not (has_save_name or replaces_finished or is_of_run or path.endswith(".bin")):
            return False, State.UNKNOWN
        was_emptied = was_save and status.st_size == 0
        state = State.EMPTY if was_emptied else format_state(fd, status.st_size, path)
        is_save = has_save_name and (is_selected or state is not None or path.endswith(SAVE_ENDINGS))
        if state is None or not state.damage:
            return is_save, state or State.UNKNOWN
        quiet_seconds = max(0.0, time.time() - status.st_mtime)
        may_be_finished = quiet_seconds < self.settings.incomplete_seconds
        replaces_whole_save = was_save or (is_save and replaces_finished)
        if self.settings.is_attempt:
            may_be_finished &= self.settings.is_supervised or not self.settings.unstored  # else it is the last flush
            may_be_finished &= is_of_run or is_selected or replaces_finished  # a word in its name delays no file
            replaces_whole_save = replaces_finished and status.st_size < self._listing.size_of(path)
            is_save = False
        if may_be_finished or replaces_whole_save:
            raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, f"is incomplete: it {state.damage}"), 2.0)
        return is_save, State.UNKNOWN if self.settings.is_attempt else state

    def _is_finished_version(self, old: Entry | None) -> bool:
        """Whether a listed entry has content that its program closed, which an unfinished file must not displace."""
        index = self._listing.index
        if old is None or old.path in index.incomplete or old.path in index.open_files:
            return False
        return old.stamp != NO_STAMP and old.size > 0  # the copy of an open file has no stamp

    def path_of_copy(self, path: str) -> str:
        """Return `NAME~incomplete`, with a further suffix if a restore has created that. Raises Deferred."""
        copy = path + NEVER_FINISHED
        while os.path.lexists(f"{self._access.root}/{copy}"):
            copy += NEVER_FINISHED
        if path_problem(copy):
            raise Deferred(NAME_TOO_LONG, 10.0)
        return copy

    def copy(self, folder_fd: int, path: str, entry_path: str) -> Captured:
        """Copy a regular file as it is, even while it changes, as `entry_path`. Raises the same errors as `read`."""
        if path_problem(entry_path):
            raise Deferred(NAME_TOO_LONG, 10.0)
        self._choose_parts(path)
        with _deferring(), self._access.file(folder_fd, path) as (fd, status):
            file = SourceFile(fd, path, status, writer_of(fd))
            if not file.has_writer:
                with suppress(FileChangingError):  # a file at rest may be linked instead of copied
                    return Captured(self.files.store_beside(file, entry_path))
            try:
                entry = self.files.store_continuous(SourceFile(fd, entry_path, os.fstat(fd), file.writer))
            except NoSpaceError:
                has_paused = time.time_ns() - status.st_mtime_ns > SECOND_NS
                if not (self.settings.is_final and has_paused):
                    raise
                entry = self.files.store_beside(file._replace(writer=OpenState.NONE), entry_path)  # by a hard link
            return Captured(entry, had_writer=file.has_writer)


@contextmanager
def _deferring() -> Iterator[None]:
    """Turn the errors that concern only one file into Deferred, so that the update continues with the others."""
    try:
        yield
    except FileChangingError:
        raise Deferred(CHANGING, 0.2) from None
    except StoreError as error:
        if not is_disk_full(error):
            raise
        raise Deferred(reason_of(error), 5.0) from None  # smaller files may still fit


def _read_symlink(folder_fd: int, path: str) -> Captured:
    """Return the entry of a symlink itself. Its target is not read."""
    name = name_of(path)
    status = os.lstat(name, dir_fd=folder_fd)
    target = os.readlink(name, dir_fd=folder_fd)
    return Captured(Entry(path, stamp_of(status), "l", 0o777, status.st_mtime_ns, target))
