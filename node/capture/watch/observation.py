"""Observes an attempt's command in all directories of its run, and says whether it has resumed."""

import os
import threading
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from heapq import nlargest
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from node.base.files.paths import is_within, name_of, with_parents
from node.base.ipc import runs
from node.capture.watch.evidence import role_of
from node.capture.watch.reads import Access, Reads
from node.saves.formats import DamagedError, opened
from node.saves.save_names import final_path
from protocol.runs.depths import Saved, continued_series
from protocol.runs.resuming import File, History, Judge, Offence, Role, is_initial, kind_of
from protocol.steps import counts_in, series_key

TAILS_MAX = 64  # the saves that were written last; a file to which a program appends is among them
TAIL_BYTES = 4096
COMPARED_MAX = 500  # the run's first and last saves, which a command that gets no further repeats


class Tail(NamedTuple):
    """The end of a restored file. If it is still in its place after a write, the command has only appended."""

    size: int
    checksum: int


@dataclass(frozen=True, slots=True)
class Expectation:
    """A run's files when its command starts. Paths are absolute, and the first root has the chosen checkpoint."""

    roots: Sequence[str]
    folders: Sequence[str]
    files: Sequence[File]  # in their first order
    tails: Mapping[str, Tail]
    globs: Sequence[str] = ()
    chosen: str | None = None  # relative to the first root, like the known checkpoints
    known: Mapping[str, Saved] | None = None  # None if the command's saves get no greater depth
    is_required: bool = False  # the command must not undo the run's progress
    has_checkpoint: bool = False  # see `History`
    has_other_writers: bool = False  # other hosts may write a part of each save

    @property
    def size(self) -> int:
        return max(len(self.files), len(self.folders))

    @classmethod
    def parse(cls, stored: Mapping[str, Any]) -> Expectation:
        """Undo `asdict` and the conversion to JSON."""
        values = {each.name: stored[each.name] for each in fields(cls)}
        values["files"] = [File(path, Role(role), *rest) for path, role, *rest in stored["files"]]
        values["tails"] = {path: Tail(*each) for path, each in stored["tails"].items()}
        values["known"] = stored["known"] and {path: Saved(*each) for path, each in stored["known"].items()}
        return cls(**values)


@dataclass(frozen=True, slots=True)
class Verdict:
    """Says whether a command has resumed. `state` is one of those in `node.base.ipc.runs`.

    A path is relative if it is in the first root.
    """

    state: str
    checkpoint: str | None = None  # which it has loaded
    first_save: str | None = None  # which it has made without having resumed, and which counts
    offence: Offence | None = None


def tails_of(files: Sequence[File]) -> dict[str, Tail]:
    """Read the ends of the saves that were written last. This blocks."""
    saves = [file for file in files if file.role is Role.SAVE and file.last_ns is not None]
    tails = {}
    for file in nlargest(TAILS_MAX, saves, key=lambda file: file.last_ns or 0):
        with suppress(OSError, DamagedError):
            tails[file.path] = _tail_at(file.path, os.lstat(file.path).st_size)
    return tails


def _tail_at(path: str, size: int) -> Tail:
    with opened(Path(path)) as file:
        start = max(0, size - TAIL_BYTES)
        return Tail(size, crc32(os.pread(file.fileno(), size - start, start)))


