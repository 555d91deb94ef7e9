"""Follows whether the run's directories receive any files."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from node.run.checkpoint.inventory import Scan

SLOW_START_NS = 1_800 * 10**9  # for downloads and compilation; after that, empty directories are worth a remark


class Coverage:
    """Follows the scans of one attempt. Hosts other than the first need not save anything."""

    def __init__(self, folders: Sequence[Path], is_first_host: bool, say: Callable[[str], None]) -> None:
        names = " and ".join(map(str, folders))
        self._subject = f"{names} has" if len(folders) == 1 else f"{names} have"
        self._say = say
        self._is_first_host = is_first_host
        self._remark_at_ns = time.time_ns() + SLOW_START_NS if is_first_host else None
        self._has_files = False  # in the last scan
        self.has_had_files = False  # at any time in this attempt

    @property
    def gap(self) -> str:
        """Why another machine would have nothing to continue from, or ""."""
        if self._has_files or not self._is_first_host:
            return ""
        if self.has_had_files:
            return f"{self._subject} no files any more"
        return f"{self._subject} no files; check that --dir is where the command saves"

    def check(self, scan: Scan) -> None:
        """Remark once on a long time without files, because a machine that vanishes takes all other saves with it."""
        self._has_files = scan.has_files
        self.has_had_files |= scan.has_files
        if self._remark_at_ns is not None and time.time_ns() > self._remark_at_ns and not self.has_had_files:
            self._remark_at_ns = None
            self._say(f"{self._subject} no files yet; while the command runs, spore stores only what it writes there")
