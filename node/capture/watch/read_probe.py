"""Decides whether an attempt's command has resumed. The verdict ranks checkpoints, and may end its snapshots."""

import os
import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from node.base.files.stability import statuses_of
from node.base.ipc import runs
from node.capture.watch.reads import Reads
from node.saves.names import is_log
from protocol.errors import Code, Reason
from protocol.runs import resuming
from protocol.runs.resuming import Descent, Saved
from protocol.steps import is_setting

STARTED_OVER = Reason(Code.CONFLICT, "is no longer stored, because the command has started over")


@dataclass(frozen=True, slots=True)
class Expectation:
    """The checkpoints that a command may load."""

    chosen: str
    files: Mapping[str, str]  # the checkpoint of each file to observe, the most important first
    equivalents: Collection[str] = ()  # were saved with `chosen`; the other checkpoints are alternatives
    known: Mapping[str, Saved] = field(default_factory=dict)  # empty if the command's saves get no greater depth
    is_required: bool = False  # the command must not replace `chosen` without having read it
    unlisted: Collection[str] = ()  # the paths that the agent had yet to read, so their checkpoints may be older
    mtimes_ns: Mapping[str, int] = field(default_factory=dict)  # of the files, before the command began

    @classmethod
    def parse(cls, stored: Mapping[str, Any]) -> Expectation:
        """Undo `asdict` and the conversion to JSON."""
        values = {each.name: stored[each.name] for each in fields(cls)}
        values["known"] = {path: Saved(*each) for path, each in stored["known"].items()}
        return cls(**values)


@dataclass(frozen=True, slots=True)
class Verdict:
    """Says whether a command has resumed. `state` is one of those in `node.base.ipc.runs`."""

    state: str
    checkpoint: str | None = None  # from which it has resumed
    started_over_with: str | None = None  # the save that it made before; a later read does not undo that
    is_alternative: bool = False  # it has resumed from another checkpoint


@dataclass(frozen=True, slots=True)
class _Guard:
    """The restored saves that `resuming.needs_guard` selects. A restarted agent does not know them."""

    saves: Collection[str]
    mtimes_ns: Mapping[str, int]  # of their files, before the command began
    reads: Reads


