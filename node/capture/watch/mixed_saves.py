"""Joins the two halves of a save, so that a snapshot never has one step's model with another step's optimizer.

    out/model-200.pt   a *step*: a new numbered file or directory at each save
    out/optimizer.pt   a *state*: a file that each save overwrites

The steps are beside the state, in its *home* directory, or in the only subdirectory that has steps. Several such
subdirectories are independent trainings. *Listed* files are those of the last snapshot. They show whether the program
writes the halves together, and in which order. A best or final model is no half, and a missing copy is not awaited. If
spore wrongly awaits a half, the snapshot has the save before, and the new files as `NAME~incomplete`.
"""

import math
from bisect import insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter

from node.base.files.paths import name_of, parent_of
from node.capture.watch.saves import (
    ALIKE_MAX,
    FILES_MAX,
    INTERVAL_FACTOR,
    Save,
    SaveFinder,
    copies_among,
    is_near,
    number_of,
)
from node.saves.checkpoints import NEVER_FINISHED
from node.saves.growth import DOCUMENT_ENDINGS
from node.saves.save_names import final_name, is_occasional, is_report, may_have_state, numbers_in, pattern_of
from node.saves.unclosed import PAUSE_SECONDS
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined

_BY_TIME = attrgetter("mtime_ns")


@dataclass(frozen=True, slots=True)
class _LastPair:
    """The newest listed step and state, which the program wrote in one save."""

    step: Entry
    state: Entry

    @property
    def state_delay_ns(self) -> int:
        """Negative if the program writes the state first, and 0 if the times do not show the order."""
        return self.state.mtime_ns - self.step.mtime_ns


class MixedSaves:
    """Matches the saves of one update. `torn` has the files that a kill has closed."""

    def __init__(self, finder: SaveFinder, listing: Listing, saves: Iterable[Save], torn: Collection[str]) -> None:
        self._finder = finder
        self._listing = listing
        self._torn = set(torn)
        self._saves = {(save.folder, save.number): save for save in saves}
        self._numbered: dict[str, list[Save]] = defaultdict(list)  # by the directory of their series, oldest first
        for save in self._saves.values():
            self.offer(save)

    def may_need_state(self, folder: str) -> bool:
        """Whether a checkpoint directory is new, and has a file such as `optimizer.pt` beside or just above it."""
        parent = parent_of(folder)
        return folder not in self._listing.folders and (self._has_state(parent) or self._has_state(parent_of(parent)))

    def offer(self, save: Save) -> None:
        """Consider a save as a numbered half. `joined` returns a checkpoint directory only if it is one."""
        is_numbered = save.number or (save.is_new_directory and self._is_stateless_step(save.folder, save.files))
        if is_numbered and any(map(may_have_state, save.files)):
            insort(self._numbered[parent_of(save.paths[0])], save, key=attrgetter("mtime", "number", "folder"))

    def joined(self) -> list[Save]:
        """Return the saves, in which each pair of halves is one save, and a single half knows what it lacks."""
        changed = (save.folder for save in self._saves.values() if not save.is_new_directory)
        homes: dict[str, str] = {}  # by the directory of their steps
        for home in sorted({*changed, *self._numbered, *map(parent_of, self._numbered)}):  # a parent comes first
            homes.setdefault(self._series_folder(home), home)
        for folder, home in homes.items():
            overwritten = self._overwritten_in(home)
            steps = self._match(overwritten, folder)
            if not steps:
                continue
            whole = Save(home, steps[-1].number, members=(*steps, overwritten))
            for member in whole.members:
                self._saves.pop((member.folder, member.number), None)
                whole.files |= member.files
            self._saves[home, ()] = whole
        # The saves with a step come first.
        return sorted(self._saves.values(), key=lambda save: not (save.number or save.is_new_directory))

    def _overwritten_in(self, folder: str) -> Save:
        save = self._saves.get((folder, ()))
        return Save(folder) if save is None or save.is_new_directory else save

    def _is_stateless_step(self, folder: str, files: Iterable[str] = ()) -> bool:
        """Whether a directory has a number, and at most one pattern of state files. One with more is a whole save."""
        if not numbers_in(final_name(folder)):
            return False
        paths = [*files]
        for earlier in self._finder.predecessors(folder)[:1]:  # its files show what this directory will get
            paths += [entry.path for entry in islice(self._listing.below(earlier.path), FILES_MAX)]
        return len({pattern_of(path) for path in paths if may_have_state(path)}) <= 1

    def _series_folder(self, home: str) -> str:
        """Return the directory whose numbered saves may belong to the overwritten files of `home`."""
        if not self._has_state(home) or self._has_series(home):
            return home
        children = {joined(home, name) for name in self._listing.folders.get(home, ())}
        listed = children & self._listing.folders.keys()
        if len(listed) > ALIKE_MAX:
            return home
        new = {folder for folder in self._numbered if parent_of(folder) == home}
        found = list(islice(filter(self._has_series, listed | new), 2))
        if len(found) == 1 and not self._has_state(found[0]):
            return found[0]
        return home

    def _has_state(self, folder: str) -> bool:
        """Whether a directory has a state file that is no step. No document is matched across directories."""
        overwritten = self._overwritten_in(folder)
        paths = (*overwritten.files, *self._finder.one_per_series(folder))
        files = (path for path in paths if path not in self._listing.folders)
        return any(may_have_state(path) and not _is_numbered(path, overwritten) for path in files)

    def _has_series(self, folder: str) -> bool:
        if folder in self._numbered:
            return True
        return self._listed_steps(folder, self._overwritten_in(folder), has_state=True) != []

    def _match(self, overwritten: Save, folder: str) -> list[Save]:
        """Return the numbered saves that enter a snapshot only with the overwritten files, and note missing halves.

        These include the steps that were not read in time, because their own state has been overwritten since.
        """
        states = list(filter(self._is_overwritten_half, overwritten.files))
        if not (states or folder in self._numbered):
            return []
        has_state = self._has_state(overwritten.folder)
        steps = self._new_steps(folder, overwritten, has_state)
        listed_steps = self._listed_steps(folder, overwritten, has_state)
        listed_states = self._listed_states(overwritten)
        copies = {entry.path for entry in copies_among(listed_states, listed_steps)}
        paths = [*states, *(path for step in steps for path in step.paths)]
        paths += [entry.path for entry in (*listed_steps, *listed_states)]
        occasional = _occasional_among(paths, overwritten.folder)
        states = [path for path in states if path not in occasional]
        steps = [step for step in steps if not occasional.issuperset(step.paths)]
        if not (states or steps):
            return []
        last = _last_pair(
            listed_steps, listed_states, copies | occasional, next_save=steps[0] if steps else overwritten
        )
        if last is None:
            if not self._torn.isdisjoint(states):
                return steps
            return steps[-1:] if states else []  # the others may be a large cache, which must not delay the state

        state_at = max((overwritten.files[path].st_mtime for path in states), default=-math.inf)
        matched = [step for step in steps if step.mtime <= state_at]
        later = steps[len(matched) :]
        if states and _is_state_ahead(last, state_at, matched):
            has_copy_of_step = not copies.isdisjoint(overwritten.files)
            if later:
                matched.append(later.pop(0))
            elif not (has_copy_of_step or all(map(is_report, states))):  # a document may change at every step
                overwritten.missing_half = pattern_of(last.step.path)
        # The program has yet to write this step's state. With a delay of 0, either half may come first.
        if later and last.state_delay_ns >= 0:
            newest = later[-1]
            newest.missing_half = last.state.path
            self._saves[newest.folder, newest.number] = newest
        return matched

    def _new_steps(self, folder: str, overwritten: Save, has_state: bool) -> list[Save]:
        """Return the new numbered saves, without torn ones that the command has left behind."""
        numbered = [save for save in self._numbered.get(folder, ()) if save.number or has_state]
        last_write_at = max((save.mtime for save in (*numbered, overwritten) if save.files), default=0)
        current = [save for save in numbered[-1:] if save.mtime > last_write_at - PAUSE_SECONDS]
        return [save for save in numbered if save in current or self._torn.isdisjoint(save.files)]

    def _is_overwritten_half(self, path: str) -> bool:
        """Whether a file without a number may complete a numbered save."""
        return may_have_state(path) or (_may_be_half(path) and bool(self._finder.predecessors(path)))

    def _listed_steps(self, folder: str, overwritten: Save, has_state: bool) -> list[Entry]:
        """Return the listed files of the last numbered saves. Directories count only beside a state file."""
        entries: list[Entry] = []
        for path in self._finder.one_per_series(folder):
            if path not in self._listing.folders:
                if may_have_state(path) and _is_numbered(path, overwritten):
                    entries += self._finder.last_in_series(path)
            elif has_state:
                last = self._finder.last_in_series(path)[0].path
                if self._is_stateless_step(last):
                    entries += islice(self._listing.below(last), FILES_MAX)
        return list(filter(self._is_listed_half, entries))

    def _listed_states(self, overwritten: Save) -> list[Entry]:
        entries: list[Entry] = []
        for path in self._finder.one_per_series(overwritten.folder):
            if not _is_numbered(path, overwritten):
                entries += filter(self._is_listed_half, self._finder.last_in_series(path))
        return entries

    def _is_listed_half(self, entry: Entry) -> bool:
        return _may_be_half(entry.path) and self._finder.may_be_saved(entry) and NEVER_FINISHED not in entry.path


