"""Keeps the deleted files of a run's save listed until the next whole save is, or until the command has succeeded.

A trainer may delete its last save, or a part of it, before the next one is finished. verl writes `step_20/actor`,
deletes `step_10/actor`, and only then writes the rest of step 20. A snapshot with that deletion has no whole save.

A scratch file or an item of a queue can look the same. Unless the next save has begun, a deletion therefore waits only
for a limited time, and a flush undoes it only if the command ended just afterwards.

Numbers, extensions, sizes and the order of the writes decide. The paths of one *series* differ only in the numbers of
their last name, and the *successors* of a path are the listed members of its series that were written later.
"""

import heapq
import math
import os
import time
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cache, cached_property
from itertools import chain, islice
from typing import NamedTuple

from node.base.files.paths import is_within_any, name_of, parent_of, with_parents
from node.capture.watch.deferral import CHANGING
from node.capture.watch.removals import ROTATION_SECONDS
from node.capture.watch.saves import ALIKE_MAX, INTERVAL_FACTOR, Save
from node.capture.watch.settings import Settings
from node.capture.watch.update import Update
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.checkpoint_globs import matches
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.names import is_log, stays_open
from node.saves.namesakes import MEDIA
from node.saves.save_names import POINTER_BYTES_MAX, final_name, may_have_state, numbers_in, pattern_of
from node.saves.unclosed import PAUSE_SECONDS
from protocol.clock import SECOND_NS
from protocol.multimap import grouped
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

FILES_MAX = 10_000  # that are examined in one directory; a directory with more has a whole training, or data
SUCCESSORS_MAX = 3  # that are examined in one series
NEXT_SAVE_RATIO = 0.5  # a file of this share of a save's largest one may replace that save; metrics are far smaller


class Verdict(Enum):
    """For how many seconds the deleted files of one save stay listed, and why."""

    AWAITS_SUCCESSOR = math.inf, "the next save of its series is pending, or lacks some of its files"
    PART_OF_SAVE = INCOMPLETE_SECONDS, "a part of it is left; there is no limit while nothing else changes"
    ONLY_SAVE = INCOMPLETE_SECONDS, "nothing else would be left to resume from"
    MAY_CONTINUE = ROTATION_SECONDS, "more of it may be deleted, or the next save may be about to begin"
    REPLACED = 0.0, "a later save is listed"
    NO_SAVE = 0.0, "it has only markers, logs, images and sources"
    SUCCEEDED = 0.0, "the command has left its directory like this"

    def __init__(self, seconds: float, reason: str) -> None:
        self.seconds = seconds
        self.reason = reason


class _SaveKey(NamedTuple):
    """The directory of one save, or the directory and the numbers that its files share."""

    folder: str
    numbers: tuple[int, ...] | None = None  # None if the whole directory is the save


@dataclass(slots=True)
class _Absence:
    """The history of one deleted path that is still listed. Times are monotonic."""

    since: float  # when an update first missed it
    is_followed: bool = False  # another change has been listed with its deletion, or later
    ended_at: float | None = None  # when the first update after the command's end began

    def is_over(self, verdict: Verdict, now: float, is_urgent: bool) -> bool:
        """Whether the deletion becomes current."""
        if verdict is Verdict.AWAITS_SUCCESSOR:
            return False
        if verdict is Verdict.MAY_CONTINUE and is_urgent:
            return True
        if self.ended_at is not None and self.ended_at >= self.since + PAUSE_SECONDS:
            return True  # the command went on without the file, so its end has interrupted no save
        is_last_change = self.ended_at is not None or not self.is_followed
        if verdict is Verdict.PART_OF_SAVE and is_last_change:
            return False
        return now >= self.since + verdict.seconds