class ReadProbe:
    """Belongs to one watch. Methods block, so call them in a thread.

    A restarted agent passes what was `expected` before. The observation then has a gap, and judges nothing until
    `spore run` has said that no file was opened during the gap.
    """

    def __init__(self, root: str, descent: Descent | None = None, expected: Expectation | None = None) -> None:
        self._root = root
        self._reads: Reads | None = None
        self._lock = threading.Lock()
        self._first_save: str | None = None
        self._loaded: list[str] = []  # the checkpoints that were read before that save
        self._started_over_with: str | None = None
        self._guard: _Guard | None = None
        self.is_auto_resumed = False  # spore itself has passed a checkpoint to the command's training call
        self.is_declined = False  # spore has passed none on purpose, and has told the user why
        self.must_stop = False  # it has started over although it had to resume, so its files get no snapshot
        self.expected = expected
        self.has_gap = expected is not None
        self.descent = descent or Descent()

    def expect(self, expected: Expectation, has_gap: bool = False) -> None:
        """Begin to observe a command. Nothing is observed if a file is behind a symlink, which may lead anywhere."""
        folders = {os.path.join(self._root, os.path.dirname(path)).rstrip("/") for path in expected.files}
        is_inside = all(os.path.realpath(folder) == folder for folder in folders)
        with self._lock:
            self.close()
            self._reads = Reads(self._root, expected.files) if is_inside else None
            if has_gap and self._reads is not None:
                self._reads.note_overwritten(expected.mtimes_ns)
            self._first_save = None
            self._started_over_with = None
            self.expected = expected
            self.has_gap = has_gap

    def guard(self, files: Mapping[str, str]) -> None:
        """Guard these files, each with its save, against a command that starts over. Call this after `expect`."""
        self._guard = _Guard(files.values(), mtimes_of(self._root, files), Reads(self._root, files))

    def guarded_files(self) -> Mapping[str, int]:
        """Return the times of the files whose stored versions must stay, because the command may have started over.

        It has not, or will be stopped, once it has read any save, has added a checkpoint, or has succeeded.
        """
        guard = self._guard
        if guard is None:
            return {}
        verdict = self.judge()
        guard.reads.poll()
        if verdict.state != runs.UNREAD or verdict.checkpoint or guard.reads.checkpoints or guard.reads.is_blind:
            self.end_guard()
        return guard.mtimes_ns if self._guard else {}

    def end_guard(self) -> None:
        """Let the overwritten saves be stored. This does not block."""
        guard = self._guard
        self._guard = None
        if guard is not None:
            guard.reads.close()

    def judge(self, saves: Sequence[str] = ()) -> Verdict:
        """Return the verdict, given the command's new saves. The agent or `spore run` may notice a save first.

        The state is UNOBSERVED if reads cannot be watched, and DOUBTFUL if the command has not read a checkpoint that
        spore has passed to it. Neither stops the command.
        """
        with self._lock:
            reads = self._reads
            expected = self.expected
            if reads is None or expected is None or self.has_gap:
                return Verdict(runs.UNOBSERVED)
            reads.poll()
            reads.end_if_written_elsewhere(saves)
            if self._first_save is None:
                self._note_loaded(reads, expected, saves)
            verdict = self._verdict(reads, expected)
            has_not_loaded = verdict.state == runs.UNREAD or verdict.checkpoint in reads.late
            if expected.is_required and has_not_loaded and not reads.is_blind:
                earlier = set(expected.files.values())
                for save in saves:
                    self.must_stop |= resuming.replaces_progress(save, expected.chosen, earlier, self._loaded)
                    if (guard := self._guard) and resuming.adds_progress(save, expected.chosen, guard.saves):
                        self.end_guard()
                self.must_stop |= self.is_declined
            return verdict

    def _note_loaded(self, reads: Reads, expected: Expectation, saves: Sequence[str]) -> None:
        """Note the checkpoints that the command has read so far, and its first save if there is one."""
        in_time = reads.checkpoints - reads.late
        self._loaded = [path for path in dict.fromkeys(expected.files.values()) if path in in_time]
        if expected.known:
            self.descent = resuming.descent_from(self._loaded, expected.chosen, expected.known)
        training = (save for save in saves if resuming.is_same_training(save, expected.chosen))
        self._first_save = next(training, None)

    def is_mistake(self, verdict: Verdict) -> bool:
        """Whether the command has started over, and spore has not already told the user why.

        A command that only adds further work has not, provided that it is stopped once it replaces progress.
        """
        save = verdict.started_over_with
        expected = self.expected
        if save is None or expected is None or self.is_declined:
            return False
        return save in expected.known or not expected.is_required or not resuming.is_further_work(save, expected.chosen)

    def _verdict(self, reads: Reads, expected: Expectation) -> Verdict:
        """Judge the reads so far. A script that trains several models may read the chosen checkpoint after a save."""
        read = reads.checkpoints
        newest = [path for path in (expected.chosen, *expected.equivalents) if path in read]
        for path in newest:
            if path in self._loaded:
                return Verdict(runs.READ, path)
        is_undecided = self._started_over_with is None
        if self._first_save is not None and is_undecided:
            for path in self._loaded:
                if self.is_auto_resumed or resuming.resumes_from(path, expected.chosen, self._first_save):
                    return Verdict(runs.READ, path, is_alternative=True)
        if newest:
            return Verdict(runs.READ, newest[0], started_over_with=self._started_over_with)
        first_loaded = next(iter(self._loaded), None)
        if is_undecided and (reads.is_blind or self.is_auto_resumed):
            return Verdict(runs.UNOBSERVED if reads.is_blind else runs.DOUBTFUL, first_loaded)
        self._started_over_with = self._first_save
        if self._first_save is None:  # that save will show what a read of an alternative meant
            return Verdict(runs.UNREAD, first_loaded)
        return Verdict(runs.UNREAD, started_over_with=self._first_save)

    def close(self) -> None:
        """End the observation without blocking."""
        self.end_guard()
        reads = self._reads
        self._reads = None
        if reads is not None:
            reads.close()


def mtimes_of(root: str, paths: Collection[str]) -> dict[str, int]:
    return {path: status.st_mtime_ns for path, status in statuses_of(root, paths).items()}


def state_among(files: Sequence[str]) -> list[str]:
    """Return those of a checkpoint's files that only a command that resumes would read, topmost first.

    Only a limited number are observed, and that order keeps the top-level files of a checkpoint with many nested
    shards. If the checkpoint has only logs and settings, all its files count.
    """
    state = [path for path in files if not _is_log_or_setting(path)]
    return sorted(state or files, key=lambda path: (path.count("/"), len(path), path))


def _is_log_or_setting(path: str) -> bool:
    """Whether a command may read a checkpoint's file without resuming from it, as it may a configuration."""
    name = path.rpartition("/")[2]
    return is_log(path) or name.endswith((".json", ".yaml", ".yml", ".md")) or is_setting(name)
