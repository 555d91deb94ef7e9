"""Finds the files of a watched directory that may have changed although their stamps have not.

A stamp proves nothing if the file had a writer when it was read, or if its file system hides writes through mappings
(`storage.blobstore.mappings`). Such a file gets the stamp `OUTDATED` when it has to be read again. The next scan then
reports it like any changed file, so it is pending until a snapshot has it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from node.watch import content
from node.watch.access import FILE_FLAGS, Access
from node.watch.scan import stamp_of
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import IN_MEMORY, OVERLAY, hides_writes
from storage.errors import FileChangingError
from storage.files import file_system_of
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

OUTDATED = 1  # matches no file. Unlike 0, it does not say that the entry is the copy of an open file.
EVENTS_MAX = 100_000  # paths between two updates; beyond this, all files are suspect
OVERLAY_SAMPLES = 2  # files per directory that are asked for their layer's file system

_Test = Callable[[int, Entry], bool]


class Rechecks:
    """Marks the outdated entries of one listing. `read_events` must pass all queued events to `note_event`."""

    def __init__(self, access: Access, listing: Listing) -> None:
        self._access, self._listing = access, listing
        self.read_events: Callable[[], object] = lambda: None
        self.has_events = False  # inotify reports every close of a writer
        self.opened: set[str] = set()  # by the last run
        self._suspects: set[str] = set()
        self._missed_events = True  # also while the agent was not running

    def note_event(self, path: str) -> None:
        """Note an event of a file. The path "" means that events were lost."""
        if path and len(self._suspects) < EVENTS_MAX:
            self._suspects.add(path)
        else:
            self._missed_events = True

    def run(self, is_full: bool, is_urgent: bool, stop: Callable[[], bool]) -> set[str]:
        """Mark the outdated entries, and return their directories. A full, urgent run misses none."""
        is_check = is_full and is_urgent
        self.opened = set()
        found = set()
        for path in list(self._listing.index.open_files):
            if self._test(path, _may_be_outdated if is_check else _was_closed):
                found.add(path)
        suspects = self._hidden_writes(is_full, is_check)
        for path in sorted(suspects - found):
            if stop():
                self._suspects |= suspects
                break
            if self._test(path, _has_hidden_write):
                found.add(path)
        for entry in filter(None, map(self._listing.get, found)):
            self._listing.put(entry._replace(stamp=OUTDATED))
        return {path.rpartition("/")[0] for path in found}

    def _hidden_writes(self, is_full: bool, is_check: bool) -> set[str]:
        """Return the files that may have been written through a mapping since they were last compared.

        The events are read last: the kernel queues a writer's close event before it stops counting that writer.
        """
        suspects = set()
        if is_full:
            test = _may_have_unseen_writer if is_check else _has_writer
            suspects = {path for path in self._files_in_memory() if self._test(path, test)}
        self.read_events()
        if self._missed_events or (is_check and not self.has_events):
            suspects = set(self._files_in_memory())
        suspects |= self._suspects
        self._suspects, self._missed_events = set(), False
        return suspects

    def _files_in_memory(self) -> Iterator[str]:
        listing = self._listing
        for folder, rows in listing.folders.items():
            try:
                with self._access.folder(folder) as fd:
                    file_system = file_system_of(fd)
            except OSError:
                continue  # the scan reports it
            if file_system == OVERLAY:
                newest = (joined(folder, name) for name in reversed(rows))
                samples = islice((path for path in newest if path not in listing.folders), OVERLAY_SAMPLES)
                is_in_memory = any(self._test(path, lambda fd, _: hides_writes(fd), False) for path in samples)
            else:
                is_in_memory = file_system in IN_MEMORY
            if is_in_memory:
                yield from (joined(folder, name) for name in rows)

    def _test(self, path: str, test: _Test, if_unchanged: bool = True) -> bool:
        """Apply a test to a listed file. The scan deals with a file that is unreadable or has another stamp."""
        entry = self._listing.get(path)
        if entry is None or entry.type != "f":
            return False
        folder, _, name = path.rpartition("/")
        with suppress(OSError, FileChangingError), self._access.folder(folder) as folder_fd:
            status = os.lstat(name, dir_fd=folder_fd)
            if not stat.S_ISREG(status.st_mode) or (if_unchanged and stamp_of(status) != entry.stamp):
                return False
            self.opened.add(path)
            fd = os.open(name, FILE_FLAGS, dir_fd=folder_fd)
            try:
                return test(fd, entry)
            except OSError:
                return True
            finally:
                os.close(fd)
        return False


def _has_writer(fd: int, _entry: Entry) -> bool:
    return writer_of(fd) is OpenState.PRESENT


def _may_have_unseen_writer(fd: int, _entry: Entry) -> bool:
    """A write through another hard link causes no event here, and overlayfs sends none when a mapping ends."""
    return os.fstat(fd).st_nlink > 1 or file_system_of(fd) == OVERLAY or writer_of(fd) is not OpenState.NONE


def _was_closed(fd: int, entry: Entry) -> bool:
    return not _has_writer(fd, entry)


def _may_be_outdated(fd: int, entry: Entry) -> bool:
    return _was_closed(fd, entry) or not content.has_content(fd, entry)


def _has_hidden_write(fd: int, entry: Entry) -> bool:
    return hides_writes(fd) and not content.has_content(fd, entry)
