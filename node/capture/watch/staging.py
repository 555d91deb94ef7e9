"""Enters the files that were read into the listing, in batches. A checkpoint is one batch, so it is never half listed.

A batch waits until its content is stored, and until `spore run` has had the time to record its files as unclosed.
"""

import os
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import is_within, is_within_any, parent_of, with_parents
from node.base.host.deadlines import seconds_until
from node.capture.watch.capture import Captured
from node.capture.watch.deferral import OPEN, UNCLOSED
from node.capture.watch.parts import Parts
from node.capture.watch.scan import Changes
from node.capture.watch.settings import Settings
from node.capture.watch.update import Update
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.unclosed import NOTICE_SECONDS, UnclosedFiles
from storage.archive.tree import clamp_time_ns
from storage.snapshots.listing import Listing, joined

LINKS_MAX = 100  # named to the user


class CheckpointState(Enum):
    WHOLE = auto()
    INCOMPLETE = auto()  # its program never finished it
    RESULTS = auto()  # it is only named like a checkpoint, and no trainer resumes from it


class BatchCheckpoint(NamedTuple):
    """The checkpoint file or directory that a batch has."""

    path: str
    state: CheckpointState
    saved_ns: int = 0  # of a whole one


@dataclass(slots=True)
class Batch:
    """Changes that enter the listing together."""

    captured: list[Captured] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    checkpoint: BatchCheckpoint | None = None  # a directory; without one, each file may be a checkpoint
    pending_as: Sequence[str] = ()  # the paths to report if it is not applied, instead of the unclosed file
    directories: list[Batch] = field(default_factory=list)  # checkpoints that enter only with these files
    read_at: float | None = None  # the monotonic time, if `spore run` may yet record one of its files as unclosed

    @property
    def all_captured(self) -> list[Captured]:
        return [each for batch in (self, *self.directories) for each in batch.captured]


class UnfinishedCopies:
    """Tracks the entries `NAME~incomplete`, which hold the content of an unfinished `NAME` and are not on disk."""

    def __init__(self, root: str, listing: Listing) -> None:
        self._listing = listing
        self.paths: dict[str, str] = {}  # of each copy, by that of its file or directory
        for folder, rows in listing.folders.items():  # the copies from before the agent's start
            for name in rows:
                if name.endswith(NEVER_FINISHED) and not os.path.lexists(f"{root}/{folder}/{name}"):
                    copy = joined(folder, name)
                    self.paths[copy.removesuffix(NEVER_FINISHED)] = copy

    def note_listed(self, captured: Captured) -> None:
        """Track a new copy, or remove a copy from the listing once its file is listed under its own name again."""
        path = captured.entry.path
        if captured.copy_of:
            depth = captured.copy_of.count("/")
            self.paths[captured.copy_of] = with_parents(path)[depth]
        elif path in self.paths and not captured.is_relocated:
            self._listing.remove(self.paths.pop(path))

    def drop_lost(self, lost_parts: Collection[int]) -> None:
        """Remove the copies whose content is lost, which would hold back the snapshot. They are made again."""
        copies = set(self.paths.values())
        for entry in self._listing.using(lost_parts):
            if is_within_any(entry.path, copies):
                self._listing.remove(entry.path)

    def keep_listed(self, changes: Changes) -> None:
        """Take the copies out of a scan's result, which reports them as removed because they are not on disk.

        Once a file no longer differs from its own entry, its copy is obsolete and the removal takes effect.
        """
        if not self.paths:
            return
        changed = {*changes.changed, *changes.folders}
        for path, copy in list(self.paths.items()):
            is_obsolete = parent_of(path) in changes.folders and path not in changed
            if is_obsolete or copy not in self._listing:
                del self.paths[path]
        kept = set(self.paths.values())
        for found in changes.folders.values():
            found.removed = [path for path in found.removed if path not in kept]


class OutsideLinks:
    """Collects the listed symlinks whose target is outside the watched directory, and is therefore not protected."""

    def __init__(self, root: str) -> None:
        self._root = Path(root)
        self.paths: set[str] = set()

    def note_link(self, path: str) -> None:
        """Remember a symlink if it leads out of the directory, unless there are enough to warn the user."""
        if len(self.paths) >= LINKS_MAX:
            return
        target = Path(os.path.realpath(self._root / path))
        if not target.is_relative_to(self._root):
            self.paths.add(path)

    def forget_unlisted(self, listing: Listing) -> None:
        self.paths = {path for path in self.paths if path in listing}