class RunRemovals:
    """Decides about the deletions that the scans of one run's directory find."""

    def __init__(self, root: str, listing: Listing) -> None:
        self._root = root
        self._listing = listing
        self._absences: dict[str, _Absence] = {}
        self._replaced: set[_SaveKey] = set()  # a checkpoint directory must settle before it loses its files
        self.folders: set[str] = set()  # the next scan must find the deletions in these directories again

    def note_end(self) -> None:
        """Note that the command has ended. Call it before an update reads, so that a slow flush changes no verdict."""
        for absence in self._absences.values():
            if absence.ended_at is None:
                absence.ended_at = time.monotonic()

    def _track(self, paths: Iterable[str], now: float, settings: Settings) -> None:
        """Remember the paths that are missing now, and forget the others."""
        self._absences = {path: self._absences.get(path) or _Absence(now) for path in paths}
        if self._listing.rewritten and settings.is_supervised:  # a command is running
            for absence in self._absences.values():
                absence.is_followed = True
                absence.ended_at = None
        if not settings.is_supervised:
            self.note_end()

    def kept_among(self, removed: Sequence[str], update: Update, settings: Settings, live: Collection[str]) -> set[str]:
        """Return the deleted paths that stay listed. Call it once the update has listed the files that it has read."""
        now = time.monotonic()
        deletions = _Deletions(self._root, self._listing, removed, update, settings, live)
        saves = deletions.by_save()
        self._track(chain.from_iterable(saves.values()), now, settings)
        self._replaced.intersection_update(saves)
        kept = set(filter(deletions.may_be_named, removed))
        for key in saves.keys() - self._replaced:
            verdict = deletions.judge(key, saves[key])
            if verdict is Verdict.REPLACED:
                self._replaced.add(key)
                continue
            kept.update(path for path in saves[key] if not self._absences[path].is_over(verdict, now, settings.urgent))
        self._replaced = {key for key in self._replaced if key.folder in self._listing.index.checkpoints}
        self.folders = {*map(parent_of, kept), *(parent_of(path) for key in self._replaced for path in saves[key])}
        if kept:
            update.retry_within(ROTATION_SECONDS)
        return kept


