"""Handles the directories that the index records as checkpoints, but that are no longer recognized as such.

A directory such as `best_model` is recognized only by its files, so a trainer that empties it before the next save
makes it a plain directory for a while. A directory also becomes plain when checkpoints are saved inside it.
"""

import os
import time
from pathlib import Path

from node.base.files.paths import is_within, name_of, parent_of, with_all_parents
from node.capture.watch.removals import ROTATION_SECONDS
from node.capture.watch.scan import FolderChanges
from node.capture.watch.settings import Settings
from node.capture.watch.update import Update
from node.saves.checkpoints import NEVER_FINISHED, framework_with, is_cut_off
from node.saves.frameworks import Framework, is_temp_file
from node.saves.names import is_log_in_checkpoint, may_be_save
from node.saves.save_names import may_have_state
from protocol.errors import Code, Reason
from storage.archive.tree import clamp_time_ns
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing

LACKS_FILES = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete: it lacks files that its previous save had")


class FormerCheckpoints:
    """Keeps the whole version of such a directory while its next save is expected, and otherwise unmarks it."""

    def __init__(self, root: str, listing: Listing) -> None:
        self._root = root
        self._listing = listing
        self.kept_since: dict[str, float] = {}  # the monotonic time at which an update first kept each directory

    def review(
        self, checkpoints: dict[str, Framework], folders: dict[str, FolderChanges], update: Update, settings: Settings
    ) -> None:
        """Remove the changes that would damage a kept version from an update's work, and drop the obsolete marks.

        `checkpoints` has the changed directories that are recognized, and `folders` has the changes outside them.
        """
        index = self._listing.index
        plain = with_all_parents([*folders, *map(parent_of, filter(None, checkpoints))])
        # An earlier release may have left a mark on a directory that no longer changes.
        for path in list(index.incomplete):
            is_folder = path in plain or path in self._listing.folders
            if is_folder and self._names_if_plain(path) is not None:
                self._unmark_incomplete(path)
        now = time.monotonic()
        earlier = self.kept_since
        self.kept_since = {}
        for path in plain & index.checkpoints.keys():
            since = earlier.get(path, now)
            if not self._is_kept(path, is_overdue=now >= since + settings.incomplete_seconds):
                del index.checkpoints[path]
                self._listing.changed = True
                continue
            self.kept_since[path] = since
            is_overwritten = self._withhold_changes(path, checkpoints, folders)
            update.retry_within(ROTATION_SECONDS)
            if is_overwritten:  # a deletion alone leaves nothing unprotected
                update.checkpoints.add(path)
                update.defer(path, LACKS_FILES, 1.0)

    def _names_if_plain(self, path: str) -> list[str] | None:
        """List a directory. Return None if it is a checkpoint by now, or cannot be listed and so may still be one."""
        try:
            names = os.listdir(os.path.join(self._root, path))
        except OSError:
            return None
        return names if framework_with(path, names) is None else None

    def _unmark_incomplete(self, path: str) -> None:
        """Move a directory's mark to its cut-off saves, so that a restore renames only those."""
        incomplete = self._listing.index.incomplete
        incomplete.remove(path)
        self._listing.changed = True
        for entry in self._listing.below(path):
            if entry.type == "f" and may_be_save(entry.path) and self._may_be_cut_off(entry):
                incomplete.add(entry.path)

    def _may_be_cut_off(self, entry: Entry) -> bool:
        """Whether a listed file is cut off, or has changed on disk so that its listed content cannot be checked."""
        path = Path(self._root, entry.path)
        try:
            is_unchanged = clamp_time_ns(path.lstat().st_mtime_ns) == entry.mtime_ns
        except OSError:
            return True
        return not is_unchanged or is_cut_off(path)

    def _is_kept(self, path: str, is_overdue: bool) -> bool:
        """Whether a whole checkpoint stays listed: it has lost files, and its next save may still come."""
        names = self._names_if_plain(path)
        if names is None:
            return True
        if is_overdue or self._has_successor(path):
            return False
        lost_names = self._listing.folders.get(path, {}).keys() - names
        return any(not name.endswith(NEVER_FINISHED) for name in lost_names)  # such a copy was never on disk

    def _has_successor(self, path: str) -> bool:
        """Whether a whole checkpoint directory has been saved inside a former one."""
        directories = self._listing.index.checkpoints.keys() & self._listing.folders.keys()
        return any(other != path and is_within(other, path) for other in directories)

    def _withhold_changes(self, top: str, checkpoints: dict[str, Framework], folders: dict[str, FolderChanges]) -> bool:
        """Leave only the logs and the new files of a kept directory to be read, as it may now have another use.

        Return whether it has new content that cannot be listed together with its whole version.
        """
        is_overwritten = False
        for inner in list(checkpoints):
            if is_within(inner, top) and inner in self._listing.folders:  # it is now recognized by itself
                del checkpoints[inner]
                is_overwritten = True
        for folder, found in folders.items():
            if is_within(folder, top):
                harmless = [path for path in found.changed if not self._would_damage(path)]
                is_overwritten |= harmless != found.changed
                found.changed = harmless
                found.removed = []
        return is_overwritten

    def _would_damage(self, path: str) -> bool:
        """Whether listing a changed file would mix two saves, or make the kept one look unfinished."""
        name = name_of(path)
        if is_log_in_checkpoint(name):
            return False
        return path in self._listing or is_temp_file(name) or may_have_state(path)
