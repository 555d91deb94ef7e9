"""Groups the changed files of a run into saves, and compares each save with its predecessor in the listing.

Numbers, extensions and times decide this, and no format has to be known. A save is one of:

- a new directory, unless it has a series of its own;
- the files of one directory that have the same number in their names;
- the files of one directory that are overwritten, with those in its unnumbered subdirectories;
- overwritten files and one of the first two, such as `optimizer.pt` and `model-4.pt` (see `mixed_saves`).

The listing describes the run's directory as it was last read. A path's predecessors are its listed version, or else its
counterparts in the last saves, such as `step-3/model.pt` for `step-4/model.pt`.

`NewDirectory` and `FileRole` name the outcomes of the grouping, and `SizeCheck` those of the comparison. All of them
are heuristics. `save_gate` decides how long a save waits if it has shorter or fewer files than its predecessors.
"""

import heapq
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import cache, reduce
from itertools import islice, pairwise
from operator import and_
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import name_of, parent_of, with_parents
from node.base.files.stability import statuses_of
from node.capture.watch import content, file_sets
from node.capture.watch.scan import OUTDATED, FolderChanges, changed_in
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.formats import DamagedError, opened
from node.saves.inspection import has_writer
from node.saves.names import ROW_ENDINGS, is_log
from node.saves.namesakes import MEDIA
from node.saves.save_names import (
    final_name,
    final_path,
    has_state_ending,
    is_occasional,
    is_report,
    may_have_state,
    numbers_in,
    pattern_of,
)
from node.saves.unclosed import PAUSE_SECONDS, SIZE_RATIO_MIN
from protocol.steps import step_of
from storage.blobstore.mappings import TICK_NS, tick_of
from storage.errors import FileChangingError
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

FILES_MAX = 1_000  # a directory with more changed files has data, which must not wait for each other
PREDECESSORS_MAX = 3  # whose sizes are compared
COMPARED_BYTES_MIN = 1024  # the size of a smaller file varies with the digits in it
INTERVAL_FACTOR = 4  # the files of one save are at least this much closer in time than two saves are
COUNTER_BYTES_MAX = 32  # a text file of this size has a step or a score, and is no log
UNNUMBERED = ()  # the number of the files that each save overwrites
ALIKE_MAX = 16  # a directory with more entries of one extension is a collection of items
LARGE_SHARE = 0.25  # of a save's largest file; a program pauses for long only to gather that much data
WRITE_BYTES_PER_SECOND = 50 << 20  # of a slow disk; a file's time is that of the end of its write

_RANK = re.compile(r"(?:rank|shard|part)[-_]?[0-9]+")
_SEPARATE_NUMBER = re.compile(r"(?<![a-z0-9])[0-9]+(?![a-z0-9])", re.IGNORECASE)  # unlike that of `resnet50`


class NewDirectory(Enum):
    """Whether a new directory is one save, and why. The files of any other directory are grouped one by one."""

    HAS_DATABASE = False, "it has a database that is in use"
    HAS_LOG = False, "it has a log or another continuously written file, as a whole training does"
    HAS_OWN_SERIES = False, "it has numbered saves or items of its own, as a whole training or a batch job does"
    CONTINUES_SERIES = True, "it has a predecessor"
    FIRST_SAVE = True, "it has a file that may have a program's state, and it has a number or only a few files"
    UNRECOGNIZED = False, "nothing suggests a save"

    def __init__(self, is_save: bool, reason: str) -> None:
        self.is_save = is_save
        self.reason = reason


class FileRole(Enum):
    """Which save a written file belongs to, and why."""

    LOG = "none, because it is named like a log, and is or was too large for a counter"
    NUMBERED = "that of the files beside it with its number, because it is new and has a number"
    UNRECOGNIZED = "none, because it is new, has no number and is an item or has no extension of a save"
    PART_OF_PARENT = "that of the directory above, because it is overwritten, like `last/actor/model.pt`"
    UNNUMBERED = "that of its directory's unnumbered files, because it is overwritten or may have a state"


