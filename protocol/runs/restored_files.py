"""Decides whether `spore restore` deletes the unchanged files of an earlier restore, or sets them aside.

They may be the last copy of a state that the cluster has lost, or of one from before a restart from zero.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from protocol.steps import is_behind

SHRINK_FACTOR_MAX = 4  # rotating a checkpoint out leaves at least half of the files


class RestoredState(NamedTuple):
    """How far a directory was in one snapshot."""

    name: str = ""
    line: str = ""
    time: float = 0.0
    checkpoint: str = ""
    files: int = 0


def may_delete(restored: RestoredState, wanted: RestoredState, available: Iterable[RestoredState]) -> bool:
    """Whether the same directory is wanted, and is stored in a state at least as far as the restored one."""
    if (wanted.name, wanted.line) != (restored.name, restored.line):
        return False
    return any(_is_as_far(state, restored) for state in (wanted, *available))


def may_delete_saves(restored: set[str], wanted: set[str], lost: set[str], available: Collection[str]) -> bool:
    """Decide the same for multi-host saves, which no snapshot has. Each is named by its path."""
    if lost & (restored | wanted):
        return False
    return not (available and any(all(is_behind(other, save) for other in available) for save in restored))


def last_copies(hashes: Mapping[str, str], stored: Iterable[str]) -> set[str]:
    """Return the paths of the restored files whose hashes are not stored. A later save may be worse."""
    missing = {*hashes.values()}
    remaining = iter(stored)
    while missing and (found := next(remaining, None)) is not None:
        missing.discard(found)
    return {path for path in hashes if hashes[path] in missing}


def _is_as_far(state: RestoredState, restored: RestoredState) -> bool:
    if (state.name, state.line) != (restored.name, restored.line) or state.time < restored.time:
        return False
    if SHRINK_FACTOR_MAX * state.files < restored.files:
        return False
    return not is_behind(state.checkpoint, restored.checkpoint) if state.checkpoint else not restored.checkpoint
