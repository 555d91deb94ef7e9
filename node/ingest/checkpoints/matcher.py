"""Which folders are one artifact each: those that the hosts file names, those that a known writer of checkpoints makes,
and those that we keep or have published as one already.

What lies in such a folder is nobody's candidate by itself. The names of a folder are enough to tell the first and the
last; the second show by their own name or by what lies in them, as soon as the first file does.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from node.ingest.checkpoints.frameworks import is_temp_file, will_be_renamed, writer_of
from node.ingest.patterns import NO_GLOBS, KindPatterns, reserved
from storage.archive.tree import read_tree

NAMES_MAX = 1_000  # looked at in a folder: its writer's own files are among the first thousand, or it is no checkpoint


class Units:
    """Of one root. `at` reads folders and is called from the watcher's threads; `around` reads nothing."""

    def __init__(
        self,
        root: str,
        stated: Mapping[str, Sequence[str]] = NO_GLOBS,
        usual: Mapping[str, Sequence[str]] = NO_GLOBS,
        mark_of: Callable[[str], int | None] = lambda path: None,
    ) -> None:
        """`mark_of` tells the mark of a folder that is kept as one artifact."""
        self._root = root
        self._stated, self._usual = KindPatterns(stated), KindPatterns(NO_GLOBS, usual)
        self._mark_of = mark_of
        self.together = False  # whether the fleet can hold folders: until then each file goes by itself
        self.found: dict[str, str] = {}  # folder → kind, as far as it was looked at

    def may_hold(self, folder: str) -> bool:
        """Whether such a folder could lie below this one, or be it."""
        return any(known.may_hold(folder) or known.kind_of(folder) for known in (self._stated, self._usual))

    def around(self, path: str) -> str | None:
        """The folder that a path lies in, or is, if that was found to be one artifact."""
        if not self.found:
            return None
        parts = path.split("/")
        above = ("/".join(parts[:count]) for count in range(1, len(parts) + 1))
        return next((folder for folder in above if folder in self.found), None)

    def at(self, folder: str) -> bool:
        """Whether a folder is one artifact; remembered if it is."""
        if folder in self.found:
            return True
        kind = None if reserved(folder) else self._kind_at(folder)
        if kind is None:
            return False
        self.found[folder] = kind
        return True

    def find(self, path: str) -> str | None:
        """The folder that a file lies in, if it is one artifact: the highest one."""
        parts = path.split("/")
        above = ("/".join(parts[:count]) for count in range(1, len(parts)))
        return next((folder for folder in above if self.at(folder)), None)

    def is_stated(self, folder: str) -> bool:
        """Whether the hosts file names it, whatever lies in it."""
        return self._stated.kind_of(folder) is not None

    def is_kept(self, folder: str) -> bool:
        """Whether it is an artifact just as it lies there now. Raises OSError."""
        mark = self._mark_of(f"{folder}/")
        return mark is not None and read_tree(os.path.join(self._root, folder)).mark == mark

    def forget(self, folder: str) -> None:
        """It is gone, or goes file by file after all."""
        self.found.pop(folder, None)

    def _kind_at(self, folder: str) -> str | None:
        stated = self._stated.kind_of(folder)
        usual = stated or self._usual.kind_of(folder)
        name = folder.rpartition("/")[2]
        names = self._names(folder) if self.together and usual is not None else None
        if names is not None and is_temp_file(name):
            if will_be_renamed(name, names):
                return usual
        elif names is not None and (stated or writer_of(name, names) is not None):
            return usual
        return (usual or "") if self._mark_of(f"{folder}/") is not None else None

    def _names(self, folder: str) -> list[str] | None:
        try:
            with os.scandir(os.path.join(self._root, folder)) as names:
                return [name.name for name in islice(names, NAMES_MAX)]
        except OSError:
            return None  # a file, or gone, or not ours to read