class SizeCheck(Enum):
    """Whether a file is suspiciously shorter than its predecessors, and why."""

    NO_PREDECESSOR = False, "there is nothing to compare it with"
    TOO_SMALL_TO_COMPARE = False, "a predecessor is so small that its size varies with the digits in it"
    REPORT = False, "a log, a document or an image may have any size"
    VARYING_RESULT = False, "its predecessors vary in size, as results do"
    BELOW_CONSTANT_SIZE = True, "it is shorter than its predecessors, which all have the same size"
    FAR_BELOW_SMALLEST = True, "it is much shorter than its smallest predecessor"
    USUAL = False, "it is about as long as its predecessors, or longer"

    def __init__(self, is_shorter: bool, reason: str) -> None:
        self.is_shorter = is_shorter
        self.reason = reason


class SaveKey(NamedTuple):
    """The directory and the number that the files of one save share."""

    folder: str
    number: tuple[int, ...]


@dataclass(slots=True)
class Save:
    """Changes that enter a snapshot together."""

    folder: str
    number: tuple[int, ...] = UNNUMBERED  # in the names of its files, if they share the directory with other saves
    is_new_directory: bool = False
    files: dict[str, os.stat_result] = field(default_factory=dict)
    folders: list[Entry] = field(default_factory=list)  # the new directory, and those in it
    members: tuple[Save, ...] = ()  # a mixed save's steps, oldest first, and then its overwritten files
    missing_half: str = ""  # the pattern of a file in the half that has yet to be written

    @property
    def halves(self) -> tuple[Save, ...]:
        """The newest step and the overwritten files of a mixed save."""
        return self.members[-2:]

    def is_in_new_directory(self, path: str) -> bool:
        return any(member.is_new_directory and path in member.files for member in self.members or [self])

    @property
    def paths(self) -> list[str]:
        """The paths under which the user learns of it."""
        if self.members:
            return [path for member in self.members for path in member.paths]
        return [self.folder] if self.is_new_directory else list(self.files)

    @property
    def series(self) -> str:
        """The key that it shares with the saves before and after it."""
        is_numbered = (self.number or self.is_new_directory) and not self.halves
        return pattern_of(min(self.paths)) if is_numbered else self.folder

    @property
    def patterns(self) -> list[str]:
        """The patterns of its files, without those of earlier steps that wait with it."""
        return sorted(pattern_of(path) for half in self.halves or [self] for path in half.files)

    @property
    def last_written(self) -> str:
        return max(self.files, key=lambda path: self.files[path].st_mtime_ns, default=self.folder)

    @property
    def mtime(self) -> float:
        """The Unix time of its last write."""
        if self.files:
            return self.files[self.last_written].st_mtime
        return self.folders[0].mtime_ns / 1e9

    @property
    def has_coarse_times(self) -> bool:
        """Whether its file system counts whole seconds."""
        return any(tick_of(status.st_ctime_ns) > TICK_NS for status in self.files.values())


