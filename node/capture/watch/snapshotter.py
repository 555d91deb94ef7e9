"""Brings the listing of a watched directory up to date. It runs in a thread, one update at a time.

An update scans, reads the checkpoints, reads the other files, applies the deletions, and rewrites some parts.
"""

import os
import stat
import time
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import cache, partial
from typing import NamedTuple

from node.base.files.paths import is_within_any, name_of, parent_of, with_all_parents, with_parents
from node.base.files.stability import statuses_of
from node.capture.watch.access import Access
from node.capture.watch.capture import Capture
from node.capture.watch.change_reader import ChangeReader, OutOfTime, StoreShare
from node.capture.watch.deferral import POSTPONED, QUEUED, UNCLOSED
from node.capture.watch.early_parts import EarlyParts
from node.capture.watch.early_reader import EarlyReader
from node.capture.watch.former_checkpoints import FormerCheckpoints
from node.capture.watch.lost_parts import LostParts
from node.capture.watch.parts import Parts
from node.capture.watch.rechecks import Rechecks
from node.capture.watch.removals import Removals
from node.capture.watch.root import Root
from node.capture.watch.run_reader import RunReader
from node.capture.watch.run_removals import RunRemovals
from node.capture.watch.scan import NO_STAMP, Changes, FolderChanges, Hints, Scanner, changed_in, unreadable
from node.capture.watch.settings import Settings
from node.capture.watch.staging import OutsideLinks, Staging, UnfinishedCopies
from node.capture.watch.unfinished import UnfinishedReader
from node.capture.watch.update import Update
from node.ingest.files.readiness import QuietTimes
from node.saves.checkpoint_globs import matches
from node.saves.checkpoints import framework_at
from node.saves.frameworks import Framework
from node.saves.names import may_be_save, stays_open
from node.saves.save_names import is_report, resembles_save
from node.saves.unclosed import UnclosedFiles
from protocol.errors import Code, Reason, SporeError, reason_of
from protocol.steps import newest_of, step_of
from storage.archive.tree import clamp_time_ns
from storage.snapshots.index import CHECKPOINTS_MAX, UNREADABLE_MAX
from storage.snapshots.listing import Listing

UPDATE_SECONDS = 10.0  # then a plain watch or a run's flush commits the files read so far, to protect them early
SCAN_FACTOR = 10  # an update may read for this many times as long as it scanned, so that it does not mostly scan
URGENT_REWRITE_BYTES = 1 << 20  # while somebody waits for the snapshot; about 10 ms


class _Work(NamedTuple):
    """The result of a scan, split by how it is read."""

    checkpoints: dict[str, Framework]  # the outermost checkpoint directories that have changes
    folders: dict[str, FolderChanges]  # the changes outside them
    inside: dict[str, dict[str, FolderChanges]]  # the changes in each of them
    shrunk: dict[str, Framework]  # a run's whole checkpoints that have only lost files; `folders` has their changes

    def may_have_save(self, settings: Settings) -> bool:
        """Whether a checkpoint directory has changed, or a file that is named like a save.

        Above the rate limit for snapshots, an update reads its changes only if this is true. A new save is thus
        protected at once, whereas other edits wait.
        """
        if self.checkpoints:
            return True
        is_named_like_one = resembles_save if settings.is_attempt else may_be_save
        paths = changed_in(self.folders)
        return any(is_named_like_one(path) or matches(settings.checkpoint_globs, path) for path in paths)


def store_no_share(checkpoint: str, settings: Settings) -> bool:
    """The `StoreShare` of a directory that belongs to no job on several hosts."""
    return False


