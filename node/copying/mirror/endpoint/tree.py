"""The result of scanning a source: the stat of every path to send, and the paths that are skipped."""

from __future__ import annotations

import os
import stat
from typing import Callable, Iterable, NamedTuple

from node.copying.mirror.endpoint.access import is_ours, is_within
from node.copying.mirror.endpoint.channel import EndpointError, reason
from node.copying.mirror.endpoint.disk import PIECE_BYTES
from node.copying.mirror.endpoint.folder import ABSENT, Folder, LinkedFolder, ancestors, descend, joined, open_folder
from node.copying.mirror.endpoint.spellings import folded
from node.copying.mirror.endpoint.sqlite_files import database_of

FILE, FOLDER, LINK = "f", "d", "l"
ENTRIES_MAX = 1_000_000  # a receiver needs 1.5 KiB per entry
RECENT_BYTES_MAX = 64 << 20  # enough for a working tree; a sender that lags further reads the files itself
_NODE_FOLDER = ("identity", "distributed_hosts.yaml")  # a directory that contains both is a node's data directory
LINK_LEAVES = "it is a symlink whose target is not copied; pass --follow-links to copy the target"
LINK_TO_IGNORED = "it is a symlink whose target is ignored, and is not copied"

Skips = Callable[[str, os.stat_result], bool]  # may raise OSError to skip the path with that reason


class Entry(NamedTuple):
    """The stat of one source path. It is unchanged if size, mtime and a non-empty `mark` (ctime, inode) match."""

    kind: str
    mode: int
    size: int
    mtime_ns: int
    mark: str  # for a symlink, its target