class SaveFinder:
    """Finds the saves of one update. The `continuous` files belong to none."""

    def __init__(self, root: str, listing: Listing, continuous: Collection[str]) -> None:
        self._root = root
        self._listing = listing
        self._continuous = {*continuous, *listing.index.open_files}
        self._names_by_pattern = cache(self._group_names)
        self._names_by_number = cache(self._group_by_number)
        self._last_with_pattern = cache(self._find_last)
        self._parts_of = cache(self._find_parts)
        self._endings_in = cache(self._count_endings)

    # --- grouping ---

    def saves_in(self, folders: Mapping[str, FolderChanges], checkpoints: Collection[str]) -> list[Save]:
        """Group the changes outside the `checkpoints`. Overwritten files come last, because they may name a save."""
        saves = []
        remaining = dict(folders)
        for top, tree in self._new_trees(folders, checkpoints).items():
            if top in remaining and self._classify_directory(top, tree).is_save:  # else a save above may have taken it
                saves.append(self.directory(top, tree))
                for folder in tree:
                    del remaining[folder]
        saves_of_files = self._saves_of_files(remaining)
        return saves + sorted(saves_of_files, key=lambda save: save.number == UNNUMBERED)

    def _new_trees(
        self, folders: Mapping[str, FolderChanges], checkpoints: Collection[str]
    ) -> dict[str, dict[str, FolderChanges]]:
        """Return the changes in and below each new directory that contains no checkpoint. Parents come first."""
        containers = {above for path in checkpoints for above in with_parents(path)}
        trees: dict[str, dict[str, FolderChanges]] = defaultdict(dict)
        for folder, found in folders.items():
            for top in with_parents(folder):
                if top not in self._listing.folders and top not in containers:
                    trees[top][folder] = found
        return trees

    def directory(self, top: str, tree: Mapping[str, FolderChanges]) -> Save:
        """Describe the changes in a directory that has only one save."""
        save = Save(top, is_new_directory=top not in self._listing.folders)
        for found in tree.values():
            paths = (path for path in found.changed if path not in found.databases)
            save.files |= self._rewritten(filter(self._belongs_to_directory, paths))
            if found.entry is not None:
                save.folders.append(found.entry)
        return save

    def _belongs_to_directory(self, path: str) -> bool:
        """Whether a file is saved with its directory. A table or text is a log only while it is open."""
        return not is_log(path) or not (_is_only_log(path) or has_writer(Path(self._root, path)))

    def _classify_directory(self, top: str, tree: Mapping[str, FolderChanges]) -> NewDirectory:
        """Decide whether a new directory is one save. The first rule that matches wins."""
        paths = changed_in(tree)
        earlier = self.predecessors(top)
        is_small = len(paths) <= ALIKE_MAX and not any(number_of(path.removeprefix(top)) for path in paths)
        if not (earlier or numbers_in(name_of(top)) or is_small):
            return NewDirectory.UNRECOGNIZED
        if any(found.databases for found in tree.values()):
            return NewDirectory.HAS_DATABASE
        if any(path in self._continuous or _is_only_log(path) for path in paths):
            return NewDirectory.HAS_LOG
        if self._has_own_series(top, [path for path in paths if not is_report(path)], earlier[:1]):
            return NewDirectory.HAS_OWN_SERIES
        if earlier:
            return NewDirectory.CONTINUES_SERIES
        has_state = len(paths) <= FILES_MAX and any(map(may_have_state, paths))
        return NewDirectory.FIRST_SAVE if has_state else NewDirectory.UNRECOGNIZED

    def _has_own_series(self, top: str, paths: Collection[str], earlier: Collection[Entry]) -> bool:
        """Whether the numbered files of a new directory are steps or items, and not the parts of one save.

        Parts count from 0 or 1, and are written at once: the program pauses much longer before the next directory.
        """
        lowest: dict[str, int] = {}
        for path in paths:
            numbers = {int(digits) for digits in _SEPARATE_NUMBER.findall(path.removeprefix(top))}
            if numbers and numbers.isdisjoint(numbers_in(name_of(top))):
                lowest[pattern_of(path)] = min(*numbers, lowest.get(pattern_of(path), max(numbers)))
            else:
                lowest[pattern_of(path)] = 0
        if max(lowest.values(), default=0) > 1:
            return True
        times = {path: status.st_mtime for path, status in statuses_of(self._root, paths).items()}
        if not (earlier and times):
            return _longest_series_seconds(times) > PAUSE_SECONDS
        files = [entry for each in earlier for entry in self._listing.below(each.path) if entry.type == "f"]
        earlier_times = {entry.path: entry.mtime_ns / 1e9 for entry in files if not is_report(entry.path)}
        pause_seconds = min(times.values()) - max(earlier_times.values(), default=0)
        return 2 * _longest_series_seconds(earlier_times) > max(0.0, pause_seconds)

    def _saves_of_files(self, folders: Mapping[str, FolderChanges]) -> Iterable[Save]:
        """Group the changed files that belong to no database."""
        changed = []
        for folder, found in folders.items():
            _, singles = file_sets.split(folder, found, self._listing)
            paths = [path for path in singles.changed if path not in found.databases]
            if len(paths) > FILES_MAX:
                paths = list(filter(has_state_ending, paths))
            changed += paths
        return self.saves_among(changed)

    def saves_among(self, paths: Iterable[str]) -> Iterable[Save]:
        """Group those of some files that differ from the listing, by their directories and numbers."""
        saves: dict[SaveKey, Save] = {}
        written = self._rewritten(filter(_may_be_state, paths))
        for path in written:
            if path not in self._listing:
                self._endings_in(parent_of(path))[_ending_of(path)] += 1
        for path, status in written.items():
            key = _key_of(path, self._classify_file(path, status.st_size))
            if key is not None:
                save = saves.setdefault(key, Save(key.folder, key.number))
                save.files[path] = status
        return saves.values()

    def _classify_file(self, path: str, size: int) -> FileRole:
        """Decide which save a written file belongs to. The first rule that matches wins."""
        if is_log(path) and max(size, self._listing.size_of(path)) > COUNTER_BYTES_MAX:
            return FileRole.LOG
        folder = parent_of(path)
        name = final_name(path)
        is_overwritten = name in self._listing.folders.get(folder, ())
        if number_of(name) and not is_overwritten:
            return FileRole.NUMBERED
        if not is_overwritten and (not may_have_state(path) or self._is_crowded(path)):
            return FileRole.UNRECOGNIZED
        is_part = is_overwritten and folder in self._parts_of(parent_of(folder))
        return FileRole.PART_OF_PARENT if is_part else FileRole.UNNUMBERED

    def _find_parts(self, folder: str) -> list[str]:
        """Return the subdirectories that one save may overwrite together: a few, and without numbered saves."""
        names = self._listing.folders.get(folder, {})
        if not folder or len(names) > ALIKE_MAX:
            return []
        unnumbered = (joined(folder, name) for name in names if not numbers_in(name))
        subfolders = (path for path in unnumbered if path in self._listing.folders)
        return [path for path in subfolders if not any(map(number_of, self._listing.folders[path]))]

    def _is_crowded(self, path: str) -> bool:
        """Whether a file is among many of its kind, as the items of a batch job are."""
        return self._endings_in(parent_of(path))[_ending_of(path)] > ALIKE_MAX

    def may_begin_series(self, path: str) -> bool:
        """Whether a file without a predecessor may be part of a first save. An item may have its own directory."""
        if has_state_ending(path):
            return True
        folder = parent_of(path)
        is_item = self._is_crowded(path) or (folder and self._is_crowded(folder))
        return may_have_state(path) and not is_item

    def _count_endings(self, folder: str) -> Counter[str]:
        return Counter(map(_ending_of, self._listing.folders.get(folder, ())))

    def _rewritten(self, paths: Iterable[str]) -> dict[str, os.stat_result]:
        """Return the status of the files that were written. After a restore, a scan reports all others too."""
        statuses = statuses_of(self._root, (path for path in paths if path not in self._continuous))
        return {path: status for path, status in statuses.items() if not self._is_as_listed(path, status)}

    def _is_as_listed(self, path: str, status: os.stat_result) -> bool:
        """Compare size and time, and also the content if the file may have been rewritten within a whole second."""
        old = self._listing.get(path)
        if old is None or (old.size, old.mtime_ns) != (status.st_size, status.st_mtime_ns):
            return False
        has_exact_times = tick_of(status.st_ctime_ns) == TICK_NS
        if old.stamp != OUTDATED or has_exact_times:
            return True
        with suppress(DamagedError, FileChangingError), opened(Path(self._root, path)) as file:
            return content.has_content(file.fileno(), old)
        return False

    # --- predecessors ---

    def predecessors(self, path: str) -> list[Entry]:
        """Return the listed version of a path, or else its counterparts in the last few saves, newest first."""
        folder = parent_of(path)
        name = final_name(path)
        if folder in self._listing.folders:
            earlier_folders = [folder]
        else:
            earlier_folders = [each.path for each in self.predecessors(folder)]
        found: list[Entry] = []
        for earlier in earlier_folders:
            counterpart = joined(earlier, name)
            listed = self._listing.get(counterpart)
            found += self.last_in_series(counterpart) if listed is None else [listed]
        return found[:PREDECESSORS_MAX]

    def last_in_series(self, path: str) -> list[Entry]:
        """Return the listed entries beside a path that differ from it only in numbers, newest first."""
        return self._last_with_pattern(parent_of(path), pattern_of(name_of(path)))

    def one_per_series(self, folder: str) -> list[str]:
        """Return one listed path for each pattern in a directory."""
        return [joined(folder, names[0]) for names in islice(self._names_by_pattern(folder).values(), FILES_MAX)]

    def _find_last(self, folder: str, pattern: str) -> list[Entry]:
        names = self._names_by_pattern(folder).get(pattern, [])
        highest = heapq.nlargest(PREDECESSORS_MAX, names, key=numbers_in)
        entries = filter(None, (self._listing.get(joined(folder, name)) for name in highest))
        return sorted(entries, key=lambda entry: entry.mtime_ns, reverse=True)

    def _group_names(self, folder: str) -> dict[str, list[str]]:
        """Group the listed names of a directory by pattern, without the temporary ones."""
        names = defaultdict(list)
        for name in self._listing.folders.get(folder, ()):
            if final_path(name) == name:
                names[pattern_of(name)].append(name)
        return names

    def _group_by_number(self, folder: str) -> dict[tuple[int, ...], list[str]]:
        """Group the listed names of a directory by their numbers, without the temporary ones."""
        names = defaultdict(list)
        for series in self._names_by_pattern(folder).values():
            for name in series:
                names[number_of(name)].append(name)
        return names

    # --- comparing a save with its predecessors ---

    def compare_size(self, path: str, size: int) -> SizeCheck:
        """Decide whether a file is shorter than its predecessors, by more than their own variation explains."""
        sizes = [entry.size for entry in self.predecessors(path)]
        if not sizes:
            return SizeCheck.NO_PREDECESSOR
        smallest = min(sizes)
        if size > 0:  # these two rules do not excuse an empty file
            if smallest < COMPARED_BYTES_MIN:
                return SizeCheck.TOO_SMALL_TO_COMPARE
            if is_report(path):
                return SizeCheck.REPORT
        has_several = len(sizes) > 1
        if has_several and smallest == max(sizes):
            return SizeCheck.BELOW_CONSTANT_SIZE if size < smallest else SizeCheck.USUAL
        is_steady = smallest > max(sizes) * SIZE_RATIO_MIN or sizes == sorted(sizes, reverse=True)  # or it grows
        if has_several and not (has_state_ending(path) or (is_steady and may_have_state(path))):
            return SizeCheck.VARYING_RESULT
        return SizeCheck.FAR_BELOW_SMALLEST if size < smallest * SIZE_RATIO_MIN else SizeCheck.USUAL

    def missing_file(self, save: Save) -> str:
        """Return the pattern of a file that all recent saves have and this one lacks, or ""."""
        if save.halves:
            return max(map(self.missing_file, save.halves))  # "" only if neither half lacks a file
        if save.missing_half:
            return save.missing_half
        recent_patterns = [Counter(pattern_of(entry.path) for entry in files) for files in self._recent_saves(save)]
        if not recent_patterns:
            return ""
        expected = reduce(and_, recent_patterns)  # each pattern, as often as every recent save has it
        present = Counter(map(pattern_of, save.files))
        return min(expected - present, default="")

    def longest_pause_seconds(self, save: Save) -> float:
        """Return the longest pause within the last save, if this one still lacks a large file of that, or else 0.

        Only a shared number or directory shows that a late file is part of a save, and no result of an evaluation.
        """
        recent = self._recent_saves(save) if (save.number or save.is_new_directory) and not save.halves else []
        if not (recent and recent[0]):
            return 0.0
        first = min(recent[0], key=lambda entry: entry.mtime_ns)
        ending = _ending_of(save.last_written)
        files = [entry for entry in recent[0] if _ending_of(entry.path) == ending and is_near(entry, first, save.mtime)]
        large_bytes = LARGE_SHARE * max(entry.size for entry in recent[0])
        large = Counter(pattern_of(entry.path) for entry in files if entry.size >= large_bytes)
        if large <= Counter(map(pattern_of, save.files)):
            return 0.0
        times_ns = sorted(entry.mtime_ns for entry in (first, *files))
        return max(later - earlier for earlier, later in pairwise(times_ns)) / 1e9

    def _recent_saves(self, save: Save) -> list[list[Entry]]:
        """Return the listed files of each of the last saves that this one should resemble."""
        if save.is_new_directory:
            return [self._files_in(previous, save) for previous in self.predecessors(save.folder)]
        state_files = [path for path in save.files if not is_report(path)]
        if not state_files:
            return []
        first_written = min(state_files, key=lambda path: save.files[path].st_mtime)
        recent = [self._files_after(previous, save) for previous in self.predecessors(first_written)]
        return [_without_optional(files, save) for files in recent]

    def _files_in(self, previous: Entry, save: Save) -> list[Entry]:
        """Return the files of an earlier directory, without those that an evaluation added to it later."""
        files = list(filter(self.may_be_saved, self._listing.below(previous.path)))
        largest = max(files, key=lambda entry: entry.size, default=previous)
        saved_at = save.mtime
        return [entry for entry in files if may_have_state(entry.path) or is_near(entry, largest, saved_at)]

    def _files_after(self, first: Entry, save: Save) -> list[Entry]:
        """Return a listed file, and the files with its number that were written just after it."""
        folder = parent_of(first.path)
        folders = {folder}
        if save.number == UNNUMBERED:
            folders |= {save.folder, *self._parts_of(save.folder)}
        ending = _ending_of(first.path)
        number = number_of(name_of(first.path))
        paths = (joined(each, name) for each in folders for name in self._names_by_number(each)[number])
        alike = (path for path in paths if may_have_state(path) or (ending and path.endswith(ending)))
        entries = list(filter(None, map(self._listing.get, alike)))
        later = [entry for entry in entries if entry.mtime_ns >= first.mtime_ns and not is_report(entry.path)]
        saved_at = save.mtime
        near = [entry for entry in later if self.may_be_saved(entry) and is_near(entry, first, saved_at)]
        return _without_other_trainings(near, first)

    def may_be_saved(self, entry: Entry) -> bool:
        """Whether a listed file may be written with every save."""
        name = name_of(entry.path)
        is_state = _may_be_state(name) and NEVER_FINISHED not in name
        return entry.type == "f" and is_state and entry.path not in self._continuous


