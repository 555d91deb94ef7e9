"""Decides whether a save of a run is finished, may still be in progress, or was interrupted.

An open file shows that a save is in progress, and a file that a kill has closed shows that it was interrupted. A save
that has less than its predecessor is only in doubt. It waits for PAUSE_SECONDS, or longer if its predecessor had longer
pauses. It then counts as finished, unless the command was aborted meanwhile. The flush stores such a save as
`NAME~incomplete`, so a wrong doubt destroys nothing.
"""

import time
from dataclasses import dataclass, field
from pathlib import Path

from node.base.files.paths import name_of
from node.capture.watch.deferral import CHANGING, OPEN, UNCLOSED, Deferred
from node.capture.watch.saves import Save, SaveFinder
from node.capture.watch.settings import Settings
from node.ingest.files.pacing import BUSY_SECONDS, INCOMPLETE_SECONDS
from node.saves.checkpoints import is_cut_off, is_usable_without_close
from node.saves.inspection import has_writer
from node.saves.save_names import final_name, has_state_ending, may_have_state, pattern_of
from node.saves.unclosed import PAUSE_SECONDS, Mark, UnclosedFiles
from protocol.errors import Code, Reason
from storage.blobstore.mappings import COARSE_TICK_NS

FIRST_SAVE_SECONDS = 1.0  # without a predecessor, only a pause suggests that no further file follows
PAUSE_FACTOR = 2  # a pause within a save may be this many times as long as the longest one in the save before


@dataclass(slots=True)
class _Wait:
    """The monotonic times at which a save first had to wait, and at which its present files were first doubted."""

    since: float = field(default_factory=time.monotonic)
    doubted_files: list[str] | None = None
    doubted_since: float = 0.0


class SaveGate:
    """Remembers the saves of one directory that are waiting."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._waits: dict[str, _Wait] = {}
        self._earlier_waits = self._waits

    def begin_update(self) -> None:
        """Forget the saves that the last update did not ask about."""
        self._earlier_waits = self._waits
        self._waits = {}

    def note_stored(self, save: Save) -> None:
        for waits in (self._waits, self._earlier_waits):
            waits.pop(save.series, None)

    def _wait_of(self, save: Save) -> _Wait:
        """A series shares one wait, because a program may delete each save before a wait of its own would end."""
        key = save.series
        return self._waits.setdefault(key, self._earlier_waits.get(key) or _Wait())

    def may_wait_for(self, save: Save, path: str) -> bool:
        """Whether the rest of a save still waits for one file. The wait is bounded, as the file may be unrelated."""
        is_left_behind = save.files[path].st_mtime < save.mtime - PAUSE_SECONDS
        if is_left_behind and not save.is_in_new_directory(path):
            return False
        limit_seconds = INCOMPLETE_SECONDS if may_have_state(path) else BUSY_SECONDS
        return time.monotonic() < self._wait_of(save).since + limit_seconds

    def require_closed(self, save: Save, record: UnclosedFiles) -> None:
        """Raise Deferred while a file of a save is open, or if the command never finished one."""
        torn = [path for path in save.files if path in record.mtimes_ns]
        if any(save.files[path].st_mtime > save.mtime - PAUSE_SECONDS for path in torn):
            raise Deferred(UNCLOSED, 10.0)
        open_files = []
        for path in save.files:
            if has_writer(Path(self._root, path)):
                if self.may_wait_for(save, path):
                    raise Deferred(OPEN, 1.0)
                open_files.append(path)
        if open_files and _has_stalled_rank(save, open_files):
            raise Deferred(OPEN, 1.0)

    def require_undoubted(self, save: Save, finder: SaveFinder, record: UnclosedFiles, settings: Settings) -> None:
        """Raise Deferred if a save has fewer or shorter files than its predecessor."""
        for path, status in save.files.items():
            check = finder.compare_size(path, status.st_size)
            if check.is_shorter and not is_usable_without_close(self._root, path):
                is_cut = record.marks.get(path) is Mark.UNWOUND or is_cut_off(Path(self._root, path))
                self.doubt(save, f"{name_of(path)!a} is shorter than in the save before", is_cut, settings)
        if missing := finder.missing_file(save):
            seconds = PAUSE_FACTOR * finder.longest_pause_seconds(save)
            was_aborted = record.was_aborted_after(save.last_written, seconds)
            self.doubt(save, f"the save before it also had {name_of(missing)!a}", was_aborted, settings, seconds)
        is_temporary = any(final_name(path) != name_of(path) for path in save.paths)
        is_first = not any(map(finder.predecessors, save.paths)) and any(map(finder.may_begin_series, save.files))
        if is_temporary or is_first:
            self._pause(save, min(FIRST_SAVE_SECONDS, settings.settle_seconds), settings)
        if save.has_coarse_times:  # the next save must get another time, or its files would look unchanged
            self._pause(save, COARSE_TICK_NS / 1e9, settings)

    def doubt(self, save: Save, why: str, was_aborted: bool, settings: Settings, seconds: float = 0.0) -> None:
        """Raise Deferred if the command was aborted just after a doubtful save, and while it still may be."""
        if was_aborted:
            raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, f"seems incomplete: {why}"), 10.0)
        self._pause(save, max(PAUSE_SECONDS, seconds), settings)

    def _pause(self, save: Save, seconds: float, settings: Settings) -> None:
        """Raise Deferred until a running command has added no file to a save for `seconds`."""
        wait = self._wait_of(save)
        now = time.monotonic()
        patterns = save.patterns
        if wait.doubted_files != patterns:
            wait.doubted_files = patterns
            wait.doubted_since = now
        waited_seconds = max(now - wait.doubted_since, time.time() - save.mtime)
        is_overdue = bool(save.files) and not self.may_wait_for(save, save.last_written)
        if settings.is_supervised and waited_seconds < seconds and not is_overdue:
            raise Deferred(CHANGING, seconds - waited_seconds)


def _has_stalled_rank(save: Save, open_files: list[str]) -> bool:
    """Whether a new directory has an open shard beside a closed one. Any other file may stay open for the whole run."""
    closed_patterns = set(map(pattern_of, save.files.keys() - open_files))
    shards = (path for path in open_files if has_state_ending(path) and save.is_in_new_directory(path))
    return any(pattern_of(path) in closed_patterns for path in shards)


def was_written_last(save: Save, record: UnclosedFiles) -> bool:
    """Whether the command was aborted just after its last write to a save."""
    return record.was_aborted_after(save.last_written)