def _may_be_half(path: str) -> bool:
    return may_have_state(path) or path.endswith(DOCUMENT_ENDINGS)


def _occasional_among(paths: Collection[str], home: str) -> set[str]:
    """Return the best and final models among some paths. A word that all of them have distinguishes none."""
    occasional = {path for path in paths if is_occasional(path, home)}
    return set() if occasional.issuperset(paths) else occasional


def _last_pair(
    steps: Iterable[Entry], states: Iterable[Entry], optional: Collection[str], next_save: Save
) -> _LastPair | None:
    """Return None if the listed files do not show that a step and a state belong together.

    The newest overwritten file need not be the state, because an evaluation may write one between two saves.
    """
    step = max((entry for entry in steps if entry.path not in optional), key=_BY_TIME, default=None)
    if step is None:
        return None
    halves = [entry for entry in states if entry.path not in optional and _were_one_save(step, entry, next_save)]
    return _LastPair(step, max(halves, key=_BY_TIME)) if halves else None


def _is_state_ahead(last: _LastPair, state_at: float, matched: Sequence[Save]) -> bool:
    """Whether the state from the time `state_at` belongs to the step after the `matched` ones, which are older."""
    if last.state_delay_ns > 0:  # the program writes the step first
        return False
    if not matched:
        return True
    # A state that follows the last step closely is that step's. One that is much later has begun the next save.
    interval_seconds = (state_at - last.state.mtime_ns / 1e9) / len(matched)
    gap_seconds = state_at - matched[-1].mtime
    return INTERVAL_FACTOR * gap_seconds > interval_seconds


def _is_numbered(path: str, overwritten: Save) -> bool:
    return bool(number_of(name_of(path))) and path not in overwritten.files


def _were_one_save(one: Entry, other: Entry, next_save: Save) -> bool:
    first, second = sorted((one, other), key=_BY_TIME)
    return is_near(second, first, next_save.mtime)
