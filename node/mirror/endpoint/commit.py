"""Commits a batch: directories, new files, changed files, then deletions. Edits at the destination are preserved.

A file that changed only at the destination stays. Restoring it would undo a job's write, and add a conflict copy at
every comparison.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from bisect import bisect_left
from contextlib import suppress
from itertools import accumulate, count
from typing import Callable

from node.mirror.endpoint.attributes import set_mode
from node.mirror.endpoint.channel import reason
from node.mirror.endpoint.destination import A_FOLDER, Destination, shortened
from node.mirror.endpoint.disk import digest_of, has_writer
from node.mirror.endpoint.folder import Folder, descend, is_git_metadata, joined, link_or_rename
from node.mirror.endpoint.index import Row
from node.mirror.endpoint.sender import CHANGED, CONFLICT, DELETED, NEW, Outcome
from node.mirror.endpoint.sqlite_files import SQLITE_LOGS, SQLITE_MAGIC
from node.mirror.endpoint.staging import Staging, sync_folders
from node.mirror.endpoint.tree import FILE, FOLDER, file_entry

FOUND, PREVIOUS = "found-", "previous"  # subdirectories of the state directory
DATABASE_IN_USE = "the database of this name is in use at the destination"


class Commit:
    """Renames received files into the destination, and collects in `rows` the updates to the index of synced files."""

    def __init__(
        self, place: Destination, folder: Folder, staging: Staging, rows: dict[str, Row | None], outcome: Outcome
    ):
        self._place, self._folder, self._staging, self._rows, self._outcome = place, folder, staging, rows, outcome
        self._gone: list[str] = []
        self._found = f"{FOUND}{time.time_ns()}"
        self._spellings = {path.lower(): path for path in (*rows, *staging.ready)}

    def run(self, gone: list[str]) -> None:
        ready, known = self._staging.ready, self._place.index.rows
        self._gone = sorted(gone)
        self._folder.forget()
        ranks = {path: 0 if staged.entry.kind == FOLDER else 1 + (path in known) for path, staged in ready.items()}
        for path in sorted(ready, key=lambda path: (ranks[path], path)):
            self._try(self._put, path)
        for path in reversed(self._gone):
            self._try(self._delete, path)
        sync_folders(self._folder.descriptor, {path.rpartition("/")[0] for path in self._outcome.changes})

    def _try(self, step: Callable[[str], None], path: str) -> None:
        try:
            step(path)
        except OSError as error:
            self._outcome.left[path] = f"it cannot be written: {reason(error)}"

    def _put(self, path: str) -> None:
        entry, digest, staged = self._staging.ready[path]
        status = self._folder.status(path)
        if entry.kind == FILE and self._has_leftover_log(path, staged):
            raise OSError(DATABASE_IN_USE)
        change = self._preserve_existing(path, status, digest) if status else NEW
        above, name = self._folder.at(path)
        if entry.kind == FOLDER:
            with suppress(FileExistsError):
                os.mkdir(name, entry.mode & 0o777 | 0o700, dir_fd=above)
        else:
            os.rename(staged, name, src_dir_fd=self._staging.descriptor, dst_dir_fd=above)
        status = os.lstat(name, dir_fd=above)
        if entry.kind == FOLDER and status.st_mode & 0o077 != entry.mode & 0o077:
            set_mode(self._folder.inner(path), entry.mode & 0o777 | 0o700)
        untouched = entry.kind != FILE or (status.st_size, status.st_mtime_ns) == entry[2:4]
        self._rows[path] = Row(self._place.writer, digest, *entry[2:], self._place.stamp(status) * untouched)
        self._outcome.changes[path] = change, entry.size

    def _has_leftover_log(self, path: str, staged: str) -> bool:
        """Return whether an incoming file is an SQLite database onto which a stale WAL or journal would be replayed."""
        above, name = self._folder.at(path)
        for ending in SQLITE_LOGS:
            with suppress(OSError):
                if path + ending not in self._staging.ready and os.lstat(name + ending, dir_fd=above).st_size:
                    with open(os.open(staged, os.O_RDONLY, dir_fd=self._staging.descriptor), "rb") as file:
                        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
        return False

    def _preserve_existing(self, path: str, status: os.stat_result, coming: str) -> str:
        """Move or save the existing file, so that a rename to `path` loses nothing. Return the kind of change."""
        there = self._place.digest(self._folder, path, status)
        if self._folder.is_database_in_use(path):
            raise OSError(DATABASE_IN_USE)
        if there == coming:
            return CHANGED
        if there == A_FOLDER:
            self._place.require_writable(path, with_all_below=True)
            first, end = bisect_left(self._gone, f"{path}/"), bisect_left(self._gone, f"{path}0")
            for below in reversed(self._gone[first:end]):
                self._try(self._delete, below)
            if self._remove(path, status):
                return CHANGED
        elif self._is_expendable(path, status, there):
            self._save(path, status)
            if coming == A_FOLDER:
                self._remove(path, status)
            return CHANGED
        self._keep_conflict_copy(path, linked=A_FOLDER not in (there, coming))
        return CONFLICT

    def _is_expendable(self, path: str, status: os.stat_result, digest: str) -> bool:
        """Return whether a file may be replaced: it is unchanged since it was synced, and not open for writing."""
        ours = self._place.is_replaceable(path, digest)
        if not (ours and stat.S_ISREG(status.st_mode)):
            return ours
        with open(self._folder.open(path), "rb", buffering=0) as file:
            # with `--whole`, the stat signature omits the ctime
            if self._place.whole and digest_of(file.fileno(), status.st_size) != digest:
                return False
            return not has_writer(file.fileno()) and file_entry(os.fstat(file.fileno())) == file_entry(status)

    def _save(self, path: str, status: os.stat_result) -> None:
        """Back up a file that may be the only copy: it predates the sync, or an earlier send or fetch wrote it."""
        place, row = self._place, self._place.index.rows[path]
        if not stat.S_ISREG(status.st_mode) or is_git_metadata(path) or (place.options.mirror and not row.found):
            return
        kept = f"{self._found if row.found else PREVIOUS}/{path}"
        above, name = self._folder.at(path)
        with Folder(descend(place.state, kept.partition("/")[0], make=True)) as top:
            set_mode(top.descriptor, 0o700)  # the file's original directories may have been private
            _free_path(top, os.path.join(os.path.dirname(path), name))
        with Folder(descend(place.state, os.path.dirname(kept), make=True)) as into:
            link_or_rename(above, name, into.descriptor, name, linked=True)
            sync_folders(into.descriptor, {""})
        if row.found:
            self._outcome.kept[path] = os.path.relpath(f"{place.state_path}/{os.path.dirname(kept)}/{name}", place.root)

    def _keep_conflict_copy(self, path: str, linked: bool) -> None:
        above, name = self._folder.at(path)
        label = f"{shortened(name)}.conflict-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        names = (f"{label}-{number}" if number > 1 else label for number in count(1))
        beside = next(each for each in names if not os.access(each, os.F_OK, dir_fd=above, follow_symlinks=False))
        link_or_rename(above, name, above, beside, linked)
        self._outcome.kept[path] = os.path.join(os.path.dirname(path), beside)

    def _delete(self, path: str) -> None:
        if path in self._rows:
            return
        self._place.require_writable(path)
        status = self._folder.status(path)
        if status and not self._is_case_rename(path, status):
            there = self._place.digest(self._folder, path, status)
            if not self._is_expendable(path, status, there) or self._folder.is_database_in_use(path):
                self._outcome.changes[path], self._outcome.kept[path] = (CONFLICT, 0), path
            else:
                self._save(path, status)
                if self._remove(path, status):
                    self._outcome.changes[path] = DELETED, 0
        self._rows[path] = None

    def _is_case_rename(self, path: str, status: os.stat_result) -> bool:
        """Detect a rename such as `readme` to `README`: on a case-insensitive file system both name the new file."""
        other = self._spellings.get(path.lower())
        now = self._folder.status(other) if other else None
        return now is not None and os.path.samestat(now, status)

    def _remove(self, path: str, status: os.stat_result) -> bool:
        """Remove a file or an empty directory. Return False for a directory that is not empty."""
        above, name = self._folder.at(path)
        try:
            (os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink)(name, dir_fd=above)
        except FileNotFoundError:
            pass  # `_save` has renamed it
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            return False
        return True


def _free_path(top: Folder, path: str) -> None:
    """Make `path` available: delete a file there, and rename away a directory there or a file that blocks a parent."""
    for each in accumulate(path.split("/"), joined):
        status = top.status(each)
        if status is None:
            return
        above, name = top.at(each)
        if stat.S_ISDIR(status.st_mode) == (each == path):
            os.rename(name, f"{shortened(name)}.{time.time_ns()}", src_dir_fd=above, dst_dir_fd=above)
        elif each == path:
            os.unlink(name, dir_fd=above)
