"""Detects a checkpoint that its trainer is deleting, without having seen the checkpoint complete.

Trainers delete an old checkpoint file by file once they have saved a later one (transformers/trainer.py,
_save_checkpoint). The remaining files can look like a checkpoint that was saved without its optimizer state.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

_NUMBER = re.compile(r"\d+")


def is_being_deleted(checkpoint: Path, folders: Iterable[str], since_ns: int) -> bool:
    """Return whether the checkpoint lost a file after `since_ns`, and after a later checkpoint was saved.

    `folders` and their parents are its subdirectories. Creating, linking or renaming a file sets its ctime with its
    directory's mtime. Only a deletion therefore leaves a directory newer than all of its entries.
    """
    saves_ns: list[int] | None = None
    for folder in {Path(), *(each for path in map(Path, folders) for each in (path, *path.parents))}:
        with suppress(OSError):  # the caller notices a directory that changes after it was listed
            changed_ns = (checkpoint / folder).stat().st_mtime_ns
            if changed_ns <= since_ns:
                continue
            entries = [status.st_ctime_ns for _, status in _entries(checkpoint / folder)]
            written_ns = max(entries) if entries else (checkpoint / folder).parent.stat().st_mtime_ns
            if written_ns < changed_ns:
                saves_ns = list(_later_saves_ns(checkpoint)) if saves_ns is None else saves_ns
                if any(written_ns < saved_ns <= changed_ns for saved_ns in saves_ns):
                    return True
    return False


def _later_saves_ns(checkpoint: Path) -> Iterator[int]:
    """Yield the mtimes of the checkpoint's siblings that have the same name with higher numbers."""
    words, numbers = _split(checkpoint.name)
    for name, status in _entries(checkpoint.parent):
        other_words, other_numbers = _split(name)
        if other_words == words and other_numbers > numbers:
            yield status.st_mtime_ns


def _split(name: str) -> tuple[list[str], list[int]]:
    return _NUMBER.split(name), [int(number) for number in _NUMBER.findall(name)]


def _entries(folder: Path) -> Iterator[tuple[str, os.stat_result]]:
    for name in os.listdir(folder):
        with suppress(FileNotFoundError):
            yield name, (folder / name).lstat()
