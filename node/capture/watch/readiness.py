"""Decides whether a checkpoint directory has been written to its end."""

from __future__ import annotations

import time
from collections.abc import Container
from typing import NamedTuple

from node.capture.root.checkpoints.ingest import INCOMPLETE_SECONDS
from node.capture.watch.deferral import CHANGING, NO_FILES, Deferred
from node.capture.watch.file_store import SECOND_NS
from node.capture.watch.settings import Settings
from node.saves.checkpoints import Inspection
from protocol.errors import Code, Reason


class _Observation(NamedTuple):
    mark: int  # changes with every write to the checkpoint
    since: float  # the monotonic time at which that mark was first seen


class QuietTimes:
    """Measures for how long checkpoint directories have not been written."""

    def __init__(self) -> None:
        self._observations: dict[str, _Observation] = {}

    def observe(self, checkpoint: str, mark: int, changed_ns: int) -> float:
        """Return the seconds since a checkpoint's last write. `mark` changes with every write.

        The age of its files counts, and so does the time for which the mark has stayed the same, because a file
        server's clock may put the files' times in the future.
        """
        now = time.monotonic()
        last = self._observations.get(checkpoint)
        if last is None or last.mark != mark:
            last = _Observation(mark, now)
            self._observations[checkpoint] = last
        return max(now - last.since, time.time() - changed_ns / SECOND_NS)

    def forget(self, checkpoint: str) -> None:
        self._observations.pop(checkpoint, None)

    def keep_only(self, checkpoints: Container[str]) -> None:
        self._observations = {path: last for path, last in self._observations.items() if path in checkpoints}


def require_settled(state: Inspection, quiet_seconds: float, is_listed_whole: bool, settings: Settings) -> None:
    """Raise Deferred unless a checkpoint that lacks nothing has a completion marker, or has been quiet for a while.

    The marker does not count in a directory that is saved again, because it may be that of the previous save.
    """
    has_own_marker = state.marked and not is_listed_whole
    if quiet_seconds < settings.settle_seconds and not has_own_marker:
        raise Deferred(CHANGING, settings.settle_seconds - quiet_seconds)


def require_abandoned(
    state: Inspection, quiet_seconds: float, is_listed_whole: bool, has_new_files: bool, settings: Settings
) -> None:
    """Raise Deferred unless an incomplete checkpoint may be stored as it is, because nobody will finish it.

    It waits while it has a writer or was written recently, and for as long as it would overwrite a whole version.
    """
    overwrites_whole = is_listed_whole and has_new_files
    abandoned_seconds = INCOMPLETE_SECONDS if state.is_empty else settings.incomplete_seconds
    if not (state.has_writer or overwrites_whole or quiet_seconds < abandoned_seconds):
        return
    retry_seconds = min(10.0, max(1.0, quiet_seconds / 4))
    if state.is_empty and not is_listed_whole:
        raise Deferred(NO_FILES, retry_seconds)
    code = Code.FILE_IN_USE if state.has_writer else Code.CHECKPOINT_INCOMPLETE
    raise Deferred(Reason(code, f"is incomplete: {state.lacks}"), retry_seconds)
