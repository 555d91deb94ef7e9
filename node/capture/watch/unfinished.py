"""Stores the files that an update has left pending as `NAME~incomplete`, for a flush.

It does not ask why a file is pending, so a wrong guess about a save changes only the name under which it is restored.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from node.base.files.paths import is_within_any, name_of, parent_of, with_parents
from node.capture.watch.access import Access
from node.capture.watch.capture import Capture, Captured
from node.capture.watch.content import has_content
from node.capture.watch.deferral import failure_of
from node.capture.watch.scan import Changes
from node.capture.watch.staging import Batch, Staging
from protocol.errors import Code
from storage.errors import FileChangingError
from storage.portable.no_follow import FILE_FLAGS
from storage.snapshots.entries import Entry
from storage.snapshots.listing import joined


@dataclass(frozen=True, slots=True)
class UnfinishedReader:
    """The last step of one update. `changes` has the differences that remain between the directory and its listing."""

    access: Access
    capture: Capture
    staging: Staging
    changes: Changes

    def read(self) -> None:
        """List a copy of each pending file. A file that cannot be copied is reported with that reason."""
        update = self.staging.update
        settings = self.staging.settings
        wanted = {path for path, why in update.pending.items() if why.code is not Code.QUEUED}
        wanted.update(path for path in settings.unstored if is_within_any(path, update.withheld))
        for folder, found in self.changes.folders.items():
            for name in found.changed:
                path = joined(folder, name)
                if not is_within_any(path, wanted) or settings.stop():
                    continue
                if failure := failure_of(partial(self._copy, path, found.databases.get(name, 0))):
                    update.defer(path, failure.why, failure.seconds)
        self.staging.flush()

    def _copy(self, path: str, database_stamp: int) -> None:
        """Stage one copy. The outermost unlisted directory gets the suffix, so that no trainer finds half of it."""
        listing = self.staging.listing
        new_folders = [folder for folder in with_parents(parent_of(path)) if folder not in listing.folders]
        original = new_folders[0] if new_folders else path
        copy = self.capture.path_of_copy(original)
        with self.access.folder(parent_of(path)) as fd:
            if database_stamp or os.path.islink(f"{self.access.root}/{path}"):
                entry = self.capture.read(fd, path, database_stamp).entry
            elif _is_listed(fd, listing.get(path)):
                return
            else:
                entry = self.capture.copy(fd, path, copy + path.removeprefix(original)).entry._replace(path=path)
        batch = Batch()
        folders = (self.changes.folders[folder].entry for folder in new_folders)
        for each in (*filter(None, folders), entry):
            renamed = each._replace(path=copy + each.path.removeprefix(original))
            batch.captured.append(Captured(renamed, copy_of=original))
        self.staging.add(batch)


def _is_listed(folder_fd: int, entry: Entry | None) -> bool:
    """Whether a file has its own entry's content. A scan also reports restored files, and those that were open."""
    if entry is None or entry.type != "f":
        return False
    with open(os.open(name_of(entry.path), FILE_FLAGS, dir_fd=folder_fd), "rb") as file, suppress(FileChangingError):
        return os.fstat(file.fileno()).st_size == entry.size and has_content(file.fileno(), entry)
    return False