@dataclass(slots=True)
class Staging:
    """The batches of one update. Those that still wait when the update ends are discarded, and read again later."""

    root: str
    listing: Listing
    parts: Parts
    unfinished_copies: UnfinishedCopies
    outside_links: OutsideLinks
    settings: Settings
    update: Update
    unclosed: UnclosedFiles  # as last read
    _waiting: list[Batch] = field(default_factory=list)

    def add(self, batch: Batch) -> None:
        """Apply a batch now if possible. Otherwise it waits for `flush`, and so do all later ones, to keep the order.

        It must wait if some of its content is in the open pack, or if its writer may just have been killed.
        """
        if self.settings.is_supervised and any(each.may_be_unclosed for each in batch.all_captured):
            batch.read_at = time.monotonic()
        is_stored = all(self.parts.is_stored(each.entry.extents) for each in batch.all_captured)
        if self._waiting or batch.read_at is not None or not is_stored:
            self._waiting.append(batch)
        else:
            self._apply(batch)
        self.flush_if_full()

    def flush_if_full(self) -> None:
        """Store the open pack once it has its full size, which bounds the memory that it takes."""
        if self.parts.is_full:
            self.flush()

    def flush(self) -> None:
        """Store the open pack and apply the waiting batches, except those with a file that a killed command left.

        Such a file may be cut off, so its batch is deferred and the previous version stays listed.
        """
        self.parts.flush()
        waiting = self._waiting
        self._waiting = []
        read_times = [batch.read_at for batch in waiting if batch.read_at is not None]
        if read_times:  # `spore run` records an unclosed file within NOTICE_SECONDS
            time.sleep(seconds_until(max(read_times) + NOTICE_SECONDS))
            self.unclosed = UnclosedFiles.read(self.root)
        for batch in waiting:
            unclosed_file = self._unclosed_file_in(batch)
            if unclosed_file is None:
                self._apply(batch)
            else:
                for path in batch.pending_as or [unclosed_file]:
                    self.update.defer(path, UNCLOSED, 0.1)

    def _unclosed_file_in(self, batch: Batch) -> str | None:
        """Return a file of a batch that `spore run` has recorded as unclosed since it was read, or None.

        Such a file was closed only because its program was killed, so its batch must not replace the listed version.
        """
        if batch.read_at is None:
            return None
        for captured in batch.all_captured:
            if captured.entry.path in self.unclosed.mtimes_ns:
                return captured.entry.path
        return None

    def _apply(self, batch: Batch) -> None:
        """Enter a batch into the listing: first its removals, then its entries, then the state of its checkpoint.

        The batch's content must be stored by now, because the next snapshot may refer to any listed entry.
        """
        for directory in batch.directories:
            self._apply(directory)
        for path in batch.removed:
            self.listing.remove(path)
        for captured in batch.captured:
            own = _as_checkpoint(captured) if batch.checkpoint is None else None
            self._put(captured, is_checkpoint=own is not None)
            if own is not None:
                self._record_checkpoint(own)
        if batch.checkpoint is not None:
            self._record_checkpoint(batch.checkpoint)

    def _put(self, captured: Captured, is_checkpoint: bool) -> None:
        """List one entry. An open continuous file stays pending, so the directory does not count as protected.

        A file with new content loses its marks as a whole or incomplete checkpoint, unless it is a checkpoint again.
        """
        entry = captured.entry
        index = self.listing.index
        self.listing.put(entry)
        if not captured.is_relocated:
            self._record_writer(entry.path, captured.had_writer)
            index.continuous.discard(entry.path)
        if captured.is_continuous:
            index.continuous.add(entry.path)
            if captured.had_writer:
                self.update.defer(entry.path, OPEN, self.settings.live_seconds)
        if entry.type == "l":
            self.outside_links.note_link(entry.path)  # the user is warned if its target is not protected
        self.unfinished_copies.note_listed(captured)  # a finished file replaces its `NAME~incomplete`
        if entry.type != "d" and not (is_checkpoint or captured.is_relocated):
            index.incomplete.discard(entry.path)
            index.checkpoints.pop(entry.path, None)

    def _record_writer(self, path: str, had_writer: bool) -> None:
        """Record in the index whether a file was open when it was read. A change of that needs a new snapshot.

        The stamp of such a file proves nothing, so `Rechecks` has it read again once it is closed.
        """
        open_files = self.listing.index.open_files
        if had_writer != (path in open_files):
            open_files ^= {path}
            self.listing.changed = True

    def _record_checkpoint(self, checkpoint: BatchCheckpoint) -> None:
        """Record in the index whether a checkpoint is whole or incomplete. A new save time counts as a new save.

        A run resumes only from the whole ones. A directory of results, such as samples, is recorded as neither.
        """
        listing = self.listing
        index = listing.index
        path = checkpoint.path
        was_incomplete = path in index.incomplete
        index.incomplete.discard(path)
        if checkpoint.state is CheckpointState.RESULTS:
            index.checkpoints.pop(path, None)
            return
        if checkpoint.state is CheckpointState.WHOLE:
            listing.changed |= was_incomplete
            saved_ns = clamp_time_ns(checkpoint.saved_ns)
            self.update.saved |= index.checkpoints.get(path) != saved_ns
            index.checkpoints[path] = saved_ns
        else:
            listing.changed |= not was_incomplete
            index.checkpoints.pop(path, None)
            index.incomplete.add(path)
        if path in listing.folders:  # its files may have counted as checkpoints before the directory was recognized
            for other in list(index.checkpoints):
                if other != path and is_within(other, path):
                    del index.checkpoints[other]
            for other in list(index.incomplete):  # likewise, a subdirectory may have counted as an incomplete one
                if other != path and is_within(other, path) and other in listing.folders:
                    index.incomplete.remove(other)
                    listing.changed = True


def _as_checkpoint(captured: Captured) -> BatchCheckpoint | None:
    """Return how the index records a file that is a checkpoint by itself."""
    entry = captured.entry
    if captured.is_incomplete:
        return BatchCheckpoint(entry.path, CheckpointState.INCOMPLETE)
    if captured.is_save:
        return BatchCheckpoint(entry.path, CheckpointState.WHOLE, entry.mtime_ns or 1)
    return None