class Snapshotter:
    """Updates one listing. `entering` is called before a directory is listed, and `own` has the agent's directories."""

    def __init__(
        self,
        access: Access,
        listing: Listing,
        parts: Parts,
        own: Collection[str],
        entering: Callable[[str], None],
        read_events: Callable[[], object],
        store_share: StoreShare,
        restored_ns: int = 0,
    ) -> None:
        self._access = access
        self.listing = listing
        self.parts = parts
        self.root = Root(access, listing)
        self.scanner = Scanner(access, listing, own, entering)
        self.rechecks = Rechecks(access, listing, read_events)
        self.early = EarlyParts(self.rechecks)
        self.capture = Capture(access, listing, parts, self.early, restored_ns)
        self.lost = LostParts(listing)
        self.outside_links = OutsideLinks(access.root)
        self.store_share = store_share
        self._unfinished_copies = UnfinishedCopies(access.root, listing)
        self._unfinished = UnfinishedReader(access, self.scanner, self.capture, listing)
        self._early_reader = EarlyReader(access, self.scanner, self.capture, listing)
        self._changes = Changes()  # of the running update's last scan
        self._has_read_changes = False
        self._quiet = QuietTimes()
        self._removals = Removals(listing)
        self._run_removals = RunRemovals(access.root, listing)
        self._former = FormerCheckpoints(access.root, listing)
        self._update = Update()  # the running one, or else the last
        self._is_partial = False  # the last update that read files was cut short

    def update(self, hints: Hints, settings: Settings, only_for_checkpoints: bool = False) -> Update:
        """Scan the hinted directories and read what changed. Call `Listing.seal` afterwards, unless there is trouble.

        With `only_for_checkpoints`, nothing is read unless a checkpoint has changed. The watch asks for that above its
        rate limit for snapshots, which must not delay a save.
        """
        unreadable_before = self._update.unreadable
        update = Update()
        self._update = update
        if not settings.is_supervised:
            self._run_removals.note_end()
        self.capture.begin_update(settings, self.lost.numbers)  # no new entry may use a part that the cluster has lost
        try:
            with self._access.opened() as status:
                update.trouble = self.root.trouble(status)
                if not update.trouble:
                    unclosed = self._read_one_moment(hints, only_for_checkpoints, self.root.is_replaced(status))
                    self._reconcile_index(status, unclosed)
                    self._record_unreadable(unreadable_before)
                    self._early_reader.release(self._changes, update)
                    if self._has_read_changes and not update.trouble:
                        self._early_reader.read(self._changes, update, unclosed.mtimes_ns)
        except OSError as error:
            why = f"cannot be read ({error.strerror}); mount or restore it, or `spore unwatch` it"
            update.trouble = Reason(Code.STORE_UNAVAILABLE, why)
            if isinstance(error, PermissionError):
                update.pending[""] = unreadable(error)
        self._changes = Changes()
        self.capture.end_update(update.pending)
        update.partial = self._is_partial
        update.copies = self._listed(self._unfinished_copies.paths.values())
        return update

    def rescans(self) -> dict[str, bool]:
        """Return the hints that the next update needs even without an event.

        They cover the pending paths, the polled files, and the deleted saves that are still listed. A pending
        directory is scanned with its subdirectories, unless it is a plain one that only waited for its turn.
        """
        update = self._update
        paths = [*update.pending, *self.capture.pacing.next_copy_at]
        if self._removals.missing is not None:
            paths.append(self._removals.missing.path)
        hints = dict.fromkeys((*map(parent_of, paths), *self._run_removals.folders), False)
        for path, why in update.pending.items():
            if path in self.listing.folders:
                hints[path] = why is not QUEUED or path in update.checkpoints
        hints.update(dict.fromkeys(self._former.kept_since, True))  # it has deletions that were not applied
        return hints

    def _read_one_moment(self, hints: Hints, only_for_checkpoints: bool, is_root_replaced: bool) -> UnclosedFiles:
        """Scan and read, and do so again if the listing may lack a new file that is older than another change."""
        update = self._update
        moment = self.capture.moment
        unclosed = self._scan_and_read(hints, only_for_checkpoints, is_root_replaced)
        must_end = update.partial or update.trouble or self.capture.settings.unstored
        relies_on_events = self.capture.settings.is_attempt and moment.read_sizes and not hints.get("")
        if must_end or not (moment.is_after_scan or relies_on_events):
            return unclosed
        is_last_remote_scan = moment.has_other_clock and not self.capture.settings.is_supervised  # nothing writes now
        if self.rechecks.may_lack_events() and not is_last_remote_scan:
            hints = {"": True}
        elif moment.is_after_scan and self.rechecks.has_unlisted_writes():
            hints = self.rescans()
        else:
            return unclosed
        moment.repeat(self.capture.live)
        pending_before = dict(update.pending)
        update.pending.clear()
        unclosed = self._scan_and_read(hints, False, is_root_replaced)
        for path in [path for path, why in update.pending.items() if why is POSTPONED]:
            if path in pending_before:
                update.pending[path] = pending_before[path]
            elif self.capture.settings.urgent and not is_within_any(path, pending_before):
                del update.pending[path]  # it was written after the request
        return unclosed

    def _scan_and_read(self, hints: Hints, only_for_checkpoints: bool, is_root_replaced: bool) -> UnclosedFiles:
        """Find the changes and enter them into the listing. Return the unclosed files as they were last read.

        If the time runs out or the agent's storage fails, the update is partial and all its directories stay pending.
        """
        update = self._update
        settings = self.capture.settings
        changes, unclosed = self._scan(hints, settings)
        self._changes = changes
        self._has_read_changes = False
        deadline = time.monotonic() + max(UPDATE_SECONDS, SCAN_FACTOR * update.scan_seconds)
        work = self._split(changes)
        self._former.review(work.checkpoints, work.folders, update, settings)
        if settings.is_attempt:
            self._separate_shrunk(work)
        update.checkpoints.update(work.checkpoints)
        is_needed_now = settings.urgent or self.lost.numbers or self.capture.moment.is_repeated
        wait_seconds = 0.0 if is_needed_now else self.capture.pacing.align(self.capture.unread_tails())
        if (only_for_checkpoints or wait_seconds) and not work.may_have_save(settings):
            self._defer_all(work, QUEUED, wait_seconds or 2.0)
            return unclosed
        staging = Staging(
            self._access.root,
            self.listing,
            self.parts,
            self._unfinished_copies,
            self.outside_links,
            settings,
            update,
            unclosed,
        )
        try:
            self._unfinished_copies.drop_lost(self.lost.numbers)
            self._read(work, staging, deadline, is_root_replaced)
            self._unfinished.read(staging, self.rescans())
            self._has_read_changes = True
        except (OutOfTime, SporeError) as error:
            update.partial = True
            self._defer_all(work, reason_of(error) if isinstance(error, SporeError) else QUEUED)
        finally:
            self.parts.drop_pack()  # no listed entry points into a pack that was not flushed
        self._is_partial = update.partial
        self.lost.resolve(update)  # holds the snapshot back while entries use parts that the cluster has lost
        return staging.unclosed

    def _scan(self, hints: Hints, settings: Settings) -> tuple[Changes, UnclosedFiles]:
        """Return the changes in the hinted directories, and the files that a killed command has left unclosed.

        The rechecks come first, so that the scan also reports the files that changed without a new stamp. The entries
        `NAME~incomplete` hold copies of unfinished files and are not on disk. They must stay listed, although the scan
        reports them as removed.
        """
        update = self._update
        is_full = hints.get("", False)
        moment = self.capture.moment
        if settings.is_attempt and not moment.is_repeated:
            moment.begin(self.capture.live, settings.urgent)
        outdated_folders = self.rechecks.mark_outdated(is_full, settings.urgent, settings.stop)
        began = time.monotonic()
        # Writing to an open file causes no event, and the events just before the moment are not among the hints.
        written_folders = map(parent_of, (*self.capture.continuous, *moment.unread(), *self.rechecks.written))
        changes = self.scanner.scan({**dict.fromkeys((*outdated_folders, *written_folders), False), **hints})
        unclosed = UnclosedFiles.read(self._access.root)
        self.capture.continuous = unclosed.continuous() if settings.is_attempt else set()
        self._unfinished_copies.keep_listed(changes)
        self.capture.withholding.review(changes, is_full)
        update.scan_seconds += time.monotonic() - began
        for path, why in changes.unreadable.items():
            update.defer(path, why, 10.0)
        return changes, unclosed

    def _split(self, changes: Changes) -> _Work:
        """Assign each changed directory to the outermost checkpoint that contains it, because that is read as one."""
        framework_of = cache(partial(framework_at, self._access.root, globs=self.capture.settings.checkpoint_globs))
        work = _Work(checkpoints={}, folders={}, inside={}, shrunk={})
        for folder, found in changes.folders.items():
            for candidate in ("", *with_parents(folder)):
                framework = framework_of(candidate)
                if framework is not None:
                    work.checkpoints[candidate] = framework
                    work.inside.setdefault(candidate, {})[folder] = found
                    break
            else:
                work.folders[folder] = found
        return work

    def _separate_shrunk(self, work: _Work) -> None:
        """Treat the changes in a checkpoint as plain ones if it has lost files, and is not being saved again.

        Its deletions then wait for the next save, while its logs and new reports are stored.
        """
        for path in work.checkpoints.keys() & self.listing.index.checkpoints.keys():
            tree = work.inside[path]
            if not any(found.removed for found in tree.values()):
                continue
            written = self._written_among(changed_in(tree))
            if all(map(self._is_beside_save, written)):
                for found in tree.values():
                    found.changed = [each for each in found.changed if each in written]
                work.folders.update(tree)
                work.shrunk[path] = work.checkpoints.pop(path)

    def _written_among(self, paths: Iterable[str]) -> set[str]:
        """Leave out the files that have only a new stamp, as after the agent has dropped its hard link."""
        written = set()
        for path, status in statuses_of(self._access.root, paths).items():
            entry = self.listing.get(path)
            is_as_listed = entry is not None and (entry.size, entry.mtime_ns) == (status.st_size, status.st_mtime_ns)
            if path in self.capture.live or not is_as_listed:
                written.add(path)
        return written

    def _is_beside_save(self, path: str) -> bool:
        """Whether a program may write a file into a checkpoint without saving again."""
        return path in self.capture.live or stays_open(path) or (is_report(path) and path not in self.listing)

    def _remove_from_run(self, removed: list[str], work: _Work, reader: ChangeReader) -> None:
        """Apply the deletions that no save waits for. A checkpoint is read again, because it may now be incomplete."""
        kept = self._run_removals.kept_among(removed, self._update, self.capture.settings, self.capture.live)
        for path in removed:
            if path not in kept and not is_within_any(path, work.shrunk):
                self.listing.remove(path)
        waiting = with_all_parents(kept)
        for path, framework in work.shrunk.items():
            if path not in waiting:
                self._update.checkpoints.add(path)
                reader.read_checkpoint(path, framework, self._quiet, self.store_share)

    def _read(self, work: _Work, staging: Staging, deadline: float, is_root_replaced: bool) -> None:
        """Enter the changes into the listing: directories, checkpoints, other files, and only then deletions.

        An update that is cut short therefore removes no file whose replacement it has not read.
        """
        reader_type = RunReader if staging.settings.is_attempt else ChangeReader
        reader = reader_type(self._access, self.scanner, self.capture, staging, deadline)
        reader.list_folders(work.folders)
        reader.read_checkpoints(work.checkpoints, self._quiet, self.store_share)
        removed = reader.read_folders(work.folders)
        staging.flush()
        if not staging.settings.is_attempt:
            self._removals.apply(removed, self._update, staging.settings.urgent, is_root_replaced)
        elif not self.capture.moment.is_repeated:
            self._remove_from_run(removed, work, reader)
            staging.flush()
        self.outside_links.forget_unlisted(self.listing)
        # Stores the files in lost, wasteful or mixed parts again.
        reader.relocate(self._parts_to_replace(staging.settings.urgent) | self.capture.withholding.mixed_packs)
        staging.flush()

    def _defer_all(self, work: _Work, why: Reason, seconds: float = 2.0) -> None:
        """Report all checkpoints and directories with changes as pending, because they were not or not all read.

        An update that only ran out of time is continued at once.
        """
        update = self._update
        retry_seconds = 0.0 if why is QUEUED and update.partial else seconds
        for path in work.checkpoints:
            update.defer(path, why, retry_seconds)
        for folder, found in work.folders.items():
            if found.changed or found.removed or folder not in self.listing.folders:
                update.defer(folder, why, retry_seconds)

    def _parts_to_replace(self, is_urgent: bool) -> set[int]:
        """Return the lost parts, and some packs that are mostly garbage or are small and numerous.

        Packs are rewritten only if there will be a snapshot anyway, and only a few while somebody waits for it.
        """
        if not self.listing.changed:
            return set(self.lost.numbers)
        if is_urgent:
            return self.lost.numbers | self.parts.packs_to_rewrite(URGENT_REWRITE_BYTES, URGENT_REWRITE_BYTES)
        return self.lost.numbers | self.parts.packs_to_rewrite()

    def _reconcile_index(self, status: os.stat_result, unclosed: UnclosedFiles) -> None:
        """Make the index agree with the updated listing, and check once more that a snapshot may be committed.

        A restore chooses its checkpoint from the index, which must therefore name no path that the listing has lost.
        """
        index = self.listing.index
        mode = stat.S_IMODE(status.st_mode)
        self.listing.changed |= index.mode != mode
        index.mode = mode
        index.mtime_ns = clamp_time_ns(status.st_mtime_ns)
        index.knows_shards = True
        self._mark_unclosed(unclosed)
        listed_checkpoints = {path: index.checkpoints[path] for path in self._listed(index.checkpoints)}
        index.checkpoints = _most_recent(listed_checkpoints, self.listing.folders)
        for paths in (index.incomplete, index.open_files, index.continuous):
            paths.intersection_update(self._listed(paths))
        if not self._update.trouble:
            self._update.trouble = self.root.trouble(status)  # a restore may have begun meanwhile
        if not self._update.trouble:
            self.root.accept(status)  # remembers the device and inode, to notice an unmount later

    def _record_unreadable(self, before: Mapping[str, Reason]) -> None:
        """Name the unreadable paths in the index, for a restore. A path that was not tried again stays unreadable."""
        pending = self._update.pending
        for path, why in before.items():
            if pending.get(path, pending.get(parent_of(path))) is QUEUED:
                pending[path] = why
        found = sorted(self._update.unreadable.items())
        named: dict[str, str] = dict(found[:UNREADABLE_MAX])
        if others := found[UNREADABLE_MAX:]:
            named["*"] = f"stands for {len(others):,} more unreadable paths"
        self.listing.changed |= named != self.listing.index.unreadable
        self.listing.index.unreadable = named

    def _mark_unclosed(self, unclosed: UnclosedFiles) -> None:
        """Mark the files as incomplete that were listed before `spore run` recorded them as unclosed.

        An entry with a stamp and another mtime is an earlier, finished version of the file, and stays as it is.
        Otherwise a run could resume from a save that its killed command had not finished.
        """
        index = self.listing.index
        for path, mtime_ns in unclosed.mtimes_ns.items():
            entry = self.listing.get(path)
            if path in index.continuous or path in self.listing.folders:
                continue
            if entry is None or (entry.stamp != NO_STAMP and entry.mtime_ns != clamp_time_ns(mtime_ns)):
                continue
            self._update.defer(path, UNCLOSED, 10.0)
            self.listing.changed |= path not in index.incomplete
            index.incomplete.add(path)
            index.checkpoints.pop(path, None)

    def _listed(self, paths: Iterable[str]) -> list[str]:
        """Return those of the paths that are in the listing. The watched directory itself always is."""
        return [path for path in paths if not path or path in self.listing]


def _most_recent(saved_ns: dict[str, int], folders: Container[str]) -> dict[str, int]:
    """Return the CHECKPOINTS_MAX checkpoints that were saved last, which bounds the size of the index.

    The checkpoint that a run would continue from stays too, even if its save time is old. So do as many directories
    without a step: a later save may overwrite one, and only the index shows that its listed version is whole.
    """
    by_time = sorted(saved_ns, key=saved_ns.__getitem__)
    kept = set(by_time[-CHECKPOINTS_MAX:])
    if len(by_time) > CHECKPOINTS_MAX:
        reused = [path for path in by_time if path in folders and step_of(name_of(path)) is None]
        kept.update(reused[-CHECKPOINTS_MAX:])
        if (newest := newest_of(saved_ns)) is not None:
            kept.add(newest)
    return {path: saved_ns[path] for path in by_time if path in kept}