def _key_of(path: str, role: FileRole) -> SaveKey | None:
    """Return the key of a file's save, or None if the file belongs to no save."""
    folder = parent_of(path)
    match role:
        case FileRole.NUMBERED:
            return SaveKey(folder, number_of(final_name(path)))
        case FileRole.PART_OF_PARENT:
            return SaveKey(parent_of(folder), UNNUMBERED)
        case FileRole.UNNUMBERED:
            return SaveKey(folder, UNNUMBERED)
    return None


def _without_other_trainings(files: Iterable[Entry], first: Entry) -> list[Entry]:
    """Leave out the files in other directories that did not directly follow a file of the save that `first` began."""
    kept = []
    written_ns = first.mtime_ns
    for entry in sorted(files, key=lambda entry: entry.mtime_ns):
        pause_seconds = (entry.mtime_ns - written_ns) / 1e9 - entry.size / WRITE_BYTES_PER_SECOND
        if parent_of(entry.path) == parent_of(first.path) or pause_seconds <= PAUSE_SECONDS:
            kept.append(entry)
            written_ns = entry.mtime_ns
    return kept


def _without_optional(files: list[Entry], save: Save) -> list[Entry]:
    """Leave out the files of an earlier save that this one need not write: best models, and copies of what it has."""
    if not any(is_occasional(path, save.folder) for path in save.files):
        files = [entry for entry in files if not is_occasional(entry.path, save.folder)]
    patterns = set(map(pattern_of, save.files))
    absent = [entry for entry in files if pattern_of(entry.path) not in patterns]
    overwritten = [entry for entry in files if entry.path in save.files]
    copies = {entry.path for entry in copies_among(absent, overwritten)}
    return [entry for entry in files if entry.path not in copies]