class Observation:
    """All watches of a run share one. `begin`, `poll` and `end` block, so call them in a thread.

    A restarted agent creates it with a gap. It then judges nothing until `spore run` has said that no file was opened
    during that gap.
    """

    def __init__(self, expected: Expectation, has_gap: bool = False) -> None:
        self.expected = expected
        self.has_gap = has_gap
        self.is_auto_resumed = False  # spore itself has passed a checkpoint to the command's training call
        self.is_declined = False  # spore has passed none on purpose, and has told the user why
        self.continued_series: list[str] = []  # see `protocol.runs.depths.Descent`
        self._history = History(expected.files, expected.has_checkpoint)
        self._judge = Judge(self._history)
        self._reads: Reads | None = None
        self._lock = threading.Lock()
        self._is_lost = False  # a read may have been missed before the command was judged
        self._loaded: dict[str, None] = {}  # the checkpoints that it has read before it saved their like, in that order
        self._has_read_chosen = False
        self._written_kinds: set[str] = set()  # among the kinds of the run's saves
        self._kinds = set(map(kind_of, self._history.saves))
        self._first_save: str | None = None
        saves = [file.path for file in expected.files if file.role is Role.SAVE]
        self._steps = set(map(_step_in_series, (*saves[:COMPARED_MAX], *saves[-COMPARED_MAX:])))
        self._repeated_steps: dict[Hashable, str] = {}  # the path under which it has first saved each again
        self._has_got_further = False
        chosen = f"{expected.roots[0]}/{expected.chosen}/"
        self._shared_save = {path for path in saves if expected.has_other_writers and path.startswith(chosen)}

    def begin(self) -> None:
        """Begin to observe. After a gap, the files' times show what the command has written meanwhile."""
        expected = self.expected
        existing = [file.path for file in expected.files if file.last_ns is not None]
        with self._lock:
            self.close()
            self._reads = Reads(existing, expected.folders, expected.roots)
            changes = _changes_of(expected.files) if self.has_gap else []
            self._reads.forget([path for _, path in changes])
            self._is_lost = self.has_gap and expected.has_other_writers  # their reads have caused no events
            for access, path in changes:
                self._note(access, path)

    def poll(self, has_ended: bool = False) -> None:
        """Judge what the command has done since the last call."""
        with self._lock:
            reads = self._reads
            if reads is None:
                return
            for access, path in reads.take(has_ended):
                self._note(access, path)
            judge = self._judge
            self._is_lost |= reads.is_blind and not judge.is_decided
            # After a resume, only a read of the chosen checkpoint can still change the depth of the command's saves.
            is_ranked = self._has_read_chosen or bool(self._written_kinds)
            if reads.is_blind or (judge.resumed_from and is_ranked) or self.must_stop:
                self.close()

    def end(self, has_succeeded: bool) -> None:
        """Judge a command that has ended."""
        self.poll(has_ended=True)
        with self._lock:
            lower_save = self._judge.lower_save
            self._judge.end(has_succeeded, keeps_lower_save=lower_save is not None and os.path.lexists(lower_save))

    def abandon(self) -> None:
        """End the observation without a verdict, because a read may have been missed."""
        self._is_lost = True
        self.close()

    def close(self) -> None:
        """Stop observing, without blocking."""
        reads = self._reads
        self._reads = None
        if reads is not None:
            reads.close()

    def _note(self, access: Access, path: str) -> None:
        if access is Access.READ:
            self._note_read(path)
        elif access is Access.DELETE:
            self._judge.delete(path)
        elif access is Access.CLOSE:
            return
        elif self._has_only_grown(path):
            self._judge.append(path)
        elif self._is_save(path):
            self._note_save(path)

    def _note_read(self, path: str) -> None:
        expected = self.expected
        self._judge.read(path)
        relative = self._relative(path)
        checkpoints = {expected.chosen, *(expected.known or ())}
        checkpoint = next((top for top in ("", *with_parents(relative)) if top in checkpoints), relative)
        self._has_read_chosen |= checkpoint == expected.chosen
        is_progress = path in self._history.saves or path in self._history.current
        if (is_progress or checkpoint == expected.chosen) and kind_of(path) not in self._written_kinds:
            self._loaded[checkpoint] = None
            if expected.known is not None and checkpoint in checkpoints:
                self.continued_series = continued_series(self._loaded, expected.chosen, expected.known)

    def _is_save(self, path: str) -> bool:
        if path in self._history.position:
            return True
        root = max((root for root in self.expected.roots if is_within(path, root)), key=len)
        relative = path.removeprefix(f"{root}/")
        if final_path(relative) != relative:  # its rename follows
            return False
        return kind_of(path) in self._kinds or role_of(relative, self.expected.globs) is Role.SAVE

    def _has_only_grown(self, path: str) -> bool:
        tail = self.expected.tails.get(path)
        with suppress(OSError, DamagedError):
            return tail is not None and os.lstat(path).st_size > tail.size and _tail_at(path, tail.size) == tail
        return False

    def _note_save(self, path: str) -> None:
        judge = self._judge
        newest = self._history.newest
        if path in self._shared_save and path in self._history.saves:
            while self._shared_save:  # the other hosts' files are no finished work that the command leaves alone
                judge.append(self._shared_save.pop())
        judge.write(path)
        if kind_of(path) in self._kinds:
            self._written_kinds.add(kind_of(path))
        if path in self._history.position:
            is_training = path in self._history.saves if self._history.has_progress else path == newest
        else:  # a start-up file may have a new path in each attempt too
            is_like_newest = kind_of(path) == kind_of(newest) or os.path.dirname(path) == os.path.dirname(newest)
            is_training = is_like_newest and not is_initial(name_of(path), name_of(newest))
            if is_training and not self._has_got_further:
                self._note_new_save(path)
        if is_training and self._first_save is None and judge.suspicion is None and judge.resumed_from is None:
            self._first_save = path

    def _note_new_save(self, path: str) -> None:
        """A command gets further with a new step, or with the same step in a second directory, as in a sweep."""
        step = _step_in_series(path)
        self._has_got_further = step not in self._steps or self._repeated_steps.setdefault(step, path) != path

    def _relative(self, path: str) -> str:
        return path.removeprefix(f"{self.expected.roots[0]}/")

    @property
    def _is_reliable(self) -> bool:
        """Whether a command that was not seen to read has read nothing. Automatic resume proves the opposite."""
        return not (self._is_lost or self.has_gap or self.is_auto_resumed)

    @property
    def resumed_from(self) -> str | None:
        return self._judge.resumed_from

    @property
    def has_started_over(self) -> bool:
        """Whether the command has undone the run's progress, or seems to."""
        return self._is_reliable and (self._judge.offence or self._judge.suspicion) is not None

    @property
    def must_stop(self) -> bool:
        """Whether none of the command's files may count."""
        is_declined = self.is_declined and self._judge.resumed_from is None
        return self.expected.is_required and self._is_reliable and (self._judge.offence is not None or is_declined)

    @property
    def must_wait(self) -> bool:
        """Whether the command's files may count only once it has refuted a suspicion."""
        return self.expected.is_required and self.has_started_over

    @property
    def is_in_doubt(self) -> bool:
        """Whether the command has saved, or has replaced progress, without having resumed."""
        judge = self._judge
        return judge.resumed_from is None and (judge.has_replaced or self._first_save is not None)

    @property
    def repeats_work(self) -> bool:
        """Whether the command has read no save, and has saved only steps that the run has reached before."""
        return self._is_reliable and self.is_in_doubt and not (self._loaded or self._has_got_further)

    def verdict(self) -> Verdict:
        """Return the verdict as of the last `poll`."""
        judge = self._judge
        chosen = self.expected.chosen
        loaded = chosen if self._has_read_chosen else next(iter(self._loaded), None)
        if judge.resumed_from is not None:
            return Verdict(runs.READ, self._relative(judge.resumed_from) if loaded is None else loaded)
        if self._is_lost or self.has_gap:
            return Verdict(runs.UNOBSERVED, loaded)
        if self.is_auto_resumed:
            return Verdict(runs.DOUBTFUL if loaded is None else runs.READ, loaded)
        offence = judge.offence and judge.offence._replace(path=self._relative(judge.offence.path))
        first_save = self._relative(self._first_save) if self._first_save and not self.must_wait else None
        return Verdict(runs.STARTED_OVER if self.must_stop else runs.UNREAD, loaded, first_save, offence)


def _step_in_series(path: str) -> Hashable:
    """Return what a save has in common with the same step of an attempt that saved in another dated directory."""
    return series_key(path), counts_in(path)


def _changes_of(files: Sequence[File]) -> list[tuple[Access, str]]:
    """Return the writes that the files' times show, in their order, and then the deletions."""
    written_ns = {}
    deletions = []
    for file in files:
        try:
            mtime_ns = os.lstat(file.path).st_mtime_ns
        except OSError:
            mtime_ns = None
        if mtime_ns is None and file.last_ns is not None:
            deletions.append((Access.DELETE, file.path))
        elif mtime_ns is not None and mtime_ns != file.last_ns:
            written_ns[file.path] = mtime_ns
    return [(Access.WRITE, path) for path in sorted(written_ns, key=written_ns.__getitem__)] + deletions
