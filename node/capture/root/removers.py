"""Observes whether a recursive deletion continues in a root's unwatched directories, which cause no events."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from node.base.files.paths import parent_of, with_parents
from node.sqlite.openers import descriptors

FREED_INODES_MIN = 100  # between two calls; `rm` frees thousands a second


class Removers:
    """Looks for the programs behind one burst of deletions."""

    def __init__(self, root: Path, is_watched: Callable[[str], bool]) -> None:
        self._root = root
        self._is_watched = is_watched
        self._free_inodes = math.inf

    def may_continue(self, folders: Collection[str]) -> bool:
        """Whether a program that has deleted entries of these directories may be deleting more. Blocks.

        A recursive deletion works depth first, so it has a directory open below the nearest parent that is left.
        Consumers list watched directories all the time, so those count only once it has reached the top level. The
        freed inodes then count too, because another user's descriptors are hidden.
        """
        parents = set(map(self._existing, folders))
        is_at_top = "" in parents
        if self.has_freed_inodes() and is_at_top:
            return True
        prefix = os.path.join(os.path.realpath(self._root), "")
        for _, target in descriptors():
            path = target.removeprefix(prefix)
            if not f"{target}/".startswith(prefix):
                continue
            is_suspect = is_at_top or not (self._is_watched(path) or parents.isdisjoint(with_parents(path)))
            if is_suspect and os.path.isdir(target):
                return True
        return False

    def has_freed_inodes(self) -> bool:
        """Whether the file system has lost many files since the last call. Blocks."""
        before = self._free_inodes
        with suppress(OSError):
            self._free_inodes = os.statvfs(self._root).f_ffree
        return self._free_inodes - before >= FREED_INODES_MIN

    def _existing(self, folder: str) -> str:
        while folder and not os.path.isdir(self._root / folder):
            folder = parent_of(folder)
        return folder