def file_entry(status: os.stat_result, is_marked: bool = True) -> Entry:
    """`is_marked` is false for a file whose content may change without a change of its stat."""
    mark = f"{status.st_ctime_ns:x}.{status.st_ino:x}" if is_marked else ""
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
        self.sparse: dict[str, int] = {}  # the allocated bytes of files with holes
        # If set, symlinks that leave the tree are followed. It gets each real target, and may raise OSError to skip it.
        self.following: Callable[[str], None] | None = None
        self.warning_of: Callable[[str, os.stat_result], str] = lambda path, status: ""  # for an ignored path
        self._warnings: dict[str, str] = {}
        self._inner_links: dict[str, str] = {}  # symlinks that stay in the tree, with the path of the target
        self._followed: dict[str, str] = {}  # with the real path of the target
        self._skips = skips
        self._names: dict[str, set[str]] = {}  # by directory

    def open(self) -> Folder:
        try:
            if self.following and not self.only:
                return LinkedFolder(descend(None, self.root), self.real, self._is_skipped)
            return open_folder(None, self.root, only=self.only)
        except OSError as error:
            raise EndpointError(f"{self.root} cannot be read: {reason(error)}") from None

    def _is_skipped(self, path: str) -> bool:
        return path in self.left or path in self.ignored

    def would_skip(self, path: str, mode: int) -> bool:
        """Return whether a mirror's rules ignore a path that only the destination has. They read only its type."""
        return self._skips(path, os.stat_result((mode,) + (0,) * 9))

    def respelled(self, paths: list[str]) -> list[str]:
        """Return the paths that the tree has only in another case. A case-insensitive disk still finds those."""
        unknown = [path for path in paths if not (path in self.entries or any(map(self._is_skipped, ancestors(path))))]
        known = set(map(folded, self.entries.copy() if unknown else ()))
        return [path for path in unknown if folded(path) in known]

    def real(self, path: str) -> str:
        """Return the absolute path, with the followed symlinks resolved."""
        for each in ancestors(path) if self._followed else ():
            if target := self._followed.get(each):
                return target + path[len(each) :]
        return os.path.join(self.root, path) if path else self.root

    def selects(self, path: str) -> bool:
        """Return whether a path is among those that the user named."""
        return not self._chosen or path.partition("/")[0] in self._chosen

    def warnings(self) -> dict[str, str]:
        """Return the paths that can make an exact copy useless, with the reason."""
        links = self._inner_links.copy() if self.ignored else {}
        dead = [path for path, target in links.items() if not self.ignored.isdisjoint(ancestors(target))]
        return {**self._warnings, **dict.fromkeys(dead, LINK_TO_IGNORED)}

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
                        waiting += self._list(folder, path, changed)
                except OSError as error:
                    self._drop(path, changed)
                    if error.errno not in ABSENT:
                        self.left[path] = f"it cannot be read: {reason(error)}"
                if len(self.entries) > ENTRIES_MAX:
                    raise EndpointError(f"{self.path} has more than {ENTRIES_MAX:,} files; exclude some, or split it")
        return changed

    def _list(self, folder: Folder, path: str, changed: set[str]) -> list[str]:
        self.entering(path)
        fd = folder.inner(path)
        own = os.fstat(fd)
        if not path or path in self._followed or own.st_dev != os.stat("..", dir_fd=fd).st_dev:
            self.disks[path] = own.st_ino
        else:
            self.disks.pop(path, None)
        names = set(self._chosen if self._chosen and not path else os.listdir(fd))
        if names.issuperset(_NODE_FOLDER):
            raise OSError("it is a node's data directory, which contains its key")
        for name in self._names.setdefault(path, set()) - names:  # on a Mac, lstat still finds `a` after `mv a A`
            self._names[path].discard(name)
            self._drop(joined(path, name), changed)
        return [joined(path, name) for name in sorted(names, reverse=True)]

    def _note(self, folder: Folder, path: str, changed: set[str]) -> bool:
        """Update the entry of a path. Return whether it is a directory to descend into."""
        above, _, name = path.rpartition("/")
        self._names[above].add(name)
        if self.following and not is_ours(name):
            self._follow(path, self.following)
        status = None if is_ours(name) else folder.status(path)
        entry = self._entry(folder, path, status, changed) if status else None
        if entry is None or (entry.kind != FOLDER and path in self._names):
            target = self._followed.get(path)
            self._drop(path, changed)
            if entry and target:
                self._followed[path] = target
        self._remark(path, status, entry)
        if status is None:
            self._names[above].discard(name)
        elif entry is None:
            self.ignored.add(path)
        elif entry != self.entries.get(path):
            self.ignored.discard(path)
            self.entries[path] = entry
            changed.add(path)
        return entry is not None and entry.kind == FOLDER

    def _remark(self, path: str, status: os.stat_result | None, entry: Entry | None) -> None:
        """Record whether a path is sparse, is a symlink, or deserves a warning."""
        self._forget_remarks(path)
        if status is None:
            return
        if entry is None:
            if warning := self.warning_of(path, status):
                self._warnings[path] = warning
        elif entry.kind == LINK:
            if (target := self._inner_target(path, self.real(path), entry.mark)) is not None:
                self._inner_links[path] = target
            elif os.path.exists(self.real(path)):
                self._warnings[path] = LINK_LEAVES
        elif entry.size - status.st_blocks * 512 > PIECE_BYTES:
            self.sparse[path] = status.st_blocks * 512

    def _forget_remarks(self, path: str) -> None:
        self._warnings.pop(path, None)
        self._inner_links.pop(path, None)
        self.sparse.pop(path, None)

    def _inner_target(self, path: str, link: str, target: str) -> str | None:
        """Return the path in the tree that a copy of a symlink leads to, or None if the copy leaves the tree."""
        inner = os.path.normpath(os.path.join(os.path.dirname(path), target))
        if os.path.isabs(inner) or is_within(inner, "..") or not (inner == "." or self.selects(inner)):
            return None
        if not self._followed and target == os.path.normpath(target):  # no `..` comes after a symlink
            return inner
        return inner if os.path.realpath(os.path.join(self.root, inner)) == os.path.realpath(link) else None

    def _follow(self, path: str, check: Callable[[str], None]) -> None:
        """Decide whether a path stands for the target of a symlink. Raises OSError if that cannot be copied."""
        above, _, name = path.rpartition("/")
        link = os.path.join(self.real(above), name)
        if not os.path.islink(link) or self._inner_target(path, link, os.readlink(link)) is not None:
            self._followed.pop(path, None)
            return
        if path not in self._followed and self._skips(path, os.lstat(link)):
            return
        target = os.path.realpath(link)
        check(target)
        if not os.path.exists(target):
            raise OSError("it is a symlink whose target is missing")
        if any(is_within(self.real(each), target) for each in ("", *ancestors(above))):
            raise OSError("it is a symlink to a directory that contains it")
        self._followed[path] = target

    def _entry(self, folder: Folder, path: str, status: os.stat_result, changed: set[str]) -> Entry | None:
        database = path if self.only else database_of(path)
        if database and folder.has_log(database):  # the database's stat does not reflect writes to its log
            changed.add(database)
            if self.only:
                return file_entry(status, is_marked=False)
            if database in self.entries:
                self.entries[database] = self.entries[database]._replace(mark="")
            return None
        if self._skips(path, status):
            return None
        if stat.S_ISREG(status.st_mode):
            unlisted_log = path in self._followed and folder.has_log(path)
            return file_entry(status, is_marked=not unlisted_log)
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
            self._followed.pop(path, None)
            self._forget_remarks(path)
            if self.entries.pop(path, None):
                changed.add(path)
