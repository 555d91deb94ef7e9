"""Finds the files that the command wrote outside the run's directories, which a new machine would lack.

It samples the files that the command has open anywhere, and searches the likely directories for changed files.
"""

from __future__ import annotations

import os
import stat
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from node.base.files.exclusions import ENVIRONMENT_MARKS, NODE_MARKS, OWN_FOLDERS
from protocol.names import OWN_FOLDER

ENTRIES_MAX = 200_000  # that the search visits, nearest first; a project may contain a dataset
FILES_MAX = 10_000  # that are remembered
CACHES = ("__pycache__", ".cache", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".triton", ".nv")
REGENERATED = frozenset({".git", "node_modules", *CACHES, *OWN_FOLDERS})
VIRTUAL = (Path("/proc"), Path("/sys"), Path("/dev"))
CLOCK_SECONDS = 0.01  # a file's time comes from a clock that is up to one tick behind


class OutsideWrites:
    """Collects the writes from now on. `command` may name directories that are worth searching."""

    def __init__(self, command: Sequence[str] = ()) -> None:
        self._command = command
        self._since = time.time() - CLOCK_SECONDS
        self._inherited = set(_open_for_writing(os.getpid()))  # such as a file that receives the output
        self._opened: set[Path] = set()

    def sample(self, pids: Iterable[int]) -> None:
        """Remember the files that these processes have open for writing now, wherever they are."""
        for pid in pids:
            if len(self._opened) < FILES_MAX:
                self._opened.update(_open_for_writing(pid))

    def files(self, without: Sequence[Path], seconds: float | None = None) -> dict[str, int]:
        """Return the size of each changed file by its path, the largest first. Files below `without` are left out.

        After `seconds`, it returns those that it has found so far, even if a mount hangs.
        """
        sizes: dict[str, int] = {}
        search = threading.Thread(target=self._measure, args=((*without, *VIRTUAL), sizes), daemon=True)
        search.start()
        search.join(seconds)
        return dict(sorted(sizes.copy().items(), key=lambda item: (-item[1], item[0]))[:FILES_MAX])

    def _measure(self, skipped: Sequence[Path], sizes: dict[str, int]) -> None:
        with suppress(OSError):  # the command may have deleted the working directory
            for path in chain(self._opened, self._search(skipped)):
                with suppress(OSError):
                    is_new = self._has_changed(status := path.lstat()) and path not in self._inherited
                    if is_new and not _is_skipped(path, skipped):
                        sizes[str(path)] = status.st_size

    def _has_changed(self, status: os.stat_result) -> bool:
        """Whether this is a regular file that was modified since the start. A future time does not count."""
        return stat.S_ISREG(status.st_mode) and self._since <= status.st_mtime <= time.time()

    def _search(self, skipped: Sequence[Path]) -> Iterator[Path]:
        """Yield the paths in the command's arguments, and the changed files below those and the current directory.

        The search is bounded, and begins with the nearest directories. It finds files that were open too briefly for a
        sample.
        """
        named = [Path(os.path.realpath(word.rpartition("=")[2])) for word in self._command[1:]]
        yield from named
        queue = deque(dict.fromkeys([Path(os.path.realpath(".")), *named]))
        seen = set(queue)
        left = ENTRIES_MAX
        while queue and left > 0:
            folder = queue.popleft()
            with suppress(OSError):
                if _is_skipped(folder, skipped) or _is_installation(folder):
                    continue
                for entry in os.scandir(folder):
                    left -= 1
                    if entry.is_dir(follow_symlinks=False) and Path(entry.path) not in seen:
                        queue.append(Path(entry.path))
                    elif self._has_changed(entry.stat(follow_symlinks=False)):
                        yield Path(entry.path)
                    if left <= 0:
                        break


def _is_skipped(path: Path, skipped: Sequence[Path]) -> bool:
    """Whether a path needs no warning: it is in a cache that a new machine regenerates, or below a `skipped` path."""
    return not REGENERATED.isdisjoint(path.parts) or any(map(path.is_relative_to, skipped))


def _is_installation(folder: Path) -> bool:
    """Whether a directory is a virtual environment, or a node's data directory or root."""
    is_node = all((folder / mark).exists() for mark in NODE_MARKS) or (folder / OWN_FOLDER / "store").exists()
    return is_node or any((folder / mark).exists() for mark in ENVIRONMENT_MARKS)


def _open_for_writing(pid: int) -> Iterator[Path]:
    """Yield a process's writable files. The mode of each link shows how it was opened; see proc_pid_fd(5).

    These show where the command writes outside the run's directories, even in places that the search does not visit.
    """
    with suppress(OSError):
        for entry in list(os.scandir(f"/proc/{pid}/fd")):
            with suppress(OSError):
                target = os.readlink(entry.path)
                if target.startswith("/") and entry.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                    yield Path(target)