def copies_among(files: Iterable[Entry], originals: Iterable[Entry]) -> list[Entry]:
    """Return the files that have the content of an original. Small files, such as counters, may be equal by chance."""
    hashes = {entry.text for entry in originals if entry.size >= COMPARED_BYTES_MIN}
    return [entry for entry in files if entry.text in hashes]


def _may_be_state(path: str) -> bool:
    """Whether a program may load a file when it resumes. It does not load logs or images."""
    return not (_is_only_log(path) or path.lower().endswith(MEDIA))


def _is_only_log(path: str) -> bool:
    """Whether a file has the extension of a log, and not that of a table or a text, which may be state."""
    return is_log(path) and not path.endswith((*ROW_ENDINGS, ".txt"))


def _ending_of(path: str) -> str:
    return os.path.splitext(path)[1]


def _longest_series_seconds(times: Mapping[str, float]) -> float:
    """Return the longest time between two files of one pattern, given the time of each file."""
    series = defaultdict(list)
    for path, written_at in times.items():
        series[pattern_of(path)].append(written_at)
    return max((max(each) - min(each) for each in series.values()), default=0.0)


def is_near(entry: Entry, other: Entry, next_save_at: float) -> bool:
    """Whether a file was written soon after another, compared with the time until the next save."""
    gap_ns = entry.mtime_ns - other.mtime_ns
    if tick_of(entry.mtime_ns) > TICK_NS:  # two writes in a row may fall into different seconds
        gap_ns -= 10**9
    interval_ns = next_save_at * 1e9 - other.mtime_ns
    return INTERVAL_FACTOR * gap_ns < interval_ns


def number_of(name: str) -> tuple[int, ...]:
    """Return the step in a name, or else all its numbers but that of a rank."""
    step = step_of(name)
    stem = _RANK.sub("", os.path.splitext(name)[0])
    return numbers_in(stem) if step is None else (step,)
