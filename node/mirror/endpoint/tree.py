"""The result of scanning a source: the stat of every path to send, and the paths that are skipped."""

from __future__ import annotations

import os
import stat
from typing import Callable, Iterable, NamedTuple

from node.mirror.endpoint.access import is_ours
from node.mirror.endpoint.channel import EndpointError, reason
from node.mirror.endpoint.folder import ABSENT, Folder, descend, joined
from node.mirror.endpoint.sqlite_files import SIDECARS

FILE, FOLDER, LINK = "f", "d", "l"
ENTRIES_MAX = 1_000_000  # a receiver needs 1.5 KiB per entry
RECENT_BYTES_MAX = 64 << 20  # enough for a working tree; a sender that lags further reads the files itself
_NODE_FOLDER = ("identity", "distributed_hosts.yaml")  # a directory that contains both is a node's data directory

Skips = Callable[[str, os.stat_result], bool]  # may raise OSError to skip the path with that reason


class Entry(NamedTuple):
    """The stat of one source path. It is unchanged if size, mtime and a non-empty `mark` (ctime, inode) match."""

    kind: str
    mode: int
    size: int
    mtime_ns: int
    mark: str  # for a symlink, its target


def file_entry(status: os.stat_result) -> Entry:
    mark = f"{status.st_ctime_ns:x}.{status.st_ino:x}"
    return Entry(FILE, status.st_mode & 0o777, status.st_size, status.st_mtime_ns, mark)


class RecentChanges:
    """Caches small files that one sender has just read, with their digests, for the other senders."""

    def __init__(self) -> None:
        self._files: dict[Entry, tuple[str, bytes]] = {}
        self._bytes = 0

    def keep(self, entry: Entry, digest: str, content: bytes) -> None:
        self._bytes += len(content) + 400  # plus Python's overhead per entry
        if self._bytes > RECENT_BYTES_MAX:
            self._files, self._bytes = {}, 0
        if entry.mark:
            self._files[entry] = digest, content

    def find(self, folder: Folder, path: str, entry: Entry) -> tuple[str, bytes] | None:
        found = self._files.get(entry)
        status = folder.status(path) if found else None
        return found if status and file_entry(status) == entry else None


class Tree:
    """The scan result of a source directory or file. One thread scans; others may read the found and skipped paths."""

    def __init__(self, path: str, skips: Skips = lambda path, status: False, names: Iterable[str] = ()) -> None:
        self.path = path
        self.root, self.only = os.path.split(path) if os.path.isfile(path) else (path, "")
        self._chosen = {self.only} if self.only else set(names)  # top-level names to include; empty includes all
        self.entries: dict[str, Entry] = {}
        self.left: dict[str, str] = {}  # paths that cannot be sent, with the reason
        self.ignored: set[str] = set()  # an ignored directory counts once
        self.disks: dict[str, int] = {}  # inodes of the source root and of the mount points under it
        self.entering: Callable[[str], None] = lambda folder: None  # called before a directory is listed
        self.recent: RecentChanges | None = None  # set if there are several senders
        self._skips = skips
        self._names: dict[str, set[str]] = {}  # by directory

    def open(self) -> Folder:
        try:
            return Folder(descend(None, self.root), self.only)
        except OSError as error:
            raise EndpointError(f"{self.root} cannot be read: {reason(error)}") from None

    def scan(self, paths: Iterable[str] = ("",)) -> set[str]:
        """Scan these paths recursively. Return those that were changed, added or deleted. Raises EndpointError."""
        changed: set[str] = set()
        self.recent = self.recent and RecentChanges()
        with self.open() as folder:
            seen = set()
            waiting = sorted(paths, reverse=True)
            while waiting:
                path = waiting.pop()
                if path in seen or (path and path.rpartition("/")[0] not in self._names):
                    continue
                seen.add(path)
                try:
                    self.left.pop(path, None)
                    if not path or self._note(folder, path, changed):
                        waiting += self._list(folder, path)
                except OSError as error:
                    self._drop(path, changed)
                    if error.errno not in ABSENT:
                        self.left[path] = f"it cannot be read: {reason(error)}"
                if len(self.entries) > ENTRIES_MAX:
                    raise EndpointError(f"{self.path} has more than {ENTRIES_MAX:,} files; exclude some, or split it")
        return changed

    def _list(self, folder: Folder, path: str) -> list[str]:
        self.entering(path)
        own = os.fstat(folder.inner(path))
        if not path or own.st_dev != os.stat("..", dir_fd=folder.inner(path)).st_dev:
            self.disks[path] = own.st_ino
        else:
            self.disks.pop(path, None)
        names = set(self._chosen if self._chosen and not path else os.listdir(folder.inner(path)))
        if names.issuperset(_NODE_FOLDER):
            raise OSError("it is a node's data directory, which contains its key")
        names |= self._names.setdefault(path, set())
        return [joined(path, name) for name in sorted(names, reverse=True)]

    def _note(self, folder: Folder, path: str, changed: set[str]) -> bool:
        """Update the entry of a path. Return whether it is a directory to descend into."""
        above, _, name = path.rpartition("/")
        self._names[above].add(name)
        status = None if is_ours(name) else folder.status(path)
        entry = self._entry(folder, path, status, changed) if status else None
        if entry is None or (entry.kind != FOLDER and path in self._names):
            self._drop(path, changed)
        if status is None:
            self._names[above].discard(name)
        elif entry is None:
            self.ignored.add(path)
        elif entry != self.entries.get(path):
            self.ignored.discard(path)
            self.entries[path] = entry
            changed.add(path)
        return entry is not None and entry.kind == FOLDER

    def _entry(self, folder: Folder, path: str, status: os.stat_result, changed: set[str]) -> Entry | None:
        database = path if self.only else path.rpartition("-")[0] if path.endswith(SIDECARS) else ""
        if database and folder.has_log(database):  # the database's stat does not reflect writes to its log
            changed.add(database)
            if self.only:
                return file_entry(status)._replace(mark="")
            if database in self.entries:
                self.entries[database] = self.entries[database]._replace(mark="")
            return None
        if self._skips(path, status):
            return None
        if stat.S_ISREG(status.st_mode):
            return file_entry(status)
        if stat.S_ISDIR(status.st_mode):
            return Entry(FOLDER, status.st_mode & 0o777, 0, 0, f"{status.st_mode & 0o777:o}")
        return Entry(LINK, 0, 0, 0, folder.target(path)) if stat.S_ISLNK(status.st_mode) else None

    def _drop(self, top: str, changed: set[str]) -> None:
        waiting = [top]
        while waiting:
            path = waiting.pop()
            waiting += [joined(path, name) for name in self._names.pop(path, ())]
            self.left.pop(path, None)
            self.ignored.discard(path)
            self.disks.pop(path, None)
            if self.entries.pop(path, None):
                changed.add(path)
