"""Reads the changes in a run's directory so that each snapshot is one moment of the run.

A save enters the listing whole or not at all. Until then its predecessor stays listed, and no listed file names it. The
files that the command keeps writing are read last, so none of them is older than another file of the snapshot.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice, takewhile
from pathlib import Path

from blake3 import blake3

from node.base.files.paths import is_within_any, name_of, parent_of, with_parents
from node.base.files.stability import statuses_of
from node.capture.watch.capture import Captured
from node.capture.watch.change_reader import MAY_NAME_INCOMPLETE, ChangeReader, StoreShare
from node.capture.watch.deferral import CHANGING, OPEN, Deferred, failure_of
from node.capture.watch.mixed_saves import MixedSaves
from node.capture.watch.run_removals import lacks_state
from node.capture.watch.save_gate import was_written_last
from node.capture.watch.saves import ALIKE_MAX, COUNTER_BYTES_MAX, UNNUMBERED, Save, SaveFinder
from node.capture.watch.scan import Changes, FolderChanges, changed_in
from node.capture.watch.staging import Batch
from node.ingest.files.readiness import QuietTimes
from node.saves.checkpoint_globs import matches
from node.saves.checkpoints import Inspection, is_cut_off
from node.saves.formats import DamagedError, read_whole
from node.saves.frameworks import Framework
from node.saves.names import is_log, is_log_in_checkpoint
from node.saves.save_names import POINTER_BYTES_MAX, final_path, is_report, may_have_state, numbers_in
from node.saves.unclosed import NOTICE_SECONDS, PAUSE_SECONDS, UnclosedFiles
from protocol.errors import Code, Reason
from storage.snapshots.listing import joined

_UNFINISHED = (Code.FILE_IN_USE, Code.FILE_CHANGING, Code.CHECKPOINT_INCOMPLETE, Code.PERMISSION_DENIED)
PARTLY_DELETED = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete: a part of it was deleted before it was read")
SMALL_BYTES_MAX = 64 << 10  # of a file that is read into memory as soon as its save is found
SMALL_FILES_MAX = 256  # per update
REOPENED_WAITS = 10  # each lasts NOTICE_SECONDS; a busy `spore run` surveys the open files less often
TAIL_ROUNDS = 4  # a database or a rewritten log can outdate the moment again, and a read can fail


@dataclass(slots=True)
class _Targets:
    """The pending saves, indexed so that the cost of a pointer does not depend on their number."""

    examined: set[str] = field(default_factory=set)  # all pending paths
    _keys: set[tuple[str, str | tuple[int, ...]]] = field(default_factory=set)  # a directory above, and name or numbers
    _name_lengths: set[int] = field(default_factory=set)

    def add(self, path: str) -> None:
        name = name_of(path)
        numbers = numbers_in(os.path.splitext(name)[0])
        self._name_lengths.add(len(name))
        for folder in ("", *with_parents(path)):
            self._keys.add((folder, name))
            self._keys.add((folder, numbers or name))

    @property
    def is_empty(self) -> bool:
        return not self._keys

    def is_named_in(self, text: str, folder: str) -> bool:
        """Whether a text contains the name of a save below a directory, or has the same numbers."""
        pieces = (text[at : at + length] for length in self._name_lengths for at in range(len(text) - length + 1))
        return (folder, numbers_in(text)) in self._keys or any((folder, piece) in self._keys for piece in pieces)


class RunReader(ChangeReader):
    """The reader for a directory in which `spore run` has started a command."""

    _saves: Sequence[Save] = ()  # all but the checkpoint directories that are read alone
    _paths_of_saves: Collection[str] = ()
    _small_files: Mapping[str, bytes | None] = {}  # as they were when their saves were found
    _folders: Mapping[str, FolderChanges] = {}  # the changes outside checkpoint directories
    _checkpoint_reads: Mapping[str, Callable[[], Batch]]  # of the checkpoint directories in `_saves`

    @cached_property
    def _finder(self) -> SaveFinder:
        return SaveFinder(self._access.root, self._listing, self._capture.continuous)

    @cached_property
    def _targets(self) -> _Targets:
        return _Targets()

    def _set_saves(self, saves: Sequence[Save]) -> None:
        self._saves = saves
        self._paths_of_saves = {path for save in saves for path in save.paths}

    def _is_overdue(self) -> bool:
        """A run continues only from a complete snapshot, so the deadline applies only while its flush waits.

        An update from before the flush then ends, because it may lack the last save. The flush's own update ends once
        it has a save, which must leave the machine even if the rest cannot be read before the end of a notice.
        """
        delays_save = self._settings.is_supervised or bool(self._staged_saves)
        return super()._is_overdue() and delays_save and self._settings.is_run_waiting()

    # --- checkpoint directories ---

    def _read_alone(self, frameworks: Mapping[str, Framework], quiet: QuietTimes, store_share: StoreShare) -> list[str]:
        """Join the halves of mixed saves. A checkpoint directory that is such a half is read with its save."""
        mixed = MixedSaves(self._finder, self._listing, self._saves, self._staging.unclosed.mtimes_ns)

        def offer(path: str) -> None:
            if not store_share(path, self._settings):
                mixed.offer(self._finder.directory(path, self._scanner.scan_tree(path).folders))

        for path in filter(mixed.may_need_state, frameworks):
            failure_of(partial(offer, path))  # the read of the checkpoint reports a failure
        self._set_saves(mixed.joined())
        halves = frameworks.keys() & self._paths_of_saves
        self._checkpoint_reads = {
            path: partial(self._checkpoint_batch, path, frameworks[path], quiet) for path in halves
        }
        return [path for path in frameworks if path not in halves]

    def _add_checkpoint(self, step: Save, save: Save, batch: Batch) -> None:
        """Add a checkpoint directory to the batch of its save. Only the step that was just written holds that back."""
        failure = failure_of(lambda: batch.directories.append(self._checkpoint_reads[step.folder]()))
        if failure is None:
            return
        is_current = step in (save, *save.halves) and step.mtime > save.mtime - PAUSE_SECONDS
        if is_current and self._capture.save_gate.may_wait_for(save, step.last_written):
            raise failure
        self._update.defer(step.folder, failure.why, failure.seconds)

    def _require_ready(self, path: str, state: Inspection, changes: Changes, quiet_seconds: float) -> Inspection:
        """Also compare the directory with its predecessor. A framework that only its name suggests decides nothing."""
        save = self._finder.directory(path, changes.folders)
        self._capture.moment.postpone_save(save.files)
        gate = self._capture.save_gate
        record = self._staging.unclosed
        is_selected = matches(self._settings.checkpoint_globs, path)
        is_one_save = is_selected or bool(numbers_in(name_of(path))) or any(map(may_have_state, save.files))
        if save.files and is_one_save and (state.is_unconfirmed or not (state.lacks or state.marked)):
            gate.require_closed(save, record)
            gate.require_undoubted(save, self._finder, record, self._settings)
        if state.is_unconfirmed:
            state = self._without_framework(save, state)
        if self._has_only_doubtful_format(save, state):
            state = replace(state, lacks="", marked=False, is_results=True)
        state = super()._require_ready(path, state, changes, quiet_seconds)
        if self._may_be_partly_deleted(save):
            state = replace(state, is_results=True)
        gate.note_stored(save)
        return state

    def _has_only_doubtful_format(self, save: Save, state: Inspection) -> bool:
        """Whether a new directory has a file that seems cut off, although nothing has interrupted its writer.

        It then keeps its name, and is only no checkpoint. A kill goes unrecorded if `spore run` dies too, so either
        `spore run` must have seen the command's end, or the command must have gone on to write beside the directory.
        """
        if not (state.lacks and save.is_new_directory) or state.has_writer:
            return False
        if final_path(save.folder) != save.folder or self._staging.unclosed.was_aborted_in(save.folder):
            return False
        settings = self._settings
        is_last_flush = settings.has_succeeded or (bool(settings.unstored) and not settings.is_supervised)
        is_abandoned = time.time() - save.mtime >= settings.incomplete_seconds
        has_gone_on = self._mtime_ns(parent_of(save.folder)) / 1e9 > save.mtime + PAUSE_SECONDS
        if not (is_last_flush or (is_abandoned and has_gone_on)):
            return False
        return any(is_cut_off(Path(self._access.root, path)) for path in save.files)

    def _may_be_partly_deleted(self, save: Save) -> bool:
        """Whether a new directory lacks state that its predecessors have, and its last change may be a deletion.

        Raises Deferred if the times prove such a deletion, and the next save may still come.
        """
        if not (save.is_new_directory and save.files and save.folders):
            return False
        folders = statuses_of(self._access.root, (entry.path for entry in save.folders)).values()
        moved = [status for status in folders if status.st_ctime_ns > status.st_mtime_ns]
        written_ns = max(status.st_ctime_ns for status in (*save.files.values(), *moved))
        changed_ns = max(entry.mtime_ns for entry in save.folders)
        if changed_ns < written_ns or not lacks_state(save, self._finder.predecessors(save.folder), self._listing):
            return False
        if changed_ns > written_ns and time.time() - changed_ns / 1e9 < self._settings.incomplete_seconds:
            raise Deferred(PARTLY_DELETED, 2.0)
        return True

    def _without_framework(self, save: Save, state: Inspection) -> Inspection:
        """Accept a directory that only lacks a framework's last files. A first one is stored, but is not a checkpoint.

        Frameworks pause before they write the optimizer, so a first save without one is in doubt.
        """
        is_first = not self._finder.predecessors(save.folder)
        if is_first and save.files and not state.has_optimizer:
            was_aborted = was_written_last(save, self._staging.unclosed)
            self._capture.save_gate.doubt(save, state.lacks, was_aborted, self._settings)
        return replace(state, lacks="", marked=False, is_results=is_first)

    # --- other saves ---

    def list_folders(self, folders: Mapping[str, FolderChanges]) -> None:
        """Find the saves first, because the directory of a save is listed only with its files."""
        self._capture.save_gate.begin_update()
        self._folders = folders
        for folder, found in folders.items():
            has_deletions = found.removed and not self._capture.moment.is_repeated
            if has_deletions or folder not in self._listing.folders:  # either may say that an item is done
                self._capture.moment.note_read(folder, self._mtime_ns(folder))
        self._set_saves(self._finder.saves_in(folders, self._update.checkpoints))
        self._read_small_files()
        of_saves = {entry.path for save in self._saves for entry in save.folders}
        super().list_folders({folder: found for folder, found in folders.items() if folder not in of_saves})

    def _read_small_files(self) -> None:
        """Read the small overwritten files at once. A counter may be rewritten many times before its turn comes.

        The second pass reads none, because a later counter could call an item done whose file that pass has missed.
        """
        if self._capture.moment.is_repeated:
            return
        files = (each for save in self._saves for each in save.files.items() if self._may_be_counter(*each))
        read = self._capture.read_small
        self._small_files = {path: read(path, status) for path, status in islice(files, SMALL_FILES_MAX)}

    def _may_be_counter(self, path: str, status: os.stat_result) -> bool:
        is_overwritten = path in self._listing and path not in self._listing.index.checkpoints
        return is_overwritten and status.st_size <= SMALL_BYTES_MAX

    def read_folders(self, folders: Mapping[str, FolderChanges]) -> list[str]:
        """Read the saves before the other files, and the appended files last."""
        saves = self._saves if self._settings.is_supervised else sorted(self._saves, key=self._rank_in_flush)
        for save in saves:
            self._check_time()
            first, *others = save.paths
            failure = self._read_or_defer(first, partial(self._read_save, save))
            if failure is not None:
                self._update.pending.update(dict.fromkeys(others, failure.why))
        of_saves = {path for save in self._saves for path in save.files}
        remaining = {}
        for folder, found in folders.items():
            changed = [path for path in found.changed if path not in of_saves]
            remaining[folder] = replace(found, changed=changed)
        removed = super().read_folders(remaining)
        self._read_tails()
        self._staging.flush()
        return removed

    def _rank_in_flush(self, save: Save) -> tuple[bool, bool, float]:
        """Put the last save before a cache that looks like many saves. A pointer must follow the saves it may name."""
        is_unnumbered = save.number == UNNUMBERED and not save.is_new_directory
        may_point = is_unnumbered and any(status.st_size <= POINTER_BYTES_MAX for status in save.files.values())
        is_named_like_save = any(map(self._settings.names_save, save.paths))
        return may_point, not is_named_like_save, -save.mtime

    def _read_save(self, save: Save) -> None:
        """Stage a save as one batch. Overwritten and small files are read first, before the next save changes them."""
        gate = self._capture.save_gate
        self._capture.moment.postpone_save(save.files)
        self._require_listed(parent_of(save.paths[0]))
        gate.require_closed(save, self._staging.unclosed)
        cut = self._check_crash_damage(save.files, is_grouped=True)
        intact = {path: status for path, status in save.files.items() if path not in cut}
        if intact or not cut:  # a file that stays cut off would otherwise delay each later save beside it
            gate.require_undoubted(replace(save, files=intact), self._finder, self._staging.unclosed, self._settings)
        self._may_be_partly_deleted(save)
        members = save.members or [save]
        checkpoints = [member for member in members if member.folder in self._checkpoint_reads]
        plain = [member for member in members if member.folder not in self._checkpoint_reads]
        batch = Batch([Captured(entry) for member in plain for entry in member.folders], pending_as=save.paths)
        paths = [path for member in plain for path in member.files]
        for path in sorted(paths, key=lambda path: (path not in self._listing, save.files[path].st_size)):
            self._check_stop()
            failure = failure_of(partial(self._read_member, path, save.files[path], batch))
            if failure is None:
                continue
            may_be_heartbeat = is_report(path) or save.files[path].st_size <= POINTER_BYTES_MAX
            is_unrelated = failure.why is CHANGING and may_be_heartbeat and not save.is_in_new_directory(path)
            if failure.why.code in _UNFINISHED and not is_unrelated and gate.may_wait_for(save, path):
                if failure.why.code is Code.PERMISSION_DENIED and save.paths != [path]:
                    failure.why = Reason(failure.why.code, f"is not stored, because {path} {failure.why}")
                raise failure
            self._update.defer(path, failure.why, failure.seconds)
        for step in checkpoints:
            self._add_checkpoint(step, save, batch)
        self._staging.add(batch)
        self._staged_saves += save.files
        gate.note_stored(save)

    def _read_member(self, path: str, planned: os.stat_result, batch: Batch) -> None:
        """Add a file to the batch of its save, as it was when the save was found. Raises Deferred if that is gone."""
        try:
            with self._access.folder(parent_of(path)) as fd:
                captured = self._capture_file(fd, path)
            if captured.entry.mtime_ns != planned.st_mtime_ns and not captured.had_writer:
                raise Deferred(CHANGING, 0.05)
        except Deferred as deferred:
            data = self._small_files.get(path)
            if data is None or deferred.why not in (CHANGING, OPEN):
                raise
            captured = self._capture.store_small(path, planned, data)
            self._require_no_pending_target(captured)
            self._update.retry_within(deferred.seconds)  # for its later state
        batch.captured.append(captured)
        self._staging.flush_if_full()

    # --- files that depend on a save ---

    def _pending_saves(self) -> list[str]:
        """Return the files and directories of the saves that the snapshot will lack."""
        return list(filter(self._is_of_save, self._update.pending))

    def _is_of_save(self, path: str) -> bool:
        return path in self._update.checkpoints or path in self._paths_of_saves

    def _require_no_pending_target(self, captured: Captured) -> None:
        """Compare a symlink or a file such as `latest` with the names and numbers of the pending saves."""
        entry = captured.entry
        targets = self._pending_targets()
        if targets.is_empty or captured.had_writer:
            return
        text = entry.text if entry.type == "l" else self._pointer_text(entry.path, entry.size)
        if text and targets.is_named_in(text, parent_of(entry.path)):
            raise Deferred(MAY_NAME_INCOMPLETE, 2.0)

    def _pointer_text(self, path: str, size: int) -> str:
        """Return the text of a small file that may say which save is the newest, or "" for any other file.

        A pointer is overwritten, whereas a log gets more lines and a batch job's results get new names.
        """
        is_only_log = is_log(path) and not path.endswith(".txt")
        if size > POINTER_BYTES_MAX or is_only_log or path in self._capture.continuous:
            return ""
        old = self._listing.get(path)
        if old is None and self._is_item(path):
            return ""
        with suppress(DamagedError, UnicodeError):
            data = self._small_files.get(path) or read_whole(Path(self._access.root, path), POINTER_BYTES_MAX)
            start = data[: old.size] if old else b""
            is_appended = old is not None and start.endswith(b"\n") and blake3(start).hexdigest() == old.text
            return "" if is_appended else data.decode()
        return ""

    def _is_item(self, path: str) -> bool:
        """Whether a new file has a number, or is one of many with its extension."""
        return bool(numbers_in(name_of(path))) or self._counts_by_kind[_kind_of(path)] > ALIKE_MAX

    @cached_property
    def _counts_by_kind(self) -> Counter[tuple[str, str]]:
        """The number of files with each extension in each changed directory."""
        listed = (joined(folder, name) for folder in self._folders for name in self._listing.folders.get(folder, ()))
        return Counter(map(_kind_of, {*listed, *changed_in(self._folders)}))

    def _pending_targets(self) -> _Targets:
        """Add the new saves that have become pending since the last call. Those are the last keys of `pending`."""
        targets = self._targets
        for path in takewhile(lambda path: path not in targets.examined, reversed(self._update.pending)):
            targets.examined.add(path)
            if self._is_of_save(path) and path not in self._listing:
                targets.add(path)
        return targets

    def _read_tails(self) -> None:
        """If the update has read anything, read the logs, databases and continuous files, even if they are not due."""
        capture = self._capture
        moment = capture.moment
        if not moment.read_sizes:
            return
        is_checkpoint = any(map(self._needs_all_tails, self._staged_saves))
        moment.renew(capture.live, capture.lags.databases)
        self._find_continuous(is_checkpoint)
        dropped = set(self._pending_saves())
        for path in capture.live:
            if (is_checkpoint and moment.is_repeated) or is_within_any(path, dropped):
                moment.read_sizes.pop(path, None)
        for _ in range(TAIL_ROUNDS):
            moment.renew(capture.live, capture.lags.databases)
            sizes = moment.unread() if is_checkpoint else capture.unread_tails()
            self._read_now({path for path, size in sizes.items() if not self._may_be_state(path, size)})

    def _needs_all_tails(self, path: str) -> bool:
        """Whether a command may resume from a staged path. A name can only add to the files that are read."""
        return path in self._update.checkpoints or may_have_state(path) or self._settings.names_save(path)

    def _may_be_state(self, path: str, size: int) -> bool:
        """Whether a file that is not live may belong to a save, and must be read only with that."""
        if path in self._capture.continuous or path in self._capture.pacing.next_copy_at:
            return False
        if not is_log(path):
            return True
        if is_within_any(path, {*self._update.checkpoints, *self._listing.index.checkpoints}):
            return not is_log_in_checkpoint(path)
        return size <= COUNTER_BYTES_MAX or bool(self._pointer_text(path, size))

    def _find_continuous(self, is_checkpoint: bool) -> None:
        """Add the open files that have just turned out to be continuous."""
        capture = self._capture
        pending = self._update.pending
        open_files = {path for path, why in pending.items() if why is OPEN} - capture.continuous
        if is_checkpoint:  # a new file that belongs to no save displaces nothing
            capture.continuous |= {path for path in open_files - {*self._pending_saves()} if path not in self._listing}
        reopened = {path for path in capture.moment.pop_reopened() if not is_log(path)} - capture.live
        for _ in range(REOPENED_WAITS if reopened else 1):
            if (reopened or open_files) <= capture.continuous:
                break
            time.sleep(NOTICE_SECONDS)  # `spore run` needs this long to record a file as continuous
            capture.continuous |= UnclosedFiles.read(self._access.root).continuous()

    def _read_now(self, paths: Collection[str]) -> None:
        """Stage those of some files that differ from the listing. One that changes during its read is tried again."""
        pending = self._update.pending
        changes = self._scanner.scan(dict.fromkeys(map(parent_of, paths), False))
        for folder, found in changes.folders.items():
            changed = [path for path in found.changed if path in paths]
            if not changed or folder not in self._listing.folders:
                continue
            for path in changed:
                pending.pop(path, None)
                self._capture.pacing.make_due(path)
            super().read_folders({folder: replace(found, changed=changed)})
        self._capture.moment.note_tried(path for path in paths if pending.get(path) is not CHANGING)


def _kind_of(path: str) -> tuple[str, str]:
    return parent_of(path), os.path.splitext(path)[1]
