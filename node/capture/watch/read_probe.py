"""Decides whether an attempt's command has resumed. The verdict causes warnings, and ranks checkpoints."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from node.base.ipc import runs
from node.capture.watch.reads import HIDING_SECONDS, Reads
from node.capture.watch.update import Update
from node.saves.names import is_log
from protocol.runs import resuming
from protocol.runs.resuming import Descent, Saved
from protocol.steps import is_setting
from storage.snapshots.listing import Listing

BUSY_SECONDS = 2.0  # that a question waits for a running update


@dataclass(frozen=True, slots=True)
class Expectation:
    """The checkpoints that a command may load."""

    chosen: str
    files: Mapping[str, str]  # the checkpoint of each file to observe, the most important first
    equivalents: Collection[str] = ()  # were saved with `chosen`; the other checkpoints are alternatives
    known: Mapping[str, Saved] = field(default_factory=dict)  # empty if the command's saves get no greater depth


@dataclass(frozen=True, slots=True)
class Verdict:
    """Says whether a command has resumed. `state` is one of those in `node.base.ipc.runs`."""

    state: str
    checkpoint: str | None = None  # from which it has resumed
    started_over_with: str | None = None  # the save that it made before; a later read does not undo that
    is_alternative: bool = False  # it has resumed from another checkpoint


class ReadProbe:
    """Belongs to one watch, all of whose updates must go through `during`. Methods block, so call them in a thread."""

    def __init__(self, root: str, descent: Descent | None = None) -> None:
        self._root = root
        self._reads: Reads | None = None
        self._lock = threading.Lock()
        self._events_lock = threading.Lock()  # guards the queue of inotify events; take it after `_lock`
        self._first_save: str | None = None
        self._loaded: list[str] = []  # the checkpoints that were read before that save
        self._started_over_with: str | None = None
        self.is_auto_resumed = False  # spore itself has passed a checkpoint to the command's training call
        self.is_declined = False  # spore has passed none on purpose, and has told the user why
        self.expected: Expectation | None = None
        self.descent = descent or Descent()

    def expect(self, expected: Expectation) -> None:
        """Begin to observe a command. Nothing is observed if a file is behind a symlink, which may lead anywhere."""
        folders = {os.path.join(self._root, os.path.dirname(path)).rstrip("/") for path in expected.files}
        is_inside = all(os.path.realpath(folder) == folder for folder in folders)
        with self._lock, self._events_lock:
            if self._reads is not None:
                self._reads.close()
            self._reads = Reads(self._root, expected.files, self._events_lock) if is_inside else None
            self._first_save = None
            self._started_over_with = None
            self.expected = expected

    def during(self, listing: Listing, update: Callable[[], Update]) -> Update:
        """Run an update, and discard the reads of the files that it may have opened."""
        with self._lock:
            reads = self._reads
            return update() if reads is None else reads.during(listing, update)

    @contextmanager
    def reading(self, path: str) -> Iterator[None]:
        """Discard the reads of a file that the agent opens outside an update."""
        reads = self._reads
        if reads is None or not reads.observes(path):
            yield
            return
        with self._lock:
            reads.poll()
            began = time.monotonic()
            try:
                yield
            finally:
                reads.poll({path})
                reads.is_doubtful |= time.monotonic() - began > HIDING_SECONDS

    @contextmanager
    def hiding(self, path: str, event: int) -> Iterator[None]:
        """Discard a file's inotify events of one type, while the agent opens or closes it.

        Unlike `reading`, this does not wait for an update, which may be waiting for the caller.
        """
        with self._events_lock:
            reads = self._reads
            if reads is None:
                yield  # `expect` waits for this call
                return
            if reads.observes(path):
                reads.collect_events()
                try:
                    yield
                finally:
                    reads.collect_events(without=(path, event))
                return
        yield  # a slow close must not delay an update

    def judge(self, saves: Sequence[str] = ()) -> Verdict:
        """Return the verdict, given the command's new saves. The agent or `spore run` may notice a save first.

        The state is SCANNING during a long update, UNOBSERVED if reads cannot be watched, and DOUBTFUL if the command's
        read may have been discarded together with the agent's own.
        """
        if not self._lock.acquire(timeout=BUSY_SECONDS):
            return Verdict(runs.SCANNING)
        try:
            return self.judge_during_update(saves)
        finally:
            self._lock.release()

    def judge_during_update(self, saves: Sequence[str]) -> Verdict:
        """Like `judge`, for a caller that has the lock, as the update in `during` does."""
        reads = self._reads
        expected = self.expected
        if reads is None or expected is None:
            return Verdict(runs.UNOBSERVED)
        reads.poll()
        if self._first_save is None:
            in_time = reads.checkpoints - reads.late
            self._loaded = [path for path in dict.fromkeys(expected.files.values()) if path in in_time]
            if expected.known:
                self.descent = resuming.descent_from(self._loaded, expected.chosen, expected.known)
            training = (save for save in saves if resuming.is_same_training(save, expected.chosen))
            self._first_save = next(training, None)
        return self._verdict(reads, expected)

    def is_mistake(self, verdict: Verdict) -> bool:
        """Whether the command has started over, and spore has not already told the user why."""
        return verdict.started_over_with is not None and not self.is_declined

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
        if is_undecided and (reads.is_blind or reads.is_doubtful or self.is_auto_resumed):
            return Verdict(runs.UNOBSERVED if reads.is_blind else runs.DOUBTFUL, next(iter(self._loaded), None))
        self._started_over_with = self._first_save
        if self._first_save is None:  # that save will show what a read of an alternative meant
            return Verdict(runs.UNREAD, next(iter(self._loaded), None))
        return Verdict(runs.UNREAD, started_over_with=self._first_save)

    def close(self) -> None:
        """End the observation without blocking. One that a thread still uses is closed by the garbage collector."""
        reads = self._reads
        self._reads = None
        if reads is not None and not self._lock.locked() and not self._events_lock.locked():
            reads.close()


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
