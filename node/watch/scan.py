"""Compares a watched directory with its listing, at the cost of one `stat` per file. It reads no content."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from node.ingest.stability import is_database
from node.watch.access import FILE_FLAGS, Access
from node.watch.exclusions import Scope, exclusion, scope_in
from protocol.errors import Code, Reason, code_of
from storage.portable.sqlite_files import SIDECARS, SQLITE_LOGS
from storage.snapshots.entries import Entry, path_problem
from storage.snapshots.listing import Listing, joined

STAMP_MASK = (1 << 53) - 1  # every JSON parser keeps such an integer exact
MOUNT_POINT = 1  # the stamp of a directory that is on another device than its parent
SECRETS_MAX = 100  # named to the user; the others are excluded all the same
UNMOUNTED = Reason(
    Code.STORE_UNAVAILABLE, "was a mount point and is now empty; mount it again, or remove the empty directory"
)

Hints = Mapping[str, bool]  # directories to scan, and whether with all their subdirectories


def stamp_of(status: os.stat_result) -> int:
    """Hash the stat fields that change with a file's content or mode. The device number changes across reboots.

    The ctime reveals a write that restored the mtime.
    """
    return hash((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)) & STAMP_MASK | 2


@dataclass(slots=True)
class FolderChanges:
    """How one directory differs from the listing. All but `entry` are names in that directory."""

    entry: Entry | None = None  # the directory itself, if it is new or has changed
    changed: list[str] = field(default_factory=list)  # files and symlinks
    removed: list[str] = field(default_factory=list)
    databases: dict[str, int] = field(default_factory=dict)  # those with a WAL or journal, and a stamp that covers it


@dataclass(slots=True)
class Changes:
    """The result of a scan. In `folders`, a directory comes before its subdirectories."""

    folders: dict[str, FolderChanges] = field(default_factory=dict)
    unreadable: dict[str, Reason] = field(default_factory=dict)  # their entries stay in the listing


class Scanner:
    """Scans one tree. `entering` is called before a directory is listed, and `own` has the agent's directories."""

    def __init__(self, access: Access, listing: Listing, own: Collection[str], entering: Callable[[str], None]) -> None:
        self._access, self._listing, self._own, self._entering = access, listing, own, entering
        self._scopes: dict[str, Scope] = {}  # each directory's scope at its last scan
        self._applied: dict[str, Scope] = {}  # the scope that a directory's listed files are known to pass
        self.secrets: set[str] = set()

    def scan(self, hints: Hints) -> Changes:
        """Scan the hinted directories, and all new directories in them."""
        changes, wanted = Changes(), dict[str, bool]()
        if hints.get(""):
            self.secrets = set()
            self._scopes = {folder: scope for folder, scope in self._scopes.items() if folder in self._listing.folders}
            self._applied = {folder: scope for folder, scope in self._applied.items() if folder in self._scopes}
        for hinted, deep in hints.items():
            folder = hinted
            while folder and not (folder in self._listing.folders and folder in self._scopes):
                folder = folder.rpartition("/")[0]
            wanted[folder] = wanted.get(folder, False) or (deep and folder == hinted)
        stack, seen = sorted(wanted.items(), reverse=True), set()
        while stack:
            folder, deep = stack.pop()
            if folder not in seen:
                seen.add(folder)
                stack += self._visit(folder, deep or wanted.get(folder, False), changes)
        return changes

    def scan_tree(self, top: str) -> Changes:
        """Scan a directory whose parent has been scanned, with all its subdirectories."""
        changes, stack = Changes(), [(top, True)]
        while stack:
            stack += self._visit(*stack.pop(), changes)
        return changes

    def _visit(self, folder: str, deep: bool, changes: Changes) -> list[tuple[str, bool]]:
        """Compare one directory, and return the subdirectories to visit."""
        self._entering(folder)
        try:
            with self._access.folder(folder) as fd:
                scope = scope_in(self._scopes.get(folder.rpartition("/")[0], ()) if folder else (), folder, fd)
                deep = deep or self._scopes.get(folder) != scope
                self._scopes[folder] = scope
                found = FolderChanges(self._own_entry(folder, fd))
                below = self._compare(folder, fd, found, changes)
        except OSError as error:
            if folder and error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                return [(folder.rpartition("/")[0], False)] * (not deep)  # its parent's scan removes it
            changes.unreadable[folder] = unreadable(error)
            return []
        if not found.removed:
            self._applied[folder] = scope
        if found.entry or found.changed or found.removed:
            changes.folders[folder] = found
        return [(path, True) for path in sorted(below, reverse=True) if deep or path not in self._listing.folders]

    def _own_entry(self, folder: str, fd: int) -> Entry | None:
        if not folder:
            return None
        status, old = os.fstat(fd), self._listing.get(folder)
        stamp = MOUNT_POINT * (status.st_dev != os.stat("..", dir_fd=fd).st_dev)
        if (
            old is not None
            and old.stamp == MOUNT_POINT != stamp
            and self._listing.folders[folder]
            and not os.listdir(fd)
        ):
            raise _UnmountedError
        entry = Entry(folder, stamp, "d", stat.S_IMODE(status.st_mode), status.st_mtime_ns)
        return None if entry == old else entry

    def _compare(self, folder: str, fd: int, found: FolderChanges, changes: Changes) -> list[str]:
        rows, scope = self._listing.folders.get(folder, {}), self._scopes[folder]
        passed = self._applied.get(folder) == scope
        names = os.listdir(fd)
        sidecars = _find_databases(fd, names, found.databases)
        present, below = set(), []
        for name in names:
            try:
                status = os.lstat(name, dir_fd=fd)
            except FileNotFoundError:
                continue
            row = rows.get(name)
            is_same = row is not None and row.startswith(b"%d," % (found.databases.get(name) or stamp_of(status)))
            if is_same and passed:
                present.add(name)
                continue
            path, is_folder = joined(folder, name), stat.S_ISDIR(status.st_mode)
            if name in sidecars or not (is_folder or stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
                continue  # sockets, FIFOs and devices have no content
            if why := exclusion(scope, path, is_folder, fd) or (is_folder and path in self._own):
                if why == "secret" and len(self.secrets) < SECRETS_MAX:
                    self.secrets.add(path)
            elif len(path) > 60 and (problem := path_problem(path)):
                changes.unreadable[path] = Reason(Code.UNSUPPORTED_FILE, f"its path {problem}; rename it")
            else:
                present.add(name)
                if is_folder:
                    below.append(path)
                elif not is_same:
                    found.changed.append(name)
        found.removed = [name for name in rows if name not in present]
        return below


class _UnmountedError(OSError):
    """A directory that was a mount point is now an empty directory of its parent's file system."""


def unreadable(error: OSError) -> Reason:
    if isinstance(error, _UnmountedError):
        return UNMOUNTED
    return Reason(code_of(error), f"cannot be read ({error.strerror}); fix that, or add it to .sporeignore")


def _find_databases(fd: int, names: list[str], stamps: dict[str, int]) -> set[str]:
    """Fill `stamps` for the SQLite databases that have sidecar files, and return the names of those files."""
    sidecars: set[str] = set()
    for base in {name.rpartition("-")[0] for name in names if name.endswith(SIDECARS)}:
        try:
            database = os.open(base, FILE_FLAGS, dir_fd=fd)
        except OSError:
            continue
        try:
            status = os.fstat(database)
            if not stat.S_ISREG(status.st_mode) or (status.st_size and not is_database(database)):
                continue
        finally:
            os.close(database)
        logs = [_log_stamp(fd, base + suffix) for suffix in SQLITE_LOGS]
        stamps[base] = hash((stamp_of(status), *logs)) & STAMP_MASK | 2
        sidecars.update(base + suffix for suffix in SIDECARS)
    return sidecars


def _log_stamp(fd: int, name: str) -> int:
    """Hash a log's stat without its ctime, which changes when root opens the database."""
    try:
        status = os.lstat(name, dir_fd=fd)
    except FileNotFoundError:
        return 0
    return hash((status.st_ino, status.st_size, status.st_mtime_ns))
