"""Reads the changes that one scan has found: checkpoint directories, databases of several files, and single files.

Whatever cannot be read now keeps its previous entry, and is reported as pending.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path

from node.base.files.paths import is_within, name_of, parent_of, with_parents
from node.capture.watch import crash_damage, file_sets
from node.capture.watch.access import Access
from node.capture.watch.capture import Capture, Captured
from node.capture.watch.deferral import CHANGING, NO_FILES, OPEN, UNCLOSED, Deferred, failure_of
from node.capture.watch.file_sets import FileSet
from node.capture.watch.scan import Changes, FolderChanges, Scanner
from node.capture.watch.settings import Settings
from node.capture.watch.staging import Batch, BatchCheckpoint, CheckpointState, Staging
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.ingest.files.readiness import QuietTimes, seconds_until_ready
from node.saves.checkpoint_globs import selects
from node.saves.checkpoints import NEVER_FINISHED, TRACKERS, Inspection, inspect, mark_of
from node.saves.frameworks import Framework
from node.saves.names import is_log, is_log_in_checkpoint
from protocol.errors import Code, Reason
from storage.snapshots.listing import joined

MAY_NAME_INCOMPLETE = Reason(Code.CHECKPOINT_INCOMPLETE, "may name a checkpoint that is incomplete")

StoreShare = Callable[[str, Settings], bool]  # see `WatchedShares.store_if_share`


class OutOfTime(Exception):
    """The update has used up its time, or the watch is stopping."""


class ChangeReader:
    """Reads for one update, until the monotonic time `deadline`. Methods raise OutOfTime and SporeError."""

    def __init__(self, access: Access, scanner: Scanner, capture: Capture, staging: Staging, deadline: float) -> None:
        self._access = access
        self._scanner = scanner
        self._capture = capture
        self._staging = staging
        self._deadline = deadline
        self._listing = staging.listing
        self._settings = staging.settings
        self._update = staging.update
        self._staged_saves: list[str] = []

    def list_folders(self, folders: Mapping[str, FolderChanges]) -> None:
        """List the new and changed directories outside checkpoints. This comes first, as entries need their parent."""
        for folder, found in folders.items():
            if found.entry is not None and parent_of(folder) in self._listing.folders:
                self._listing.put(found.entry)

    def _read_or_defer(self, path: str, read: Callable[[], None]) -> Deferred | None:
        """Call `read`. If it fails, report `path` as pending, so that one bad path does not hold back the others.

        A read that fails again does not count against the deadline. Otherwise a large file that changes during each
        read would use up the time of every update.
        """
        pacing = self._capture.pacing
        pause = pacing.pause_of(path, self._settings)
        if pause is not None:
            self._update.defer(path, pause.why, pause.seconds)
            return pause
        began = time.monotonic()
        failure = failure_of(read)
        read_seconds = time.monotonic() - began
        if failure is None:
            pacing.note_read(path)
            return None
        other_saves = self._update.checkpoints - self._update.pending.keys() - {path}
        delays_save = self._settings.urgent and bool(other_saves)  # as after a preemption notice
        if pacing.has_failed(path) and not delays_save:
            self._deadline += read_seconds
        pause_seconds = pacing.note_failed_read(path, failure.why, read_seconds)
        self._update.defer(path, failure.why, max(failure.seconds, pause_seconds))
        return failure

    def _check_time(self) -> None:
        """Raise OutOfTime after the deadline or when the watch stops. The batches that were read are listed first."""
        if self._settings.stop() or self._is_overdue():
            self._staging.flush()
            raise OutOfTime

    def _is_overdue(self) -> bool:
        return time.monotonic() > self._deadline

    def _check_stop(self) -> None:
        """Raise OutOfTime when the watch stops. A batch ignores the deadline, or a large one would never be read."""
        if self._settings.stop():
            raise OutOfTime

    def _require_listed(self, folder: str) -> None:
        """Raise Deferred if a directory is not in the listing yet, because no entry can be listed below it.

        In an interrupted save it never will be, so the save's reason applies.
        """
        if folder not in self._listing.folders:
            for why in map(self._update.pending.get, with_parents(folder)):
                if why and why.code is Code.CHECKPOINT_INCOMPLETE:
                    raise Deferred(why, 10.0)
            raise Deferred(CHANGING, 0.05)

    def _check_crash_damage(self, changed: Iterable[str], is_grouped: bool = False) -> list[str]:
        """Return the files of one batch that a crash has cut off. Raises Deferred if they hold back the others."""
        noticed_ns = self._settings.crash_noticed_ns
        return crash_damage.check_save(self._access.root, self._listing, changed, noticed_ns, is_grouped)

    # --- checkpoint directories ---

    def read_checkpoints(self, frameworks: Mapping[str, Framework], quiet: QuietTimes, store_share: StoreShare) -> None:
        """Read the changed checkpoint directories, newest first, because the update may run out of time."""
        quiet.keep_only(frameworks)
        for path in sorted(self._read_alone(frameworks, quiet, store_share), key=self._mtime_ns, reverse=True):
            self.read_checkpoint(path, frameworks[path], quiet, store_share)

    def read_checkpoint(self, path: str, framework: Framework, quiet: QuietTimes, store_share: StoreShare) -> None:
        """Read one checkpoint directory, or report it as pending."""
        self._read_or_defer(path, partial(self._read_checkpoint, path, framework, quiet, store_share))

    def _read_alone(self, frameworks: Mapping[str, Framework], quiet: QuietTimes, store_share: StoreShare) -> list[str]:
        """Return the checkpoints that do not depend on files outside them. In a plain watch, none does."""
        return list(frameworks)

    def _mtime_ns(self, path: str) -> int:
        """Return the mtime by which a checkpoint is ordered. One that has vanished counts as the oldest."""
        try:
            return Path(self._access.root, path).lstat().st_mtime_ns
        except OSError:
            return 0

    def _read_checkpoint(self, path: str, framework: Framework, quiet: QuietTimes, store_share: StoreShare) -> None:
        """Stage a checkpoint directory as one batch, so that it is listed in one consistent state or not at all.

        Raises Deferred if it is not ready, or if it changed between the inspection and the end of the read. A
        checkpoint that several hosts write is stored as a share instead, and belongs in no snapshot.
        """
        if store_share(path, self._settings):
            self._listing.remove(path)  # its first files may have been listed before it was recognized
            self._update.withheld.add(path)
            return
        self._check_time()
        self._staging.add(self._checkpoint_batch(path, framework, quiet))

    def _checkpoint_batch(self, path: str, framework: Framework, quiet: QuietTimes) -> Batch:
        folder = Path(self._access.root, path)
        before = inspect(folder, framework, self._unchecked_in(path), selects(self._settings.checkpoint_globs, path))
        changes = self._scan_checkpoint(path)
        has_new_files = bool(changes.changed)
        quiet_seconds = quiet.observe(path, before.mark, before.changed_ns)
        before = self._require_ready(path, before, changes, quiet_seconds)
        self._check_crash_damage(self._saved_files(changes))
        if has_new_files and not before.is_results:
            self._capture.files.next_save.note_save(before.size_bytes)  # so that disk space stays free for the next one
        batch = Batch(checkpoint=self._classify(path, before, has_new_files), pending_as=[path])
        for inside, found in changes.folders.items():
            self._read_checkpoint_folder(inside, found, batch)
        if mark_of(folder, self._unchecked_in(path)) != before.mark:
            raise Deferred(CHANGING, 0.1)
        if has_new_files:
            self._staged_saves.append(path)
        return batch

    def _saved_files(self, changes: Changes) -> Iterator[str]:
        """Yield the changed files of a checkpoint, without those that a program also writes between two saves."""
        for found in changes.folders.values():
            for path in found.changed:
                is_live = path in found.databases or path in self._capture.continuous
                if not (is_live or is_log_in_checkpoint(name_of(path))):
                    yield path

    def _unchecked_in(self, top: str) -> set[str]:
        """Return the paths in a checkpoint that may be open or changing: the excluded and the continuous ones."""
        continuous = {path.removeprefix(f"{top}/") for path in self._capture.continuous if is_within(path, top)}
        return self._scanner.excluded_in(top) | continuous

    def _require_ready(self, path: str, state: Inspection, changes: Changes, quiet_seconds: float) -> Inspection:
        """Raise Deferred unless a checkpoint directory may be read now. Returns the state in which it is listed.

        A directory that is saved again may have the marker of its previous save. While it is incomplete, it never
        replaces that save.
        """
        is_listed_whole = path in self._listing.index.checkpoints
        abandoned_seconds = INCOMPLETE_SECONDS if state.is_empty else self._settings.incomplete_seconds
        if is_listed_whole and changes.changed:
            abandoned_seconds = math.inf
        trusted = replace(state, marked=state.marked and not is_listed_whole)
        wait_seconds = seconds_until_ready(trusted, quiet_seconds, self._settings.settle_seconds, abandoned_seconds)
        if wait_seconds <= 0:
            return state
        if not state.lacks:
            raise Deferred(CHANGING, wait_seconds)
        code = Code.FILE_IN_USE if state.has_writer else Code.CHECKPOINT_INCOMPLETE
        why = NO_FILES if state.is_empty and not is_listed_whole else Reason(code, f"is incomplete: {state.lacks}")
        raise Deferred(why, min(10.0, max(1.0, quiet_seconds / 4)))

    def _scan_checkpoint(self, path: str) -> Changes:
        """Return all changes in a checkpoint. Raises Deferred if a file was left unclosed, or a path is unreadable.

        Such a checkpoint must not be listed as whole, so it keeps its previous entries.
        """
        if torn := self._staging.unclosed.tearing(path):
            raise Deferred(Reason(UNCLOSED.code, f"is incomplete: its program did not finish writing {torn!a}"), 10.0)
        changes = self._scanner.scan_tree(path)
        self._staging.unfinished_copies.keep_listed(changes)  # `NAME~incomplete` is listed but is not on disk
        if changes.unreadable:
            first_path, why = next(iter(changes.unreadable.items()))
            raise Deferred(Reason(why.code, f"{first_path} {why}"), 10.0)
        self._require_listed(parent_of(path))
        return changes

    def _classify(self, path: str, state: Inspection, has_new_files: bool) -> BatchCheckpoint:
        """Return how the index will record a checkpoint directory: as results, as incomplete, or as a whole save.

        Without new files it keeps its save time, because a checkpoint that its trainer is deleting is not a new save.
        """
        if state.is_results:
            return BatchCheckpoint(path, CheckpointState.RESULTS)
        if state.lacks:
            return BatchCheckpoint(path, CheckpointState.INCOMPLETE)
        saved_ns = state.saved_ns or 1
        if not has_new_files:
            saved_ns = self._listing.index.checkpoints.get(path, saved_ns)
        return BatchCheckpoint(path, CheckpointState.WHOLE, saved_ns)

    def _read_checkpoint_folder(self, folder: str, found: FolderChanges, batch: Batch) -> None:
        """Add the changes in one directory of a checkpoint to the checkpoint's batch.

        Nothing is listed yet, so that a checkpoint which changes during the read can be dropped as a whole.
        """
        if found.entry is not None:
            batch.captured.append(Captured(found.entry))
        batch.removed += found.removed
        with self._access.folder(folder) as fd:
            for path in found.changed:
                self._read_checkpoint_file(fd, path, found.databases.get(path, 0), batch)

    def _read_checkpoint_file(self, folder_fd: int, path: str, database_stamp: int, batch: Batch) -> None:
        """Add one file to a checkpoint's batch. A failure defers the whole checkpoint, except for a log or database.

        Those are written all the time and no trainer resumes from them, so they must not hold back the other files.
        """

        def read() -> None:
            batch.captured.append(self._capture.read(folder_fd, path, database_stamp, is_checked=True))

        self._check_stop()
        if path in self._staging.unclosed.mtimes_ns:  # `_scan_checkpoint` has found that the save does not need it
            self._update.defer(path, UNCLOSED, 10.0)
        elif database_stamp or is_log(path) or path in self._capture.continuous:
            self._read_or_defer(path, read)
        else:
            read()
        self._staging.flush_if_full()

    # --- single files ---

    def read_folders(self, folders: Mapping[str, FolderChanges]) -> list[str]:
        """Read the changes outside checkpoint directories, and return the deleted paths, which are still listed.

        Call it after `read_checkpoints`, because a file that names the newest checkpoint waits for a pending one.
        """
        removed: list[str] = []
        for folder, found in folders.items():
            sets, singles = file_sets.split(folder, found, self._listing)
            if singles.changed:
                self._read_or_defer(folder, partial(self._read_files, folder, singles))
            for files in sets:
                self._read_or_defer(files.lock, partial(self._read_set, folder, files))
                if files.lock in self._update.pending:
                    self._update.withheld.update(files.among(found.changed))
            removed += singles.removed
        return removed

    def _read_files(self, folder: str, found: FolderChanges) -> None:
        """Read the changed files of a directory that is not a checkpoint. Each succeeds or is deferred by itself."""
        self._require_listed(folder)
        with self._access.folder(folder) as fd:
            for path in found.changed:
                database_stamp = found.databases.get(path, 0)
                self._read_or_defer(path, partial(self._read_file, fd, path, database_stamp))

    def _read_file(self, folder_fd: int, path: str, database_stamp: int) -> None:
        """Stage one file as its own batch."""
        self._check_time()
        self._staging.add(Batch([self._capture_file(folder_fd, path, database_stamp)]))

    def _capture_file(self, folder_fd: int, path: str, database_stamp: int = 0) -> Captured:
        """Read a file outside checkpoint directories. Raises Deferred if a killed command left it unclosed."""
        if path in self._staging.unclosed.mtimes_ns:
            raise Deferred(UNCLOSED, 10.0)
        captured = self._capture.read(folder_fd, path, database_stamp)
        self._require_no_pending_target(captured)
        return captured

    def _require_no_pending_target(self, captured: Captured) -> None:
        """Raise Deferred for a symlink or a file such as `latest` that may point to a pending checkpoint beside it."""
        path = captured.entry.path
        if captured.entry.type == "l" or name_of(path) in TRACKERS:
            pending_checkpoints = self._update.checkpoints & self._update.pending.keys()
            if parent_of(path) in map(parent_of, pending_checkpoints):
                raise Deferred(MAY_NAME_INCOMPLETE, 2.0)

    # --- databases of several files ---

    def _read_set(self, folder: str, files: FileSet) -> None:
        """Stage the files of one database as one batch, because they are consistent only together.

        The directory is scanned again after the files' state is noted, so that no change falls between the two.
        """
        self._check_time()
        self._require_listed(folder)
        with self._access.folder(folder) as fd:
            before = files.state(fd)
            if before.keys() & self._staging.unclosed.mtimes_ns:
                raise Deferred(UNCLOSED, 10.0)
            changes = self._scanner.scan({folder: False})
            if folder in changes.unreadable:
                raise Deferred(changes.unreadable[folder], 10.0)
            self._staging.unfinished_copies.keep_listed(changes)  # `NAME~incomplete` is listed but is not on disk
            found = changes.folders.get(folder, FolderChanges())
            changed = files.among(found.changed)
            is_open = files.is_open(fd)
            if is_open:
                self._begin_open_copy(folder, files, sum(before[path].size_bytes for path in changed if path in before))
            else:
                self._check_crash_damage(changed)
            batch = Batch(removed=files.among(found.removed))
            for path in changed:
                self._check_stop()
                if is_open:
                    captured = self._capture.copy(fd, path, path)
                else:
                    captured = self._capture.read(fd, path, found.databases.get(path, 0), is_checked=True)
                batch.captured.append(captured)
                self._staging.flush_if_full()
            if not is_open and (files.is_open(fd) or files.state(fd) != before):
                raise Deferred(CHANGING, 0.2)  # its files may not match
        self._staging.add(batch)

    def _begin_open_copy(self, folder: str, files: FileSet, changed_bytes: int) -> None:
        """Allow a periodic copy of a run's continuous database. It stays pending, as the copy may be inconsistent.

        Raises Deferred for any other open database, and if a closed state is listed. `unfinished` copies those.
        """
        listed = files.among(joined(folder, name) for name in self._listing.folders[folder])
        originals = [path for path in listed if not path.endswith(NEVER_FINISHED)]
        has_closed_state = files.lock in listed and self._listing.index.open_files.isdisjoint(originals)
        if files.lock not in self._capture.continuous or has_closed_state:
            raise Deferred(OPEN, 1.0)
        self._capture.pacing.begin_copy(files.lock, changed_bytes, OPEN, self._settings)
        self._update.defer(files.lock, OPEN, self._settings.live_seconds)

    # --- parts ---

    def relocate(self, leaving: Collection[int]) -> None:
        """Read the files that use these parts again, and store them in new parts, so that the old ones are not needed.

        A file that is unreadable or has changed keeps its entry. The next scan reports it.
        """
        for folder, entries in groupby(self._listing.using(leaving), lambda entry: parent_of(entry.path)):
            with suppress(OSError), self._access.folder(folder) as fd:
                for entry in entries:
                    self._check_time()
                    relocated = self._capture.relocate(fd, entry, leaving)
                    if relocated is not None:
                        self._staging.add(Batch([Captured(relocated, is_relocated=True)]))
