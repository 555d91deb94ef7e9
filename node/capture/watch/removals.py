"""Removes deleted files from a plain watch's listing, but keeps a deleted checkpoint while its successor may come.

Some trainers delete their last checkpoint before they write the next one. A snapshot from between the two would have
nothing to resume from.
"""

import time
from collections.abc import Collection
from dataclasses import dataclass

from node.base.files.paths import is_within, is_within_any
from node.capture.watch.update import Update
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.names import may_be_save
from protocol.steps import newest_of
from storage.snapshots.listing import Listing, joined

ROTATION_SECONDS = 5.0  # a trainer that deletes its checkpoint first starts the next one within this time
CLEARED_FILES_MIN = 3  # a trainer deletes one or two, such as `latest`, together with its checkpoint


@dataclass(frozen=True, slots=True)
class MissingCheckpoint:
    """The newest checkpoint of the listing, which is no longer on disk."""

    path: str
    since: float  # the monotonic time at which an update first missed it
    was_cleared: bool  # most other files were deleted too, so the user probably starts over


class Removals:
    """Applies the deletions that the scans of one directory find."""

    def __init__(self, listing: Listing) -> None:
        self._listing = listing
        self.missing: MissingCheckpoint | None = None

    def apply(self, paths: list[str], update: Update, is_urgent: bool, is_root_replaced: bool) -> None:
        """Remove deleted paths from the listing. The newest checkpoint stays while a successor is expected.

        Some trainers delete their last checkpoint before they write the next. A snapshot from between the two would
        have nothing to resume from.
        """
        now = time.monotonic()
        deleted = self._checkpoints_within(paths)
        self.missing = self._find_missing(deleted, paths, now, is_root_replaced)
        kept = None
        if self.missing is not None:
            wait_seconds = self._successor_wait_seconds(self.missing, deleted, is_urgent)
            if _is_saving(update) or now < self.missing.since + wait_seconds:
                kept = self.missing.path
                update.retry_within(ROTATION_SECONDS)
        self._remove_except(paths, kept)

    def _checkpoints_within(self, paths: list[str]) -> set[str]:
        """Return the listed checkpoints that are at or below one of these paths."""
        tops = set(paths)
        return {path for path in self._listing.index.checkpoints if is_within_any(path, tops)}

    def _find_missing(
        self, deleted: Collection[str], paths: list[str], now: float, is_root_replaced: bool
    ) -> MissingCheckpoint | None:
        """Return the newest checkpoint if it is among the `deleted` ones. `paths` are all deletions of this update.

        A checkpoint that was only renamed is not missing. It is recognized by its save time, which a rename keeps. The
        caller keeps a missing checkpoint listed for a while, so that a snapshot still has something to resume from.
        """
        if not deleted:
            return None
        checkpoints = self._listing.index.checkpoints
        times_on_disk = {saved_ns for path, saved_ns in checkpoints.items() if path not in deleted}
        renamed = {path for path in deleted if checkpoints[path] in times_on_disk}
        candidates = {path: saved_ns for path, saved_ns in checkpoints.items() if path not in renamed}
        newest = newest_of(candidates, self._listing.index.depths)
        if newest is None or newest not in deleted:
            return None
        earlier = self.missing
        since = earlier.since if earlier is not None and earlier.path == newest else now
        was_cleared = earlier is not None and earlier.was_cleared
        return MissingCheckpoint(newest, since, was_cleared or self._clears_directory(paths, is_root_replaced))

    def _clears_directory(self, paths: list[str], is_root_replaced: bool) -> bool:
        """Whether these deletions look like a user who starts over, and not like a trainer that makes space.

        That is so if most files outside the checkpoints are gone, or if any is gone and the directory was replaced.
        """
        listing = self._listing
        listed = [path for path in listing.index.checkpoints if not path or path in listing]
        checkpoint_files = sum(map(listing.files_in, listed))
        other_files = listing.files - checkpoint_files
        other_files_deleted = sum(map(listing.files_in, paths)) - checkpoint_files
        if is_root_replaced and other_files_deleted > 0:
            return True
        return other_files_deleted >= CLEARED_FILES_MIN and 2 * other_files_deleted > other_files

    def _successor_wait_seconds(self, missing: MissingCheckpoint, deleted: Collection[str], is_urgent: bool) -> float:
        """Return how long the deleted newest checkpoint stays listed while no new save is being written.

        The wait is long if no checkpoint would be left to resume from, unless the user has cleared the directory.
        Otherwise it only bridges a trainer's rotation, and is skipped if somebody waits for the snapshot.
        """
        are_all_deleted = len(deleted) == len(self._listing.index.checkpoints)
        if are_all_deleted and not missing.was_cleared:
            return INCOMPLETE_SECONDS
        return 0.0 if is_urgent else ROTATION_SECONDS

    def _remove_except(self, paths: list[str], kept: str | None) -> None:
        """Remove paths from the listing, except the checkpoint `kept` and the directories that lead to it.

        The trainer has deleted `kept`, but a snapshot needs it to resume from until its successor is whole.
        """
        stack = list(paths)
        while stack:
            path = stack.pop()
            if kept is None or not is_within(kept, path):
                self._listing.remove(path)
            elif path != kept:
                stack += [joined(path, name) for name in self._listing.folders[path]]


def _is_saving(update: Update) -> bool:
    """Whether an update has left a checkpoint pending, which may be the successor of a deleted one."""
    return any(path in update.checkpoints or may_be_save(path) for path in update.pending)
