"""Groups the changed files of a run into saves, and compares each save with its predecessor in the listing.

No format has to be known for this. A save is one of:

- a new directory that is numbered like an earlier one, or is named like a save;
- the files of one directory that have the same number in their names;
- the files of one directory that are overwritten;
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
from itertools import islice
from operator import and_
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import name_of, parent_of, with_parents
from node.base.files.stability import statuses_of
from node.capture.watch import content, file_sets
from node.capture.watch.scan import OUTDATED, FolderChanges, changed_in
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.formats import DamagedError, opened
from node.saves.names import is_log, is_log_in_checkpoint, mentions_data
from node.saves.namesakes import MEDIA
from node.saves.save_names import (
    final_name,
    final_path,
    is_report,
    numbers_in,
    pattern_of,
    resembles_save,
)
from node.saves.unclosed import SIZE_RATIO_MIN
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
BEST = (-1,)  # the number of the files that have a best model, which is saved apart from the last one

_RANK = re.compile(r"(?:rank|shard|part)[-_]?[0-9]+")
_REUSED_DIRECTORY = re.compile(r"(?:(?:last|latest|best)[-_.]?)?(?:state|model|checkpoint|ckpt|snapshot)?")


class NewDirectory(Enum):
    """Whether a new directory is one save, and why. The files of any other directory are grouped one by one."""

    DATA = False, "it is named like a directory of data"
    HAS_DATABASE = False, "it has a database that is in use"
    HAS_LOG = False, "it has a log or another continuously written file, as a whole training does"
    HAS_OWN_SAVES = False, "it has numbered saves of its own, as a whole training does"
    TOO_MANY_FILES = False, "it has more files than most saves, and does not continue a series of saves"
    CONTINUES_SERIES = True, "it has a predecessor"
    EMPTY = False, "it has neither files nor a predecessor"
    NUMBERED_SAVE = True, "it has a number, and it or one of its files is named like a save"
    REUSED_NAME = True, "it is named like a directory that each save overwrites"
    UNRECOGNIZED = False, "nothing suggests a save"

    def __init__(self, is_save: bool, reason: str) -> None:
        self.is_save = is_save
        self.reason = reason


class FileRole(Enum):
    """Which save a written file belongs to, and why."""

    LOG = "none, because it is named like a log and is too large for a counter"
    DATA = "none, because it is new and is named like data"
    BEST_MODEL = "that of its directory's best model, because its name says so"
    NUMBERED = "that of the files beside it with its number, because it has a step, or is new and has a number"
    UNRECOGNIZED = "none, because it is new, has no number and is not named like a save"
    PART_OF_PARENT = "that of the directory above, which each save overwrites, as for `last/actor/model.pt`"
    UNNUMBERED = "that of its directory's unnumbered files, because it is overwritten or is named like a save"


class SizeCheck(Enum):
    """Whether a file is suspiciously shorter than its predecessors, and why."""

    NO_PREDECESSOR = False, "there is nothing to compare it with"
    TOO_SMALL_TO_COMPARE = False, "a predecessor is so small that its size varies with the digits in it"
    REPORT = False, "a log, a document or an image may have any size"
    VARYING_RESULT = False, "its predecessors vary in size, and it is not named like a save"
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
            save.files |= self._rewritten(path for path in paths if not is_log_in_checkpoint(name_of(path)))
            if found.entry is not None:
                save.folders.append(found.entry)
        return save

    def _classify_directory(self, top: str, tree: Mapping[str, FolderChanges]) -> NewDirectory:
        """Decide whether a new directory is one save. The first rule that matches wins."""
        name = name_of(top)
        paths = changed_in(tree)
        if mentions_data(top):
            return NewDirectory.DATA
        if any(found.databases for found in tree.values()):
            return NewDirectory.HAS_DATABASE
        for path in paths:
            inner = path.removeprefix(f"{top}/")
            if path in self._continuous or is_log_in_checkpoint(inner):
                return NewDirectory.HAS_LOG
            has_other_step = step_of(inner) not in (None, *numbers_in(name))
            if has_other_step and resembles_save(inner):
                return NewDirectory.HAS_OWN_SAVES
        is_named_like_save = any(map(resembles_save, (top, *paths)))
        if len(paths) > FILES_MAX and not (is_named_like_save and self.predecessors(top)):
            return NewDirectory.TOO_MANY_FILES
        if self.predecessors(top):
            return NewDirectory.CONTINUES_SERIES
        if not paths:
            return NewDirectory.EMPTY
        if numbers_in(name) and is_named_like_save:
            return NewDirectory.NUMBERED_SAVE
        if _is_reused(name):
            return NewDirectory.REUSED_NAME
        return NewDirectory.UNRECOGNIZED

    def _saves_of_files(self, folders: Mapping[str, FolderChanges]) -> Iterable[Save]:
        """Group the changed files that belong to no database."""
        changed = []
        for folder, found in folders.items():
            _, singles = file_sets.split(folder, found, self._listing)
            paths = [path for path in singles.changed if path not in found.databases]
            if len(paths) > FILES_MAX:
                paths = list(filter(resembles_save, paths))
            changed += paths
        return self.saves_among(changed)

    def saves_among(self, paths: Iterable[str]) -> Iterable[Save]:
        """Group those of some files that differ from the listing, by their directories and numbers."""
        saves: dict[SaveKey, Save] = {}
        written = self._rewritten(filter(_may_be_state, paths))
        for path, status in written.items():
            key = _key_of(path, self._classify_file(path, status.st_size))
            if key is not None:
                save = saves.setdefault(key, Save(key.folder, key.number))
                save.files[path] = status
        return saves.values()

    def _classify_file(self, path: str, size: int) -> FileRole:
        """Decide which save a written file belongs to. The first rule that matches wins."""
        if is_log(path) and size > COUNTER_BYTES_MAX:
            return FileRole.LOG
        folder = parent_of(path)
        name = final_name(path)
        is_overwritten = name in self._listing.folders.get(folder, ())
        if mentions_data(name) and not (is_overwritten or resembles_save(path)):
            return FileRole.DATA
        if "best" in name.lower():
            return FileRole.BEST_MODEL
        if step_of(name) is not None or (number_of(name) and not is_overwritten):
            return FileRole.NUMBERED
        if not (is_overwritten or resembles_save(path)):
            return FileRole.UNRECOGNIZED
        if _is_reused(name_of(parent_of(folder))) and not numbers_in(name_of(folder)):
            return FileRole.PART_OF_PARENT
        return FileRole.UNNUMBERED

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
        if has_several and not resembles_save(path):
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

    def _recent_saves(self, save: Save) -> list[list[Entry]]:
        """Return the listed files of each of the last saves that this one should resemble."""
        if save.is_new_directory:
            return [self._files_in(previous, save) for previous in self.predecessors(save.folder)]
        state_files = [path for path in save.files if not is_report(path)]
        if save.number == BEST or not state_files:
            return []
        first_written = min(state_files, key=lambda path: save.files[path].st_mtime)
        return [self._files_after(previous, save) for previous in self.predecessors(first_written)]

    def _files_in(self, previous: Entry, save: Save) -> list[Entry]:
        """Return the files of an earlier directory, without those that an evaluation added to it later."""
        files = list(filter(self.may_be_saved, self._listing.below(previous.path)))
        largest = max(files, key=lambda entry: entry.size, default=previous)
        saved_at = save.mtime
        return [entry for entry in files if resembles_save(entry.path) or is_near(entry, largest, saved_at)]

    def _files_after(self, first: Entry, save: Save) -> list[Entry]:
        """Return a listed file, and the files with its number that were written just after it."""
        folder = parent_of(first.path)
        if _is_reused(name_of(save.folder)) and save.number == UNNUMBERED:  # the save includes the subdirectories
            entries = [each for each in self._listing.below(save.folder) if step_of(name_of(each.path)) is None]
        else:
            ending = os.path.splitext(first.path)[1]
            names = self._names_by_number(folder)[number_of(name_of(first.path))]
            alike = (name for name in names if resembles_save(name) or (ending and name.endswith(ending)))
            entries = list(filter(None, (self._listing.get(joined(folder, name)) for name in alike)))
        later = [entry for entry in entries if entry.mtime_ns >= first.mtime_ns and not is_report(entry.path)]
        saved_at = save.mtime
        return [entry for entry in later if self.may_be_saved(entry) and is_near(entry, first, saved_at)]

    def may_be_saved(self, entry: Entry) -> bool:
        """Whether a listed file may be written with every save. A best model and results are not."""
        name = name_of(entry.path)
        is_occasional = "best" in name.lower() or mentions_data(name) or not _may_be_state(name)
        is_copy = NEVER_FINISHED in name
        return entry.type == "f" and entry.path not in self._continuous and not (is_occasional or is_copy)


def _key_of(path: str, role: FileRole) -> SaveKey | None:
    """Return the key of a file's save, or None if the file belongs to no save."""
    folder = parent_of(path)
    match role:
        case FileRole.BEST_MODEL:
            return SaveKey(folder, BEST)
        case FileRole.NUMBERED:
            return SaveKey(folder, number_of(final_name(path)))
        case FileRole.PART_OF_PARENT:
            return SaveKey(parent_of(folder), UNNUMBERED)
        case FileRole.UNNUMBERED:
            return SaveKey(folder, UNNUMBERED)
    return None


def _may_be_state(path: str) -> bool:
    """Whether a program may load a file when it resumes. It does not load logs or images."""
    return not (is_log_in_checkpoint(name_of(path)) or path.lower().endswith(MEDIA))


def is_near(entry: Entry, other: Entry, next_save_at: float) -> bool:
    """Whether a file was written soon after another, compared with the time until the next save."""
    gap_ns = entry.mtime_ns - other.mtime_ns
    if tick_of(entry.mtime_ns) > TICK_NS:  # two writes in a row may fall into different seconds
        gap_ns -= 10**9
    interval_ns = next_save_at * 1e9 - other.mtime_ns
    return INTERVAL_FACTOR * gap_ns < interval_ns


def _is_reused(name: str) -> bool:
    """Whether a directory is named like one that each save overwrites."""
    return bool(name) and _REUSED_DIRECTORY.fullmatch(final_path(name)) is not None


def number_of(name: str) -> tuple[int, ...]:
    """Return the step in a name, or else all its numbers but that of a rank."""
    step = step_of(name)
    stem = _RANK.sub("", os.path.splitext(name)[0])
    return numbers_in(stem) if step is None else (step,)
