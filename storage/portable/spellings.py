"""Finds the paths that a disk would take for one file, as a Mac's does with `Model.pt` and `model.pt`.

A mirror's endpoint includes this module, so it runs on Python 3.8 and imports nothing of spore.
"""

from __future__ import annotations

import os
import tempfile
import unicodedata
from contextlib import suppress

PROBE = ".spore-mirror"  # mirrors and uploads skip names with this suffix
SAME_NAME = "this disk cannot tell its path from another one that differs only in case; use a case-sensitive volume"


def folded(path: str) -> str:
    """Return a path without the differences that APFS ignores: case and Unicode normalization."""
    return unicodedata.normalize("NFD", path).casefold()


class Spellings:
    """Gives each name to the first path that uses it. A temporary file in `scratch` probes the disk."""

    def __init__(self, scratch: str, prefix: str = ".spore-part-") -> None:
        self._first: dict[str, str] = {}
        self.ignores_case = False
        with suppress(OSError), tempfile.NamedTemporaryFile(dir=scratch, prefix=prefix, suffix=PROBE) as probe:
            self.ignores_case = os.path.exists(probe.name[:-1] + "R")

    def collides(self, path: str) -> bool:
        """Record a path, and return whether it or a parent has the name of an earlier, different path."""
        prefix = ""
        for name in path.split("/") if self.ignores_case else ():
            prefix += f"/{name}"
            if self._first.setdefault(folded(prefix), prefix) != prefix:
                return True
        return False

    def is_respelled(self, path: str) -> bool:
        """Return whether a recorded path names the same file in another way."""
        return self._first.get(folded(f"/{path}")) not in (None, f"/{path}")
