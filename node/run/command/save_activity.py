"""Tells from the writes to a directory whether the command is in the middle of a save."""

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from node.base.files.paths import name_of, with_parents
from node.saves.checkpoint_globs import matches
from node.saves.checkpoints import framework_at, inspect
from node.saves.frameworks import framework_of, will_be_renamed
from node.saves.save_names import final_path, may_have_state
from protocol.links.tables import forget_oldest
from protocol.steps import series_key

GAP_SECONDS = 1.0  # between two files of one save, or before its rename
STALL_SECONDS = 20.0  # without a write to an unfinished save; gathering a sharded optimizer takes a while
PATHS_MAX = 1_000  # remembered files


class SaveActivity:
    """Follows the files below `root`. `globs` are those of `--checkpoints`."""

    def __init__(self, root: str, globs: Sequence[str] = ()) -> None:
        self._root = root
        self._globs = globs
        self._open_files: dict[str, str] = {}  # the checkpoint of each file that is being written, or ""
        self._last_checkpoint = ""  # the checkpoint that was written last
        self._written_at = -math.inf
        self._completed: dict[str, str] | None = None  # by series: the first with a closed file since `is_saving`
        self._has_begun_next_save = False
        self._inspected_at = 0.0
        self._was_incomplete = False  # the last checkpoint, at that time

    def record_event(self, path: str, is_close: bool) -> None:
        """Record that a file was written or closed. Files that belong to no checkpoint do not count as a save.

        The supervisor uses these records to delay the notice signal, which would otherwise cut a save off.
        """
        if path not in self._open_files:
            self._open_files[path] = self.checkpoint_of(path)
        checkpoint = self._open_files.pop(path) if is_close else self._open_files[path]
        forget_oldest(self._open_files, PATHS_MAX)
        if checkpoint:
            self._last_checkpoint = checkpoint
            self._written_at = time.monotonic()
            self._detect_next_save(checkpoint, path, is_close)

    def forget(self, path: str) -> None:
        """Stop waiting for the close of a file that has turned out to be continuous."""
        self._open_files.pop(path, None)

    def _detect_next_save(self, checkpoint: str, path: str, is_close: bool) -> None:
        """While a signal waits for a save to end, notice when the command begins another. It might never pause.

        `is_saving` then turns false, so that a command that saves continuously gets its notice signal with time left to
        exit.
        """
        if self._completed is None or self._has_begun_next_save:
            return
        series = series_key(checkpoint)
        if is_close:
            self._completed.setdefault(series, checkpoint)
        elif series in self._completed:
            is_other_checkpoint = self._completed[series] != checkpoint
            rewrites_single_file = checkpoint == path
            self._has_begun_next_save = is_other_checkpoint or rewrites_single_file

    def is_saving(self) -> bool:
        """Whether the save that was in progress at the first call still is. Later saves do not count.

        The supervisor holds back the notice signal while this is true, because the signal could cut that save off.
        """
        if self._completed is None:
            self._completed = {}
        quiet_seconds = time.monotonic() - self._written_at
        if self._has_begun_next_save or quiet_seconds > STALL_SECONDS:
            return False
        return quiet_seconds < GAP_SECONDS or any(self._open_files.values()) or self._is_incomplete()

    def reset(self) -> None:
        """Forget which save `is_saving` was asked about, because the preemption notice was withdrawn."""
        self._completed = None
        self._has_begun_next_save = False

    def checkpoint_of(self, path: str) -> str:
        """Return the checkpoint that a file belongs to, judged by names alone: a directory, the file itself, or "".

        Only writes to a checkpoint delay the notice signal. The content cannot decide, because the file is still being
        written.
        """
        for folder in with_parents(path)[:-1]:
            name = name_of(folder)
            is_checkpoint = framework_of(name, ()) is not None or will_be_renamed(name, ())
            if is_checkpoint or matches(self._globs, folder):
                return folder
        final = final_path(path)
        is_save = may_have_state(path) or matches(self._globs, final)
        return path if is_save else ""

    def _is_incomplete(self) -> bool:
        """Whether the checkpoint that was written last is a directory that lacks files. It is cached briefly.

        A trainer may pause between two files of one save, and the notice signal must not cut the save off then.
        """
        if time.monotonic() > self._inspected_at + GAP_SECONDS:
            self._was_incomplete = False
            with suppress(OSError):
                framework = framework_at(self._root, self._last_checkpoint)
                if framework is not None:
                    inspection = inspect(Path(self._root, self._last_checkpoint), framework)
                    self._was_incomplete = bool(inspection.lacks)
            self._inspected_at = time.monotonic()
        return self._was_incomplete
