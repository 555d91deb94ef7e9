"""Stores the files that an update has left pending as `NAME~incomplete`: periodically if they stay so, and in a flush.

It does not ask why a file is unfinished, so a wrong guess about a save changes only the name under which it is
restored. The file stays pending, so its copy never counts as protection.
"""

import os
import time
from collections import defaultdict
from collections.abc import Collection, Container
from contextlib import suppress
from functools import partial

from node.base.files.paths import is_within_any, parent_of, with_parents
from node.base.files.stability import statuses_of
from node.capture.watch.access import Access
from node.capture.watch.capture import Capture, Captured
from node.capture.watch.content import has_content
from node.capture.watch.deferral import failure_of
from node.capture.watch.file_sets import LOCK, WAL
from node.capture.watch.scan import Changes, Hints, Scanner
from node.capture.watch.staging import Batch, Staging
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.checkpoints import NEVER_FINISHED
from protocol.errors import Code
from storage.errors import FileChangingError
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

UNSETTLED = (Code.FILE_IN_USE, Code.FILE_CHANGING, Code.CHECKPOINT_INCOMPLETE)
SAVE_GROWTH_BYTES = 16 << 20  # between two checks, about 3 MB/s; a save that grows faster is still being written


class UnfinishedReader:
    """The last step of each update of one directory."""

    def __init__(self, access: Access, scanner: Scanner, capture: Capture, listing: Listing) -> None:
        self._access = access
        self._scanner = scanner
        self._capture = capture
        self._listing = listing
        self._pacing = capture.pacing.unsettled
        self._save_bytes: dict[str, int] = {}  # of each pending save, when it was last due

    def read(self, staging: Staging, rescans: Hints) -> None:
        """List a copy of each pending path that is due. A file that cannot be copied is reported with that reason."""
        update = staging.update
        settings = staging.settings
        due = self._due_paths(staging)
        if not (due or settings.unstored):
            return
        changes = self._scanner.scan({"": True} if settings.unstored else rescans)
        self._remove_stale_copies(changes)
        for top, paths in _files_by_top(changes, due, update.withheld).items():
            with self._pacing.copying(top, settings.live_seconds):
                if not settings.unstored and self._is_growing_save(top, paths, staging):
                    continue
                for path in paths:
                    if failure := failure_of(partial(self._copy, path, changes, staging)):
                        update.defer(path, failure.why, failure.seconds)
        staging.flush()

    def _due_paths(self, staging: Staging) -> set[str]:
        """Return the pending paths to copy now. That is all of them once a flush has found `unstored` files."""
        update = staging.update
        settings = staging.settings
        for path in self._pacing.unsettled_since.keys() - update.pending.keys():
            self._pacing.note_settled(path)
            self._save_bytes.pop(path, None)
        if settings.unstored:
            withheld = {path for path in settings.unstored if is_within_any(path, update.withheld)}
            return withheld | {path for path, why in update.pending.items() if why.code is not Code.QUEUED}
        if settings.is_attempt and not settings.is_supervised:  # a run's flush first sends the last whole save
            return set()
        capture = self._capture
        copied_otherwise = {*capture.lags.databases, *(capture.continuous & capture.pacing.next_copy_at.keys())}
        if settings.has_shares:  # each host would copy the files of all hosts
            copied_otherwise |= update.checkpoints
        unsettled = {path for path, why in update.pending.items() if why.code in UNSETTLED} - copied_otherwise
        return {path for path in unsettled if not self._pacing.wait_seconds(path, settings.is_final)}

    def _is_growing_save(self, top: str, paths: Collection[str], staging: Staging) -> bool:
        """Whether a large save is still being written. The upload of its first half would delay that of the whole."""
        if not (staging.settings.names_save(top) or top in staging.update.checkpoints):
            return False
        written_bytes = 0
        for status in statuses_of(self._access.root, paths).values():
            written_bytes += status.st_blocks * 512  # it may be preallocated
        grown_bytes = written_bytes - self._save_bytes.get(top, 0)
        self._save_bytes[top] = written_bytes
        waited_seconds = time.monotonic() - self._pacing.unsettled_since.get(top, 0.0)
        return grown_bytes > SAVE_GROWTH_BYTES and waited_seconds < INCOMPLETE_SECONDS

    def _remove_stale_copies(self, changes: Changes) -> None:
        """Remove the copies of files that no longer exist, which would pile up in a directory that stays pending."""
        removed = (path for found in changes.folders.values() for path in found.removed)
        for copy in removed:
            if copy.endswith(NEVER_FINISHED):
                for path in [copy, *(entry.path for entry in self._listing.below(copy))]:
                    if not os.path.lexists(f"{self._access.root}/{path.replace(NEVER_FINISHED, '')}"):
                        self._listing.remove(path)

    def _copy(self, path: str, changes: Changes, staging: Staging) -> None:
        """Stage one copy. The outermost unlisted directory gets the suffix, so that no trainer finds half of it."""
        if staging.settings.stop():
            return
        listing = self._listing
        folder = parent_of(path)
        database_stamp = changes.folders[folder].databases.get(path, 0)
        new_folders = [above for above in with_parents(folder) if above not in listing.folders]
        original = new_folders[0] if new_folders else path
        copy = self._capture.path_of_copy(original)
        entry_path = copy + path.removeprefix(original)
        with self._access.folder(folder) as fd:
            if database_stamp or os.path.islink(f"{self._access.root}/{path}"):
                captured = self._capture.read(fd, path, database_stamp)
            elif entry_path not in listing and _is_listed(self._access, fd, listing.get(path)):
                return
            else:
                captured = self._capture.copy(fd, path, entry_path)
        batch = Batch()
        for entry in filter(None, (changes.folders[above].entry for above in new_folders)):
            renamed = entry._replace(path=copy + entry.path.removeprefix(original))
            batch.captured.append(Captured(renamed, copy_of=original))
        renamed = captured.entry._replace(path=entry_path)
        batch.captured.append(Captured(renamed, had_writer=captured.had_writer, copy_of=original))
        staging.add(batch)


def _files_by_top(changes: Changes, tops: Container[str], withheld: Container[str]) -> dict[str, list[str]]:
    """Group the changed files by the outermost of `tops` that contains them, or that is the lock of their database."""
    files = defaultdict(list)
    for path in changes.changed:
        locks = [path.removesuffix(WAL), joined(parent_of(path), LOCK)] if path in withheld else []
        for top in ("", *with_parents(path), *locks):
            if top in tops:
                files[top].append(path)
                break
    return files


def _is_listed(access: Access, folder_fd: int, entry: Entry | None) -> bool:
    """Whether a file has its own entry's content. A scan also reports restored files, and those that were open."""
    if entry is None or entry.type != "f":
        return False
    with suppress(FileChangingError), access.file(folder_fd, entry.path) as (fd, status):
        return status.st_size == entry.size and has_content(fd, entry)
    return False
