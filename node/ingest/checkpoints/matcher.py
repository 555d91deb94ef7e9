"""Decides which directories are ingested as one artifact. The files in them are not ingested separately.

A directory qualifies if the hosts file names it, a known framework writes it, or it is already a directory artifact.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from node.ingest.checkpoints.frameworks import framework_of, is_temp_file, will_be_renamed
from node.ingest.patterns import NO_GLOBS, KindPatterns, reserved
from storage.archive.tree import read_tree

NAMES_MAX = 1_000  # entries read per directory; a framework's own files are among the first thousand


class CheckpointMatcher:
    """Finds the directories to ingest as one artifact. `at` and `find` do I/O and run in threads; `around` does
    none.
    """

    def __init__(
        self,
        root: str,
        stated: Mapping[str, Sequence[str]] = NO_GLOBS,
        usual: Mapping[str, Sequence[str]] = NO_GLOBS,
        mark_of: Callable[[str], int | None] = lambda path: None,
    ) -> None:
        """`mark_of` returns the hash of file stats recorded for a directory artifact, or None for any other path."""
        self._root = root
        self._stated, self._usual = KindPatterns(stated), KindPatterns(NO_GLOBS, usual)
        self._mark_of = mark_of
        self.together = False  # whether all members support directory artifacts; otherwise files go separately
        self.found: dict[str, str] = {}  # the kind of each directory that has matched so far

    def may_hold(self, folder: str) -> bool:
        """Return whether this directory, or one below it, could be a checkpoint according to the configured globs."""
        return any(known.may_hold(folder) or known.kind_of(folder) for known in (self._stated, self._usual))

    def around(self, path: str) -> str | None:
        """Return the known checkpoint directory that contains or equals a path, or None."""
        if not self.found:
            return None
        parts = path.split("/")
        above = ("/".join(parts[:count]) for count in range(1, len(parts) + 1))
        return next((folder for folder in above if folder in self.found), None)

    def at(self, folder: str) -> bool:
        """Return whether a directory is to be ingested as one artifact, and cache a positive result."""
        if folder in self.found:
            return True
        kind = None if reserved(folder) else self._kind_at(folder)
        if kind is None:
            return False
        self.found[folder] = kind
        return True

    def find(self, path: str) -> str | None:
        """Return the outermost directory above a file that is ingested as one artifact, or None."""
        parts = path.split("/")
        above = ("/".join(parts[:count]) for count in range(1, len(parts)))
        return next((folder for folder in above if self.at(folder)), None)

    def is_stated(self, folder: str) -> bool:
        """Return whether the hosts file names this directory explicitly."""
        return self._stated.kind_of(folder) is not None

    def is_kept(self, folder: str) -> bool:
        """Return whether a directory is already an artifact in its current state. Raises OSError."""
        mark = self._mark_of(f"{folder}/")
        return mark is not None and read_tree(os.path.join(self._root, folder)).mark == mark

    def forget(self, folder: str) -> None:
        self.found.pop(folder, None)

    def _kind_at(self, folder: str) -> str | None:
        stated = self._stated.kind_of(folder)
        usual = stated or self._usual.kind_of(folder)
        name = folder.rpartition("/")[2]
        names = self._names(folder) if self.together and usual is not None else None
        if names is not None and is_temp_file(name):
            if will_be_renamed(name, names):
                return usual
        elif names is not None and (stated or framework_of(name, names) is not None):
            return usual
        return (usual or "") if self._mark_of(f"{folder}/") is not None else None

    def _names(self, folder: str) -> list[str] | None:
        try:
            with os.scandir(os.path.join(self._root, folder)) as names:
                return [name.name for name in islice(names, NAMES_MAX)]
        except OSError:
            return None  # not a directory, deleted or unreadable
