"""Compares a watched directory with its listing, at the cost of one `stat` per file. It reads no content."""

import errno
import os
import stat
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from node.base.files.exclusions import Scope, excluded_below, exclusion, scope_in
from node.base.files.paths import parent_of
from node.base.files.stability import is_database
from node.base.host.accounts import permission_denied
from node.capture.watch.access import Access
from protocol.errors import Code, Reason, code_of
from storage.archive.tree import clamp_time_ns
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS, SQLITE_LOGS, database_of
from storage.snapshots.entries import Entry, path_problem
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import REAL_STAMP_BIT, STAMP_MASK, stamp_of

NO_STAMP = 0  # matches no file: the entry may differ from its file, as the copy of an open file does
OUTDATED = 1  # matches no file either: the entry was a finished version, but the file must be read again
MOUNT_POINT = 1  # the stamp of a directory that is on another device than its parent; others have NO_STAMP
SAFE_PATH_CHARACTERS = 60  # even at four bytes each, such a path is within the limit on one name
SECRETS_MAX = 100  # named to the user; the others are excluded all the same
UNMOUNTED = Reason(
    Code.STORE_UNAVAILABLE, "was a mount point and is now empty; mount it again, or remove the empty directory"
)

Hints = Mapping[str, bool]  # directories to scan, and whether with all their subdirectories


@dataclass(slots=True)
class FolderChanges:
    """How one directory differs from the listing. All paths are relative to the watched directory."""

    entry: Entry | None = None  # the directory itself, if it is new or has changed
    changed: list[str] = field(default_factory=list)  # files and symlinks
    removed: list[str] = field(default_factory=list)
    databases: dict[str, int] = field(default_factory=dict)  # those with a WAL or journal, and a stamp that covers it


@dataclass(slots=True)
class Changes:
    """The result of a scan. In `folders`, a directory comes before its subdirectories."""

    folders: dict[str, FolderChanges] = field(default_factory=dict)
    unreadable: dict[str, Reason] = field(default_factory=dict)  # their entries stay in the listing

    @property
    def changed(self) -> list[str]:
        return changed_in(self.folders)


def changed_in(folders: Mapping[str, FolderChanges]) -> list[str]:
    """Return the changed files and symlinks of some directories."""
    return [path for found in folders.values() for path in found.changed]


class _Visit(NamedTuple):
    folder: str
    is_deep: bool  # all its subdirectories are scanned too, and not only the new ones


class _UnmountedError(OSError):
    """A directory that was a mount point is now an empty directory of its parent's file system."""


