"""Observes whether a recursive deletion continues in a root's unwatched directories, which cause no events."""

import math
import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from node.base.files.paths import parent_of, with_parents
from node.ingest.root.scan import subfolders
from storage.processes import open_paths

FREED_INODES_MIN = 100  # between two calls; `rm` frees thousands a second
IDLE_SECONDS = 10.0  # a program whose open directories stay unchanged for this long only reads or watches them


class Removers:
    """Looks for the programs behind one burst of deletions."""

    def __init__(self, root: Path, is_watched: Callable[[str], bool]) -> None:
        self._root = root
        self._is_watched = is_watched
        self._hides_deletions = cache(self._has_unwatched_folder)
        self._free_inodes = math.inf
        self._changed_at = time.time()

    def may_continue(self, folders: Collection[str]) -> bool:
        """Whether a program that has deleted entries of these directories may be deleting more. Blocks.

        Once whole directories are gone, freed inodes count too, because another user's descriptors are hidden.
        Any program on the file system frees inodes, so they count only where a deletion could continue without events.
        """
        parents = set(map(self._existing, folders))
        above_deleted = (self._existing(folder) for folder in folders if folder not in parents)
        if self.has_freed_inodes() and ("" in parents or any(map(self._hides_deletions, above_deleted))):
            return True
        is_open = False
        for process, path in self._open_folders(parents):
            is_open = True
            with suppress(OSError):
                if (process / "comm").read_bytes() == b"rm\n":
                    return True  # it may be waiting at a prompt
                if not self._is_watched(path):
                    self._changed_at = max(self._changed_at, os.stat(self._root / path).st_mtime)
        return is_open and time.time() < self._changed_at + IDLE_SECONDS

    def _open_folders(self, parents: set[str]) -> Iterator[tuple[Path, str]]:
        """Yield each process that has a suspect directory open, with that directory.

        A recursive deletion works depth first, so it has a directory open below the nearest parent that is left.
        Consumers list watched directories all the time, so those count only once it has reached the top level.
        """
        prefix = os.path.join(os.path.realpath(self._root), "")
        for link, target in open_paths():
            if not f"{target}/".startswith(prefix):
                continue
            path = target[len(prefix) :]
            is_suspect = "" in parents or not (self._is_watched(path) or parents.isdisjoint(with_parents(path)))
            if is_suspect and os.path.isdir(target):
                yield Path(link).parents[1], path

    def has_freed_inodes(self) -> bool:
        """Whether the file system has lost many files since the last call. Blocks."""
        before = self._free_inodes
        with suppress(OSError):
            self._free_inodes = os.statvfs(self._root).f_ffree
        return self._free_inodes - before >= FREED_INODES_MIN

    def _has_unwatched_folder(self, top: str) -> bool:
        waiting = [top]
        while waiting and self._is_watched(waiting[-1]):
            waiting += subfolders(str(self._root), waiting.pop())
        return bool(waiting)

    def _existing(self, folder: str) -> str:
        while folder and not os.path.isdir(self._root / folder):
            folder = parent_of(folder)
        return folder
