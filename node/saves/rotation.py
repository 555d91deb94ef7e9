"""Detects a checkpoint that its trainer is deleting, without having seen the checkpoint complete.

Trainers delete an old checkpoint file by file once they have saved a later one (transformers/trainer.py,
_save_checkpoint). The remaining files can look like a checkpoint that was saved without its optimizer state.

A user who removes one file leaves the same timestamps. The result may therefore delay ingestion, but must not decide
whether a run can resume from a checkpoint.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from protocol.steps import series_key, step_of
from storage.archive.tree import Tree

DELETION_SECONDS = 300  # files that remain this long after the last deletion are meant to stay


def is_being_deleted(checkpoint: Path, tree: Tree) -> bool:
    """Return whether a directory of the checkpoint changed recently, after a later save, but gained no file."""
    entries = tree.listing.entries
    innermost = {entry.path if entry.type == "folder" else entry.path.rpartition("/")[0] for entry in entries}
    folders = {each for path in map(Path, innermost) for each in (path, *path.parents)}
    # A copy sets mtimes explicitly, which makes them differ from the ctimes.
    changes = (each.st_mtime_ns for each in _stats(checkpoint, folders) if each.st_mtime_ns == each.st_ctime_ns)
    changed_ns = max(changes, default=0)
    if changed_ns <= tree.mtime_ns or abs(time.time_ns() - changed_ns) > DELETION_SECONDS * 10**9:
        return False
    # A file that was moved in has a new ctime. So has one that the agent has pinned with a hard link.
    files = _stats(checkpoint, (entry.path for entry in entries if entry.type != "folder"))
    added_ns = max((each.st_ctime_ns if each.st_nlink == 1 else each.st_mtime_ns for each in files), default=0)
    saves = _stats(checkpoint.parent, _successors(checkpoint))
    return added_ns < changed_ns and any(added_ns < each.st_mtime_ns <= changed_ns for each in saves)


def _successors(checkpoint: Path) -> Iterator[str]:
    """Yield the checkpoint's siblings that are later steps of its series."""
    series, step = series_key(checkpoint.name), step_of(checkpoint.name)
    if step is not None:
        for name in os.listdir(checkpoint.parent):
            if series_key(name) == series and (step_of(name) or 0) > step:
                yield name


def _stats(folder: Path, paths: Iterable[str | Path]) -> Iterator[os.stat_result]:
    for path in paths:
        with suppress(FileNotFoundError):
            yield (folder / path).lstat()
