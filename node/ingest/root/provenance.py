"""Decides whether a file is live (written while the agent watched) or pre-existing, so that old files never win.

A file is live if an event reported it, or if an earlier complete scan of the same directory and file system did not see
it. Other files are remembered as pre-existing until they are ingested or change, so that a second scan does not promote
them. Those that cannot be ingested now are marked as blocked, and nothing waits for them.
"""

import os
from dataclasses import dataclass

from node.base.files.paths import with_parents
from node.base.files.stability import FileIdentity

OLD_FILES_MAX = 100_000  # about 40 MB on a node without a manifest; beyond this, no scanned file counts as live
UNREAD_FOLDERS_MAX = 10_000  # beyond this, the scan does not count as complete


@dataclass(frozen=True, slots=True)
class Baseline:
    """The scope of the last complete scan: the root's inode, the mounted devices and the unreadable directories."""

    root: tuple[int, int]
    devices: frozenset[int]
    unread: frozenset[str]

    def covered(self, path: str, device: int) -> bool:
        """Return whether the scan would have seen this file: its device was mounted and its directories readable."""
        if device not in self.devices:
            return False
        return not self.unread or self.unread.isdisjoint(with_parents(path)[:-1])


class Provenance:
    """Tracks the pre-existing files of one watcher across its scans."""

    def __init__(self, began_ns: int) -> None:
        self._began_ns = began_ns  # files written later are live
        self._baseline: Baseline | None = None
        self.old: dict[str, FileIdentity] = {}  # the pre-existing files that are not ingested yet
        self._blocked: set[str] = set()  # the pre-existing files that cannot be ingested now
        self._forgets = False  # the last scan exceeded `OLD_FILES_MAX`
        self._forgot = False  # the current scan has exceeded it
        self._root = (0, 0)
        self._devices: set[int] = set()
        self.unread: set[str] = set()  # directories that the current or last scan could not list

    def begin_scan(self, root: os.stat_result) -> None:
        """Start a scan. A root with another inode (unmounted or replaced) counts as never scanned."""
        self._root = (root.st_dev, root.st_ino)
        if self._baseline is not None and self._baseline.root != self._root:
            self._baseline = None
        self._devices, self.unread, self._forgot = {root.st_dev}, set(), False

    def scanned(self, path: str, status: os.stat_result, *, remember: bool) -> bool:
        """Return whether a scanned file was written while the agent watched. If not, `remember` records it as older."""
        self._devices.add(status.st_dev)
        baseline, identity = self._baseline, FileIdentity.of(status)
        covered = baseline is not None and not self._forgets and baseline.covered(path, status.st_dev)
        if covered and self.old.get(path) != identity:
            return True
        if not remember:
            return False
        if path in self.old or len(self.old) < OLD_FILES_MAX:
            self.old[path] = identity
        else:
            self._forgets = self._forgot = True
        return False

    def is_old(self, path: str, status: os.stat_result) -> bool:
        """Return whether a file is unchanged since a scan recorded it as pre-existing."""
        return self.old.get(path) == FileIdentity.of(status) and status.st_mtime_ns < self._began_ns

    @property
    def remembers_all(self) -> bool:
        """Whether every pre-existing file is tracked, which is False once there are more than `OLD_FILES_MAX`."""
        return not self._forgets

    def undecided(self) -> list[str]:
        """Return the pre-existing files that still await ingestion, except those known to be stuck."""
        return [path for path in self.old if path not in self._blocked]

    def blocked(self, path: str) -> None:
        """Mark a pre-existing file as impossible to ingest now (unreadable, open, special), so nothing waits for it."""
        if path in self.old:
            self._blocked.add(path)

    def known(self, path: str) -> None:
        """Forget a file that was ingested or deleted."""
        self.old.pop(path, None)
        self._blocked.discard(path)

    def end_scan(self) -> None:
        """Finish a scan. If it was complete, later scans treat the files that it did not see as newly written."""
        self._forgets = self._forgot
        complete = "" not in self.unread and len(self.unread) <= UNREAD_FOLDERS_MAX
        if complete:
            self._baseline = Baseline(self._root, frozenset(self._devices), frozenset(self.unread))
