"""Finds the files of a watched directory that may have changed although their stamps have not.

A stamp proves nothing if the file had a writer when it was read, or if its file system hides writes through mappings
(`storage.blobstore.mappings`). Such a file gets the stamp `OUTDATED` when it has to be read again. The next scan then
reports it like any changed file, so it is pending until a snapshot has it.
"""

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from node.base.files.paths import parent_of
from node.capture.watch import content
from node.capture.watch.access import Access
from node.capture.watch.scan import OUTDATED
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes
from storage.errors import FileChangingError
from storage.portable.descriptors import open_descriptor
from storage.portable.file_systems import IN_MEMORY, OVERLAY, file_system_of
from storage.portable.no_follow import FILE_FLAGS
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import stamp_of

EVENTS_MAX = 100_000  # paths between two updates; beyond this, all files are suspect
OVERLAY_SAMPLES = 2  # files per directory that are asked for their layer's file system

_FileTest = Callable[[int, Entry], bool]  # takes an open file and its listed entry


class Rechecks:
    """Marks the outdated entries of one listing. `read_events` must pass all queued events to `note_event`."""

    def __init__(self, access: Access, listing: Listing, read_events: Callable[[], object]) -> None:
        self._access = access
        self._listing = listing
        self.read_events = read_events
        self.has_events = False  # inotify reports every close of a writer
        self.written: set[str] = set()  # the files that the last `mark_outdated` suspected of a write
        self._suspects: set[str] = set()  # files that had an event since they were last compared
        self._missed_events = True  # also while the agent was not running
        self._had_missed_events = False  # before the last scan

    def note_event(self, path: str) -> None:
        """Note that a file may have been written. The path "" means that events were lost, so any file may have."""
        if path and len(self._suspects) < EVENTS_MAX:
            self._suspects.add(path)
        else:
            self._missed_events = True

    def may_lack_events(self) -> bool:
        """Whether a file may have been written without an event, just before the last scan or since."""
        self.read_events()
        return self._missed_events or self._had_missed_events or not self.has_events

    def has_unlisted_writes(self) -> bool:
        """Whether the listing lacks a file that had an event just before the last scan, or since."""
        unlisted = (path for path in self.written | self._suspects if path not in self._listing)
        return any(os.path.lexists(f"{self._access.root}/{path}") for path in unlisted)

    def mark_outdated(self, is_full: bool, is_urgent: bool, stop: Callable[[], bool]) -> set[str]:
        """Mark the entries whose files must be read again despite an equal stamp, and return their directories.

        A full and urgent update answers a safety check, so it must miss no write. Other updates use cheaper tests.
        """
        is_safety_check = is_full and is_urgent
        open_file_test = _was_closed_or_differs if is_safety_check else _was_closed
        outdated = {path for path in self._listing.index.open_files if self._test_file(path, open_file_test)}
        suspects = self._take_suspects(is_full, is_safety_check)
        self.written = suspects
        for path in sorted(suspects - outdated):
            if stop():
                self._suspects |= suspects
                break
            if self._test_file(path, _has_hidden_write):
                outdated.add(path)
        for entry in filter(None, map(self._listing.get, outdated)):
            self._listing.put(entry._replace(stamp=OUTDATED))
        return {parent_of(path) for path in outdated}

    def _take_suspects(self, is_full: bool, is_safety_check: bool) -> set[str]:
        """Return the files that may have been written through a mapping since they were last compared.

        These have a writer or had an event. If events may be missing, all files in memory are suspect. The events are
        read last: the kernel queues a writer's close event before it stops counting that writer. A write through a
        mapping may leave the stamp unchanged, so the caller compares these files by content.
        """
        suspects = set()
        if is_full:
            test = _may_have_unseen_writer if is_safety_check else _has_writer
            suspects = {path for path in self._files_in_memory() if self._test_file(path, test)}
        self.read_events()
        if self._missed_events or (is_safety_check and not self.has_events):
            suspects = set(self._files_in_memory())
        suspects |= self._suspects
        self._suspects = set()
        self._had_missed_events = self._missed_events
        self._missed_events = False
        return suspects

    def _files_in_memory(self) -> Iterator[str]:
        """Yield the listed paths on file systems such as tmpfs, where a write through a mapping changes no time."""
        for folder, rows in self._listing.folders.items():
            if self._is_in_memory(folder):
                for name in rows:
                    yield joined(folder, name)

    def _is_in_memory(self, folder: str) -> bool:
        """Whether a directory's files are in memory. On overlayfs that depends on the layer, so files are sampled.

        The samples are the files that were listed last, because those are the most likely to be in the upper layer.
        """
        try:
            with self._access.folder(folder) as fd:
                file_system = file_system_of(fd)
        except OSError:
            return False  # the scan reports it
        if file_system != OVERLAY:
            return file_system in IN_MEMORY
        folders = self._listing.folders
        newest_first = (joined(folder, name) for name in reversed(folders[folder]))
        files = (path for path in newest_first if path not in folders)
        samples = islice(files, OVERLAY_SAMPLES)
        return any(self._test_file(path, _hides_writes, only_if_same_stamp=False) for path in samples)

    def _test_file(self, path: str, test: _FileTest, only_if_same_stamp: bool = True) -> bool:
        """Open a listed file and return the result of a test. A read error in the test counts as True, to be safe.

        Return False for a file that cannot be opened or has another stamp, because the scan deals with those.
        """
        entry = self._listing.get(path)
        if entry is None or entry.type != "f":
            return False
        folder, _, name = path.rpartition("/")
        with suppress(OSError, FileChangingError), self._access.folder(folder) as folder_fd:
            status = os.lstat(name, dir_fd=folder_fd)
            if not stat.S_ISREG(status.st_mode) or (only_if_same_stamp and stamp_of(status) != entry.stamp):
                return False
            with open_descriptor(name, FILE_FLAGS, dir_fd=folder_fd) as fd:
                try:
                    return test(fd, entry)
                except OSError:
                    return True
        return False


def _hides_writes(fd: int, _entry: Entry) -> bool:
    return hides_writes(fd)


def _has_writer(fd: int, _entry: Entry) -> bool:
    return writer_of(fd) is OpenState.PRESENT


def _may_have_unseen_writer(fd: int, _entry: Entry) -> bool:
    """Whether a file may have been written without an event, so that a safety check must compare its content.

    An open writer has sent none yet, a write through another hard link causes none here, and overlayfs sends none when
    a mapping ends.
    """
    return os.fstat(fd).st_nlink > 1 or file_system_of(fd) == OVERLAY or writer_of(fd) is not OpenState.NONE


def _was_closed(fd: int, entry: Entry) -> bool:
    """Whether a file that was copied while it was open has no writer now, so that its final state can be read."""
    return not _has_writer(fd, entry)


def _was_closed_or_differs(fd: int, entry: Entry) -> bool:
    """Whether a file that was copied while it was open has been closed since, or no longer has the copied content."""
    return _was_closed(fd, entry) or not content.has_content(fd, entry)


def _has_hidden_write(fd: int, entry: Entry) -> bool:
    """Whether a file's content differs from its entry, on a file system where the stamp cannot show that."""
    return hides_writes(fd) and not content.has_content(fd, entry)
