"""Decides from the order of a command's reads and writes whether it continues a run, or undoes the run's progress.

A command that starts over repeats the run's saves in their first order. A command that skips finished work, such as
the first folds, leaves the earlier saves alone. No word in a name matters: paths are only compared with each other.
"""

import re
from collections import Counter
from collections.abc import Iterable
from enum import StrEnum, auto
from typing import NamedTuple

_NUMBER = re.compile(r"[0-9]+")


class Role(StrEnum):
    SAVE = auto()
    DATABASE = auto()  # a read shows a resume, and a write stops nothing
    UNKNOWN = auto()  # a format that spore does not know; it can show a resume if the run has kept writing it


class File(NamedTuple):
    """A file that a run has, or has had. Logs, settings and images are no evidence, and are left out."""

    path: str
    role: Role
    first_ns: int  # when the run first wrote this path
    last_ns: int | None  # the file's modification time, or None if the run has deleted it
    is_rewritten: bool = False  # one attempt has written it several times


class Offence(NamedTuple):
    """The write or deletion with which a command undoes the run's progress."""

    path: str
    is_deletion: bool = False


def pattern_of(path: str) -> str:
    """Return a path without its numbers. The saves of one numbered series have the same pattern."""
    return _NUMBER.sub("#", path)


def kind_of(path: str) -> str:
    """Return what a save has in common with its counterparts in other steps, folds and directories."""
    return pattern_of(path.rpartition("/")[2])


def is_initial(path: str, later: str) -> bool:
    """Whether a save is step 0 of a later one's series. A correct command may save that before it resumes."""
    counts = [ours for ours, theirs in zip(numbers_in(path), numbers_in(later), strict=False) if ours != theirs]
    return bool(counts) and not any(counts)


def numbers_in(path: str) -> tuple[int, ...]:
    return tuple(map(int, _NUMBER.findall(path)))


def in_first_order(files: Iterable[File]) -> list[File]:
    """Sort files by their first writes, and drop each deleted one that no save has succeeded, as a scratch file."""
    ordered = sorted(files, key=lambda file: (file.first_ns, numbers_in(file.path), file.path))
    patterns = {pattern_of(file.path) for file in ordered if file.role is Role.SAVE and file.last_ns is not None}
    return [file for file in ordered if file.last_ns is not None or pattern_of(file.path) in patterns]


def _progress_ns(file: File) -> int:
    """Return when a save last advanced the run. A file that each attempt writes once at its start never does again."""
    return file.last_ns if file.is_rewritten and file.last_ns is not None else file.first_ns


class History:
    """Divides a run's files into its progress and those that it wrote once at start-up. It needs an existing save.

    Start-up ends with the first save that the run has repeated: rewritten, or followed by another of its pattern. Until
    then, any file may be a setting or a cache, unless the run `has_checkpoint`, as a file's contents may show.
    """

    def __init__(self, files: Iterable[File], has_checkpoint: bool = False) -> None:
        ordered = in_first_order(files)
        save_files = [file for file in ordered if file.role is Role.SAVE]
        existing = [file for file in save_files if file.last_ns is not None]
        self.position = {file.path: number for number, file in enumerate(ordered)}
        self.newest = max(reversed(existing), key=_progress_ns).path

        members = Counter(pattern_of(file.path) for file in ordered)
        numbered = {file.path for file in ordered if members[pattern_of(file.path)] > 1}
        repeated = [file for file in save_files if file.is_rewritten or file.path in numbered]
        start_up_end = self.position[repeated[0].path] if repeated else 0
        newest_kind = kind_of(self.newest)
        has_counterpart = sum(kind_of(file.path) == newest_kind for file in save_files) > 1  # in another directory
        self.has_progress = has_checkpoint or has_counterpart or bool(repeated)
        progress = [
            file for number, file in enumerate(ordered) if number >= start_up_end or kind_of(file.path) == newest_kind
        ]
        self.saves = {file.path for file in progress if file.role is Role.SAVE}
        self.existing = [file.path for file in existing if file.path in self.saves]

        last_by_pattern = {pattern_of(file.path): file.path for file in progress if file.last_ns is not None}
        heads = (path for path in last_by_pattern.values() if path in self.saves or path in numbered)
        live = (file.path for file in ordered if file.is_rewritten or file.role is Role.DATABASE)
        self.current = {self.newest, *heads, *live}  # a command that reads one has resumed

        rewritten = {file.path for file in repeated if file.is_rewritten}
        steps = (self.saves & numbered) - rewritten
        self.steps = {path for path in steps if not is_initial(path, last_by_pattern.get(pattern_of(path), path))}
        # No correct command writes one of these again before it resumes, unless it skips finished work.
        self.counterparts = {path for path in self.steps | rewritten if kind_of(path) == newest_kind} - {self.newest}