class _Deletions:
    """The evidence about the deletions of one update. The deleted paths are still listed."""

    def __init__(
        self,
        root: str,
        listing: Listing,
        removed: Sequence[str],
        update: Update,
        settings: Settings,
        live: Collection[str],
    ) -> None:
        self._root = root
        self._listing = listing
        self._removed = set(removed)
        self._pending = update.pending
        self._settings = settings
        self._live = {*live, *listing.index.continuous, *listing.index.open_files}
        self._files_in = cache(self._list_files)
        self._series_in = cache(self._group_by_series)
        self._last_members = cache(self._find_last_members)
        self._rank_of = cache(self._rank)
        self._is_save_directory = cache(self._classify_directory)
        self._largest_by_ending = cache(self._find_largest)
        self._numbers_left_in = cache(self._find_numbers_left)
        self._times_left_in = cache(self._sort_times_left)

    def by_save(self) -> dict[_SaveKey, list[str]]:
        """Group the deleted paths that the run may still need."""
        saves = grouped(filter(self._may_be_needed, self._removed), self._key_of)
        for key, paths in saves.items():
            if key.numbers is not None:  # inside a save's directory, a successor may be another shard
                paths[:] = [path for path in paths if not self._successors(path)]
        return {key: paths for key, paths in saves.items() if paths}

    def judge(self, key: _SaveKey, paths: Sequence[str]) -> Verdict:
        """Decide about the deleted paths of one save. The first rule that matches wins."""
        is_directory = key.numbers is None
        members = [*paths, key.folder] if is_directory else paths
        if any(pattern_of(path) in self._pending_series and not self._successors(path) for path in members):
            return Verdict.AWAITS_SUCCESSOR
        if self._settings.has_succeeded:
            return Verdict.SUCCEEDED
        state = [entry for path in paths for entry in self._state_in(path)]
        if not state:
            return Verdict.MAY_CONTINUE if is_directory else Verdict.NO_SAVE
        is_rotation = all(map(self._successors, paths))
        if is_directory and not is_rotation and self._has_unfinished_successor(key.folder):
            return Verdict.AWAITS_SUCCESSOR
        if self._has_next_save(state):
            return Verdict.REPLACED
        if is_rotation or (is_directory and self._successors(key.folder)):
            return Verdict.MAY_CONTINUE
        if any(self._kind_of(path) in self._pending_kinds for path in members):
            return Verdict.AWAITS_SUCCESSOR
        if self._has_rest(key, state):
            return Verdict.PART_OF_SAVE
        return Verdict.MAY_CONTINUE if self._has_other_save(state) else Verdict.ONLY_SAVE

    def may_be_named(self, path: str) -> bool:
        """Whether the listed text of a changing file such as `latest` may name a deleted path."""
        until_ns = self._pointers_until_ns.get(parent_of(path), 0)
        entry = self._listing.get(path) if until_ns and numbers_in(name_of(path)) else None
        return entry is not None and entry.mtime_ns < until_ns and self._may_be_needed(path)

    # --- the deleted paths ---

    def _may_be_needed(self, path: str) -> bool:
        """Temporary files and spore's own copies are not. Neither is a path that the ignore rules now exclude."""
        name = name_of(path)
        is_transient = final_name(path) != name or name.endswith(NEVER_FINISHED)
        return not (is_transient or os.path.lexists(f"{self._root}/{path}"))

    def _key_of(self, path: str) -> _SaveKey:
        above = ["", *with_parents(path)[:-1]]
        checkpoints = [folder for folder in above if folder in self._listing.index.checkpoints]
        numbered = [folder for folder in above if numbers_in(name_of(folder))]
        if checkpoints:
            return _SaveKey(checkpoints[0])
        if numbered and self._is_save_directory(numbered[-1]):
            return _SaveKey(numbered[-1])
        return _SaveKey(parent_of(path), _numbers_of(path))

    def _classify_directory(self, folder: str) -> bool:
        """Whether a numbered directory may be one save. That of a whole training has a log, or very many files."""
        files = self._files_in(folder)
        return len(files) < FILES_MAX and not any(entry.path in self._live or stays_open(entry.path) for entry in files)

    def _list_files(self, top: str) -> list[Entry]:
        entries = self._listing.below(top) if top in self._listing.folders else filter(None, [self._listing.get(top)])
        return list(islice((entry for entry in entries if entry.type == "f"), FILES_MAX))

    def _is_state(self, entry: Entry, may_be_small: bool = False) -> bool:
        """Whether a program may resume from a file. A small one of an unknown format is a marker or a pointer."""
        path = entry.path
        if matches(self._settings.checkpoint_globs, path):
            return True
        if path in self._live or is_log(path) or path.lower().endswith((*MEDIA, *SOURCE_ENDINGS, *SETTINGS_ENDINGS)):
            return False
        return entry.size > POINTER_BYTES_MAX or (entry.size > 0 and (may_be_small or may_have_state(path)))

    def _state_in(self, top: str) -> list[Entry]:
        """A numbered directory that is deleted as a whole may be a save, however small its files are."""
        is_step = top in self._listing.folders and bool(numbers_in(name_of(top)))
        return [entry for entry in self._files_in(top) if self._is_state(entry, is_step)]

    def _state_left_in(self, top: str) -> Iterator[Entry]:
        files = filter(self._is_state, self._files_in(top))
        return (entry for entry in files if not is_within_any(entry.path, self._removed))

    def _has_rest(self, key: _SaveKey, state: Sequence[Entry]) -> bool:
        """Whether a save has state that was not deleted."""
        if key.numbers is None:
            return any(self._state_left_in(key.folder))
        if key.numbers:
            return key.numbers in self._numbers_left_in(key.folder)
        saved_ns = max(entry.mtime_ns for entry in state)
        return any(self._has_state_from(saved_ns, top) for top in (key.folder, parent_of(key.folder)))

    def _has_state_from(self, saved_ns: int, top: str) -> bool:
        """Whether a few files below a directory were written at about one time. Many such files are items."""
        age_seconds = time.time() - saved_ns / SECOND_NS
        gap_ns = max(PAUSE_SECONDS, age_seconds / INTERVAL_FACTOR) * SECOND_NS
        times_ns = self._times_left_in(top)
        count = bisect_right(times_ns, saved_ns + gap_ns) - bisect_left(times_ns, saved_ns - gap_ns)
        return 0 < count <= ALIKE_MAX

    def _sort_times_left(self, top: str) -> list[int]:
        return sorted(entry.mtime_ns for entry in self._state_left_in(top))

    def _find_numbers_left(self, folder: str) -> set[tuple[int, ...]]:
        paths = (path for members in self._series_in(folder).values() for path in members)
        files = filter(None, map(self._listing.get, paths))
        return {_numbers_of(entry.path) for entry in files if entry.type == "f" and self._is_state(entry)}

    # --- later saves ---

    @cached_property
    def _pending_series(self) -> set[str]:
        return {pattern_of(path) for path in self._pending if not (path in self._live or is_log(path))}

    @cached_property
    def _pending_kinds(self) -> set[tuple[str, str]]:
        """The kinds of the new pending paths. Saves that are named by a hash form no series, but have one kind."""
        new = (path for path in self._pending if not (path in self._listing or path in self._live or is_log(path)))
        return set(map(self._kind_of, new))

    def _kind_of(self, path: str) -> tuple[str, str]:
        """Return the directory that contains a path, and its extension, which is "/" for a directory."""
        is_folder = path in self._listing.folders or os.path.isdir(f"{self._root}/{path}")
        return parent_of(path), "/" if is_folder else os.path.splitext(final_name(path))[1]

    @cached_property
    def _pointers_until_ns(self) -> dict[str, float]:
        """By directory, the time of the last save that the listed text of a small changing file may name."""
        changing = (path for path, why in self._pending.items() if why is CHANGING)
        until_ns: dict[str, float] = {}
        for entry in filter(None, map(self._listing.get, changing)):
            if entry.type != "d" and entry.size <= POINTER_BYTES_MAX:
                folder = parent_of(entry.path)
                until_ns[folder] = max(until_ns.get(folder, 0), entry.mtime_ns + PAUSE_SECONDS * SECOND_NS)
        return until_ns

    def _successors(self, path: str) -> list[str]:
        name = name_of(path)
        members = self._last_members(parent_of(path), pattern_of(name)) if numbers_in(name) else []
        return [other for other in members if other != path and self._rank_of(other) > self._rank_of(path)]

    def _group_by_series(self, folder: str) -> dict[str, list[str]]:
        """Group the numbered paths in a directory that are neither deleted nor temporary."""
        paths = (joined(folder, name) for name in self._listing.folders.get(folder, ()) if numbers_in(name))
        left = (path for path in paths if path not in self._removed and final_name(path) == name_of(path))
        return grouped(left, lambda path: pattern_of(name_of(path)))

    def _find_last_members(self, folder: str, pattern: str) -> list[str]:
        entries = filter(None, map(self._listing.get, self._series_in(folder).get(pattern, ())))
        last = heapq.nlargest(SUCCESSORS_MAX, entries, key=lambda entry: (entry.mtime_ns, numbers_in(entry.path)))
        return [entry.path for entry in last if entry.type != "d" or self._files_in(entry.path)]

    def _rank(self, path: str) -> tuple[int, tuple[int, ...]]:
        """Order the members of a series. A directory's own time would count a deletion in it as a write."""
        written_ns = max((entry.mtime_ns for entry in self._files_in(path)), default=0)
        return written_ns, numbers_in(name_of(path))

    def _has_unfinished_successor(self, folder: str) -> bool:
        """Whether the only successor of a directory lacks some of its state. A second one shows that it was whole."""
        successors = self._successors(folder)
        if len(successors) != 1:
            return False
        expected = {pattern_of(entry.path) for entry in self._files_in(folder) if self._is_state(entry)}
        present = {pattern_of(entry.path) for entry in self._state_left_in(successors[0])}
        return not expected <= present

    @cached_property
    def _new_files(self) -> list[Entry]:
        """The state whose content has entered the listing since the last snapshot, largest first."""
        entries = filter(None, map(self._listing.get, self._listing.rewritten))
        state = (entry for entry in entries if self._is_state(entry, may_be_small=True))
        left = (entry for entry in state if not is_within_any(entry.path, self._removed))
        whole = (entry for entry in left if NEVER_FINISHED not in entry.path)
        return sorted(whole, key=lambda entry: entry.size, reverse=True)

    def _has_next_save(self, state: Sequence[Entry]) -> bool:
        """Whether a new file is large enough to replace deleted ones, and no older. A renamed file is both."""
        largest = max(state, key=lambda entry: entry.size)
        for entry in self._new_files:
            if entry.size < NEXT_SAVE_RATIO * largest.size:
                break
            if entry.mtime_ns >= largest.mtime_ns:
                return True
        return False

    def _has_other_save(self, state: Sequence[Entry]) -> bool:
        """Whether a file is left that has the extension of a deleted one, and about the size of the largest such."""
        for ending, entries in grouped(state, lambda entry: os.path.splitext(entry.path)[1]).items():
            if self._largest_by_ending(ending) >= NEXT_SAVE_RATIO * max(entry.size for entry in entries):
                return True
        return False

    def _find_largest(self, ending: str) -> int:
        """Return the size of the largest file with an extension that is not deleted."""
        sizes = [0]
        for folder, rows in self._listing.folders.items():
            paths = (joined(folder, name) for name in rows if name.endswith(ending))
            alike = (path for path in paths if os.path.splitext(path)[1] == ending and NEVER_FINISHED not in path)
            left = (path for path in alike if not is_within_any(path, self._removed))
            sizes += [entry.size for entry in filter(None, map(self._listing.get, left))]
        return max(sizes)


def lacks_state(save: Save, earlier: Sequence[Entry], listing: Listing) -> bool:
    """Whether a new directory has only a part of the state that each of the `earlier` ones got with its save.

    The answer is no if one of those was written later, because the next whole save makes a deletion current.
    """
    present = set(map(pattern_of, save.files))
    written_ns = max(status.st_mtime_ns for status in save.files.values())
    expected: list[set[str]] = []
    for folder in earlier:
        files = [entry for entry in islice(listing.below(folder.path), FILES_MAX) if entry.type == "f"]
        if not present <= {pattern_of(entry.path) for entry in files}:
            return False
        saved_ns = max(entry.mtime_ns for entry in files if pattern_of(entry.path) in present)
        if saved_ns > written_ns:
            return False
        of_save = (entry.path for entry in files if entry.mtime_ns < saved_ns + PAUSE_SECONDS * SECOND_NS)
        expected.append({pattern_of(path) for path in of_save if may_have_state(path)})
    return bool(expected) and not set.intersection(*expected) <= present


def _numbers_of(path: str) -> tuple[int, ...]:
    return numbers_in(os.path.splitext(name_of(path))[0])