class Scanner:
    """Scans one tree. `entering` is called before a directory is listed, and `own` has the agent's directories."""

    def __init__(self, access: Access, listing: Listing, own: Collection[str], entering: Callable[[str], None]) -> None:
        self._access = access
        self._listing = listing
        self._agent_folders = own
        self._entering = entering
        self._scopes: dict[str, Scope] = {}  # the ignore rules in effect in each directory at its last scan
        self._applied: dict[str, Scope] = {}  # the ignore rules that a directory's listed files are known to pass
        self._unreadable: dict[str, Reason] = {}  # directories whose last visit failed, so their rules are unknown
        self.secrets: set[str] = set()  # excluded paths that the user is warned about

    def scan(self, hints: Hints) -> Changes:
        """Scan the hinted directories, and all new directories in them. Each is scanned once, parents first.

        The hints come from events and pending paths, so that an update need not scan the whole tree.
        """
        if hints.get(""):
            self._begin_full_scan()
        return self._scan_from(self._starts_for(hints))

    def _scan_from(self, starts: Hints) -> Changes:
        stack = [_Visit(folder, is_deep) for folder, is_deep in sorted(starts.items(), reverse=True)]
        changes = Changes()
        seen = set()
        while stack:
            folder, is_deep = stack.pop()
            if folder not in seen:
                seen.add(folder)
                stack += self._visit(folder, is_deep or starts.get(folder, False), changes)
        return changes

    def scan_tree(self, top: str) -> Changes:
        """Scan a directory whose parent has been scanned, with all its subdirectories.

        A checkpoint is stored as a whole, so its reader needs all its changes and not only those that events have
        reported.
        """
        return self._scan_from({top: True})

    def excluded_in(self, top: str) -> set[str]:
        """Return the excluded paths below a directory whose parent has been scanned, relative to that directory."""
        inherited = self._scopes.get(parent_of(top), ()) if top else ()
        paths = excluded_below(self._access.root, top, inherited)
        return {path.removeprefix(f"{top}/") for path in paths}

    def has_rules(self) -> bool:
        """Whether an ignore file has a rule, or may have one, in any directory that has been scanned."""
        return bool(self._unreadable) or any(patterns for scope in self._scopes.values() for _, patterns in scope)

    def _begin_full_scan(self) -> None:
        """Forget the secrets, which the scan finds again, and the ignore rules of directories that were removed."""
        self.secrets = set()
        self._unreadable = {}
        self._scopes = {folder: scope for folder, scope in self._scopes.items() if folder in self._listing.folders}
        self._applied = {folder: scope for folder, scope in self._applied.items() if folder in self._scopes}

    def _starts_for(self, hints: Hints) -> dict[str, bool]:
        """Replace each hinted directory that is not known yet with its nearest ancestor that is listed and scanned.

        Only the scan of its parent can tell whether a new directory is excluded, and which ignore rules it inherits.
        """
        starts: dict[str, bool] = {}
        for hinted, is_deep in hints.items():
            folder = hinted
            while folder and not (folder in self._listing.folders and folder in self._scopes):
                folder = parent_of(folder)
            starts[folder] = starts.get(folder, False) or (is_deep and folder == hinted)
        return starts

    def _visit(self, folder: str, is_deep: bool, changes: Changes) -> list[_Visit]:
        """Add one directory's differences to `changes`, and return the directories to visit next.

        New ignore rules make the visit deep, because they also apply to the subdirectories. A directory that cannot
        be read is reported and keeps its entries. So do its subdirectories, because its ignore file may have new rules.
        """
        self._unreadable.pop(folder, None)
        above = folder
        while above and self._unreadable:
            above = parent_of(above)
            if above in self._unreadable:
                changes.unreadable[folder] = self._unreadable[above]
                return []
        self._entering(folder)  # adds the inotify watch before the listing, so that no later change is missed
        try:
            with self._access.folder(folder) as fd:
                inherited = self._scopes.get(parent_of(folder), ()) if folder else ()
                scope = scope_in(inherited, folder, fd)
                is_deep = is_deep or self._scopes.get(folder) != scope
                self._scopes[folder] = scope
                found = FolderChanges(self._changed_folder_entry(folder, fd))
                subfolders = self._compare(folder, fd, found, changes)
        except OSError as error:
            is_gone = error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
            if folder and is_gone:  # its parent's scan removes it
                return [] if is_deep else [_Visit(parent_of(folder), is_deep=False)]
            changes.unreadable[folder] = self._unreadable[folder] = unreadable(error)
            return []
        if not found.removed:  # otherwise a newly excluded file may still be listed at the next scan
            self._applied[folder] = scope
        if found.entry or found.changed or found.removed:
            changes.folders[folder] = found
        subfolders.sort(reverse=True)
        return [_Visit(path, is_deep=True) for path in subfolders if is_deep or path not in self._listing.folders]

    def _changed_folder_entry(self, folder: str, fd: int) -> Entry | None:
        """Return a directory's own entry if it differs from the listed one. The watched directory has no entry.

        Raises _UnmountedError for a former mount point that is now empty, so that its files do not count as deleted.
        """
        if not folder:
            return None
        status = os.fstat(fd)
        old = self._listing.get(folder)
        is_mount_point = status.st_dev != os.stat("..", dir_fd=fd).st_dev
        was_mount_point = old is not None and old.type == "d" and old.stamp == MOUNT_POINT  # a file's is OUTDATED
        if was_mount_point and not is_mount_point and self._listing.folders[folder] and not os.listdir(fd):
            raise _UnmountedError
        stamp = MOUNT_POINT if is_mount_point else NO_STAMP
        entry = Entry(folder, stamp, "d", stat.S_IMODE(status.st_mode), clamp_time_ns(status.st_mtime_ns))
        return None if entry == old else entry

    def _compare(self, folder: str, fd: int, found: FolderChanges, changes: Changes) -> list[str]:
        """Fill `found` with a directory's changed and removed names, and return its subdirectories.

        A listed file that is now excluded counts as removed. An unchanged file under unchanged ignore rules costs only
        its `stat`, because this loop runs for every file of every full scan.
        """
        rows = self._listing.folders.get(folder, {})
        has_same_rules = self._applied.get(folder) == self._scopes[folder]
        names = os.listdir(fd)
        databases = _database_stamps(fd, names)
        found.databases = {joined(folder, name): stamp for name, stamp in databases.items()}
        present = set()
        subfolders = []
        for name in names:
            try:
                status = os.lstat(name, dir_fd=fd)
            except FileNotFoundError:
                continue
            row = rows.get(name)  # it starts with the stamp, so it need not be decoded
            is_same = row is not None and row.startswith(b"%d," % (databases.get(name) or stamp_of(status)))
            if is_same and has_same_rules:
                present.add(name)
                continue
            path = joined(folder, name)
            is_folder = stat.S_ISDIR(status.st_mode)
            is_storable = is_folder or stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            is_sidecar = database_of(name) in databases  # it is read with its database, and is not listed itself
            if is_sidecar or not is_storable:  # sockets, FIFOs and devices have no content
                continue
            if self._is_excluded(folder, fd, path, is_folder):
                continue
            if len(path) > SAFE_PATH_CHARACTERS and (problem := path_problem(path)):
                changes.unreadable[path] = Reason(Code.UNSUPPORTED_FILE, f"its path {problem}; rename it")
                continue
            present.add(name)
            if is_folder:
                subfolders.append(path)
            elif not is_same:
                found.changed.append(path)
        found.removed = [joined(folder, name) for name in rows if name not in present]
        return subfolders

    def _is_excluded(self, folder: str, fd: int, path: str, is_folder: bool) -> bool:
        """Whether a path in `folder` is ignored, may be a secret, or is the agent's own. Secrets are remembered."""
        why = exclusion(self._scopes[folder], path, is_folder, fd)
        if why == "secret" and len(self.secrets) < SECRETS_MAX:
            self.secrets.add(path)
        return bool(why) or (is_folder and path in self._agent_folders)