class Judge:
    """Follows one command. Report its reads of restored files, and its writes and deletions of saves, in their order.

    A *suspicion* is a write or deletion that a correct command may also make, as when its ranks store their settings
    before they resume, or when its folds share a scratch file. The command's next steps refute or confirm it.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._loaded: dict[str, str] = {}  # the restored saves that it has read, by pattern
        self._changed: set[str] = set()  # the restored saves that it has written or deleted
        self._written: set[str] = set()  # a later write of one replaces only the command's own work
        self._first_unchanged = 0  # in `History.existing`
        self._has_skipped = False
        self._has_added_work = False  # a mere suspicion must not discard that work
        self._has_repeated_step = False
        self.resumed_from: str | None = None
        self.suspicion: Offence | None = None
        self.offence: Offence | None = None
        self.lower_save: str | None = None  # its last new save with a lower number than the newest, in that series
        self.has_replaced = False  # it has written or deleted a part of the run's progress

    @property
    def is_decided(self) -> bool:
        return self.resumed_from is not None or self.offence is not None

    def read(self, path: str) -> None:
        """Note that the command has read a restored file."""
        if self.is_decided:
            return
        self._loaded[pattern_of(path)] = path
        if path in self._history.current:
            self._resume(path)

    def write(self, path: str) -> None:
        """Note that the command has begun to write a save, which may have a new path."""
        history = self._history
        if self.is_decided:
            return
        loaded = self._loaded.get(pattern_of(path))
        position = history.position.get(path, len(history.position))
        if loaded is not None and history.position[loaded] <= position:  # it continues from an older save
            self._resume(loaded)
        elif path in history.saves and path not in self._written:
            self._written.add(path)
            self._write_again(path)
        elif path not in history.position:
            self._write_new(path)

    def _write_again(self, path: str) -> None:
        history = self._history
        left_alone = self._note_change(path)
        if left_alone is not None and history.position[left_alone] < history.position[path]:  # an interrupted fold
            self._has_skipped = True
            self.suspicion = None
        elif history.has_progress:
            if not (self.suspicion or self._has_skipped or self._has_added_work):
                self.suspicion = Offence(path)
            self._has_repeated_step |= path in history.steps
            has_repeated_both = self._has_repeated_step and history.newest in self._changed
            if left_alone is None or path in history.counterparts or has_repeated_both:
                self.offence = Offence(path)

    def _write_new(self, path: str) -> None:
        """A new save shows further work, unless it takes the place of saves that the command has deleted."""
        newest = self._history.newest
        if pattern_of(path) == pattern_of(newest) and numbers_in(path) < numbers_in(newest):
            self.lower_save = path
        is_like_newest = kind_of(path) == kind_of(newest)
        if self.suspicion is None or not self.suspicion.is_deletion:
            self._has_added_work |= is_like_newest or self.suspicion is not None
            self.suspicion = None
        elif is_like_newest:
            self.offence = self.suspicion

    def delete(self, path: str) -> None:
        """Note a deletion. Deleting all saves is only a suspicion, because a command may clean up at its end."""
        if self.is_decided or path not in self._history.saves:
            return
        if self._note_change(path) is None and self._history.has_progress and not self._has_skipped:
            self.suspicion = Offence(self._history.newest, is_deletion=True)

    def append(self, path: str) -> None:
        """Note that the command has extended a file. That replaces nothing, but the file is no finished work either."""
        self._changed.add(path)

    def end(self, has_succeeded: bool, keeps_lower_save: bool = False) -> None:
        """Decide on a suspicion, because the command has ended. A deletion for the `lower_save` was no clean-up."""
        has_rotated = keeps_lower_save and self.suspicion is not None and self.suspicion.is_deletion
        if has_rotated or not has_succeeded:
            self.offence = self.offence or self.suspicion
        self.suspicion = None

    def _resume(self, path: str) -> None:
        self.resumed_from = path
        self.suspicion = None

    def _note_change(self, path: str) -> str | None:
        """Return the earliest save that the command still leaves alone, if there is one."""
        self.has_replaced = True
        self._changed.add(path)
        existing = self._history.existing
        while self._first_unchanged < len(existing):
            if existing[self._first_unchanged] not in self._changed:
                return existing[self._first_unchanged]
            self._first_unchanged += 1
        return None
