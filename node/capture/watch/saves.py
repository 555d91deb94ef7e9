"""Groups the changed files of a run into saves, and compares each save with its predecessor in the listing.

No format has to be known for this. A save is one of:

- a new directory that is numbered like an earlier one, or is named like a save;
- the files of one directory that have the same number in their names;
- the files of one directory that are overwritten;
- overwritten files and one of the first two, such as `optimizer.pt` and `model-4.pt` (see `mixed_saves`).
"""

from __future__ import annotations

import heapq
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, reduce
from itertools import islice
from operator import and_
from pathlib import Path

from node.base.files.paths import name_of, parent_of, with_parents
from node.capture.watch import content, file_sets
from node.capture.watch.scan import OUTDATED, FolderChanges
from node.saves.formats import DamagedError, opened
from node.saves.names import is_log, is_log_in_checkpoint, mentions_data
from node.saves.namesakes import MEDIA
from node.saves.save_names import (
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
BEST = (-1,)  # the number of the files that have a best model, which is saved apart from the last one

_RANK = re.compile(r"(?:rank|shard|part)[-_]?[0-9]+")
_REUSED_DIRECTORY = re.compile(r"(?:(?:last|latest|best)[-_.]?)?(?:state|model|checkpoint|ckpt|snapshot)?")


@dataclass(slots=True)
class Save:
    """Changes that enter a snapshot together. `number` is that in the names of files which share their directory."""

    folder: str
    number: tuple[int, ...] = ()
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
        return self.files[self.last_written].st_mtime if self.files else self.folders[0].mtime_ns / 1e9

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
        containers = {above for path in checkpoints for above in with_parents(path)}
        new_trees: dict[str, dict[str, FolderChanges]] = defaultdict(dict)
        for folder, found in folders.items():
            for top in with_parents(folder):
                if top not in self._listing.folders and top not in containers:
                    new_trees[top][folder] = found
        saves = []
        remaining = dict(folders)
        for top, tree in new_trees.items():
            if top in remaining and self._is_one_save(top, tree):
                saves.append(self.directory(top, tree))
                for folder in tree:
                    del remaining[folder]
        return saves + sorted(self._saves_of_files(remaining), key=lambda save: not save.number)

    def directory(self, top: str, tree: Mapping[str, FolderChanges]) -> Save:
        """Describe the changes in a directory that has only one save."""
        save = Save(top, is_new_directory=top not in self._listing.folders)
        for folder, found in tree.items():
            paths = (joined(folder, name) for name in found.changed if name not in found.databases)
            save.files |= self._rewritten(path for path in paths if not is_log_in_checkpoint(name_of(path)))
            if found.entry is not None:
                save.folders.append(found.entry)
        return save

    def _is_one_save(self, top: str, tree: Mapping[str, FolderChanges]) -> bool:
        """Whether a new directory is a save. That of a whole training has logs, or numbered saves of its own."""
        paths = [joined(folder, name) for folder, found in tree.items() for name in found.changed]
        if len(paths) > FILES_MAX or mentions_data(top) or any(found.databases for found in tree.values()):
            return False
        for path in paths:
            inner = path.removeprefix(f"{top}/")
            has_own_step = step_of(inner) not in (None, *numbers_in(name_of(top))) and resembles_save(inner)
            if path in self._continuous or is_log_in_checkpoint(inner) or has_own_step:
                return False
        name = name_of(top)
        is_named_like_one = bool(numbers_in(name)) and any(map(resembles_save, (top, *paths)))
        return bool(self.predecessors(top) or (paths and (is_named_like_one or _is_reused(name))))

    def _saves_of_files(self, folders: Mapping[str, FolderChanges]) -> Iterable[Save]:
        changed = []
        for folder, found in folders.items():
            _, singles = file_sets.split(found, self._listing.folders.get(folder, ()))
            paths = [joined(folder, name) for name in singles.changed if name not in found.databases]
            if len(paths) > FILES_MAX:
                paths = list(filter(resembles_save, paths))[:FILES_MAX]
            changed += paths
        return self.saves_among(changed)

    def saves_among(self, paths: Iterable[str]) -> Iterable[Save]:
        """Group those of some files that differ from the listing, by their directories and numbers."""
        saves: dict[tuple[str, tuple[int, ...]], Save] = {}
        for path, status in self._rewritten(filter(_may_be_state, paths)).items():
            key = None if is_log(path) and status.st_size > COUNTER_BYTES_MAX else self._key_of(path)
            if key is not None:
                saves.setdefault(key, Save(*key)).files[path] = status
        return saves.values()

    def _key_of(self, path: str) -> tuple[str, tuple[int, ...]] | None:
        """Return the directory and the number that a file shares with the rest of its save, or None if it is alone."""
        folder = parent_of(path)
        name = final_path(name_of(path))
        is_overwritten = name in self._listing.folders.get(folder, ())
        if mentions_data(name) and not (is_overwritten or resembles_save(path)):
            return None
        if "best" in name.lower():
            return folder, BEST
        if step_of(name) is not None or (number_of(name) and not is_overwritten):
            return folder, number_of(name)
        if not (is_overwritten or resembles_save(path)):
            return None
        above = parent_of(folder)
        is_part = _is_reused(name_of(above)) and not numbers_in(name_of(folder))  # as `last/actor` is
        return above if is_part else folder, ()

    def _rewritten(self, paths: Iterable[str]) -> dict[str, os.stat_result]:
        """Return the status of the files that were written. After a restore, a scan reports all others too."""
        files = {}
        for path in paths:
            with suppress(OSError):
                status = os.lstat(f"{self._root}/{path}")
                if path not in self._continuous and not self._is_as_listed(path, status):
                    files[path] = status
        return files

    def _is_as_listed(self, path: str, status: os.stat_result) -> bool:
        """Compare size and time, and also the content if the file may have been rewritten within a whole second."""
        old = self._listing.get(path)
        if old is None or (old.size, old.mtime_ns) != (status.st_size, status.st_mtime_ns):
            return False
        if old.stamp != OUTDATED or tick_of(status.st_ctime_ns) == TICK_NS:
            return True
        with suppress(DamagedError, FileChangingError), opened(Path(self._root, path)) as file:
            return content.has_content(file.fileno(), old)
        return False

    # --- comparing ---

    def predecessors(self, path: str) -> list[Entry]:
        """Return the listed version of a path, or else its counterparts in the last few saves, newest first."""
        folder = parent_of(path)
        name = final_path(name_of(path))
        folders = [folder] if folder in self._listing.folders else [each.path for each in self.predecessors(folder)]
        found: list[Entry] = []
        for each in folders:
            same = self._listing.get(joined(each, name))
            found += self.last_in_series(joined(each, name)) if same is None else [same]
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
        names = defaultdict(list)
        for name in self._listing.folders.get(folder, ()):
            if final_path(name) == name:
                names[pattern_of(name)].append(name)
        return names

    def _group_by_number(self, folder: str) -> dict[tuple[int, ...], list[str]]:
        """Group the listed names of a directory. Only the last names of each series can belong to a predecessor."""
        names = defaultdict(list)
        for series in self._names_by_pattern(folder).values():
            for name in series[-FILES_MAX:]:
                names[number_of(name)].append(name)
        return names

    def is_shorter(self, path: str, size: int) -> bool:
        """Whether a file is shorter than its predecessors, by more than their own variation explains."""
        sizes = [entry.size for entry in self.predecessors(path)]
        smallest = min(sizes, default=0)
        if size and (smallest < COMPARED_BYTES_MIN or is_report(path)):
            return False
        is_constant = len(sizes) > 1 and smallest == max(sizes)
        if len(sizes) > 1 and not is_constant and not resembles_save(path):  # results, whose sizes say nothing
            return False
        return size < smallest * (1 if is_constant else SIZE_RATIO_MIN)

    def missing_file(self, save: Save) -> str:
        """Return the pattern of a file that all recent saves have and this one lacks, or ""."""
        if save.halves or save.missing_half:
            return max(map(self.missing_file, save.halves), default=save.missing_half)
        if save.is_new_directory:
            recent = [self._files_in(previous, save) for previous in self.predecessors(save.folder)]
        elif save.number == BEST:
            recent = []
        else:
            files = sorted((path for path in save.files if not is_report(path)), key=lambda p: save.files[p].st_mtime)
            recent = [self._files_after(previous, save) for path in files[:1] for previous in self.predecessors(path)]
        shapes = [Counter(pattern_of(entry.path) for entry in entries) for entries in recent]
        if not shapes:
            return ""
        missing = reduce(and_, shapes) - Counter(map(pattern_of, save.files))
        return min(missing, default="")

    def _files_in(self, previous: Entry, save: Save) -> list[Entry]:
        """Return the files of an earlier directory, without those that an evaluation added to it later."""
        files = list(filter(self.may_be_saved, islice(self._listing.below(previous.path), FILES_MAX)))
        largest = max(files, key=lambda entry: entry.size, default=previous)
        return [entry for entry in files if resembles_save(entry.path) or is_near(entry, largest, save)]

    def _files_after(self, first: Entry, save: Save) -> list[Entry]:
        """Return a listed file, and the files with its number that were written just after it."""
        folder = parent_of(first.path)
        if _is_reused(name_of(save.folder)) and not save.number:
            entries = [each for each in self._listing.below(save.folder) if step_of(name_of(each.path)) is None]
        else:
            ending = os.path.splitext(first.path)[1]
            names = self._names_by_number(folder)[number_of(name_of(first.path))]
            alike = (name for name in names if resembles_save(name) or (ending and name.endswith(ending)))
            entries = list(filter(None, (self._listing.get(joined(folder, name)) for name in alike)))
        later = [entry for entry in entries if entry.mtime_ns >= first.mtime_ns and not is_report(entry.path)]
        return [entry for entry in later if self.may_be_saved(entry) and is_near(entry, first, save)]

    def may_be_saved(self, entry: Entry) -> bool:
        """Whether a listed file may be written with every save. A best model and results are not."""
        name = name_of(entry.path)
        is_occasional = "best" in name.lower() or mentions_data(name) or not _may_be_state(name)
        return entry.type == "f" and entry.path not in self._continuous and not is_occasional


def _may_be_state(path: str) -> bool:
    """Whether a program may load a file when it resumes. It does not load logs or images."""
    return not (is_log_in_checkpoint(name_of(path)) or path.lower().endswith(MEDIA))


def is_near(entry: Entry, other: Entry, next_save: Save) -> bool:
    """Whether a file was written soon after another, compared with the time until the next save."""
    gap_ns = entry.mtime_ns - other.mtime_ns
    if tick_of(entry.mtime_ns) > TICK_NS:  # two writes in a row may fall into different seconds
        gap_ns -= 10**9
    return INTERVAL_FACTOR * gap_ns < next_save.mtime * 1e9 - other.mtime_ns


def _is_reused(name: str) -> bool:
    """Whether a directory is named like one that each save overwrites."""
    return bool(name) and _REUSED_DIRECTORY.fullmatch(final_path(name)) is not None


def number_of(name: str) -> tuple[int, ...]:
    """Return the step in a name, or else all its numbers but that of a rank."""
    step = step_of(name)
    stem = _RANK.sub("", os.path.splitext(name)[0])
    return numbers_in(stem) if step is None else (step,)