def unreadable(error: OSError) -> Reason:
    """Return the reason that the user sees for a path that could not be read."""
    if isinstance(error, _UnmountedError):
        return UNMOUNTED
    if error.strerror == os.strerror(errno.EACCES):  # spore's own refusals state their cause
        return permission_denied()
    is_about_rules = error.errno in (errno.EFBIG, errno.EILSEQ)  # the refusal of an ignore file has its own advice
    advice = "" if is_about_rules else "; fix that, or add it to .sporeignore"
    return Reason(code_of(error), f"cannot be read ({error.strerror}){advice}")


def _database_stamps(folder_fd: int, names: list[str]) -> dict[str, int]:
    """Return a stamp for each SQLite database that has sidecar files among `names`.

    The stamp covers the WAL and the journal, because a commit need not change the database file itself. An empty file
    counts as a database whose first transaction is still open.
    """
    stamps = {}
    for name in {database_of(name) for name in names if name.endswith(SIDECARS)}:
        try:
            fd = os.open(name, FILE_FLAGS, dir_fd=folder_fd)
        except OSError:
            continue
        try:
            status = os.fstat(fd)
            if not stat.S_ISREG(status.st_mode) or (status.st_size and not is_database(fd)):
                continue
        finally:
            os.close(fd)
        log_stamps = [_log_stamp(folder_fd, name + suffix) for suffix in SQLITE_LOGS]
        stamps[name] = hash((stamp_of(status), *log_stamps)) & STAMP_MASK | REAL_STAMP_BIT
    return stamps


def _log_stamp(folder_fd: int, name: str) -> int:
    """Hash the stat of a WAL or journal without its ctime, which changes when root opens the database."""
    try:
        status = os.lstat(name, dir_fd=folder_fd)
    except FileNotFoundError:
        return 0
    return hash((status.st_ino, status.st_size, status.st_mtime_ns))
