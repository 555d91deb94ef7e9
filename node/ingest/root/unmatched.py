"""Counts the files below the root that match no kind, and suggests globs that would match them.

To keep scans cheap, a directory is recounted only when its entries change, and occasionally to update the sizes.
"""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Literal

from node.base.files.paths import parent_of
from node.ingest.root.exemptions import Exemptions
from node.ingest.root.patterns import reserved
from protocol.verdict import ignores_directory
from storage import presence
from storage.mounts import may_be_remote
from storage.portable.sqlite_files import database_of

FOLDERS_MAX = 10_000  # about 10 MB; files in further directories are not counted
CHECKED_FOLDERS_MAX = 200_000  # the limit during a safety check: as many as a scan can queue
OVERTIME_SECONDS = 5.0  # the last steps of a safety check may run after its deadline
GLOBS_MAX = 8  # suggested per directory; more are suggested once these are configured
AGAIN_MAX = 100  # names rechecked per directory; with more, the whole directory is listed every time
BESIDE_MAX = 8  # more sibling directories than this are reported as one group
SIZES_SECONDS = 600.0  # recount interval, because a growing file does not change its directory's ctime
SIZES_SHARE = 0.001  # the share of time spent recounting an unchanged directory
TICK_NS = 2_000_000_000  # some file systems have whole-second timestamps, which could hide a later change

IsKnown = Callable[[str, os.stat_result], bool]


@dataclass(slots=True, eq=False)  # compared by identity, so an unchanged directory equals its earlier entry
class Folder:
    """The cached listing of one directory: its unmatched files and its subdirectories."""

    path: str
    state: tuple[int, int, int]  # device, inode and ctime_ns; `rsync -a` can reset the mtime but not the ctime
    begun_ns: int
    begun_seconds: float
    files: int = 0
    size_bytes: int = 0
    example: str = ""
    sizes: dict[str, int] | None = None  # by path; recorded only for a safety check, to save memory
    globs: dict[str, None] = field(default_factory=dict)  # globs that match the unmatched files
    below: dict[str, None] = field(default_factory=dict)  # subdirectories that may contain matching files
    aside: list[str] = field(default_factory=list)  # subdirectories that cannot
    links: set[str] = field(default_factory=set)  # the paths of the symlinks that the scan does not follow
    is_exempt: bool = False  # its unmatched files need no copy
    taken: bool = False  # an entry is protected or exempt, so no advice may cover the whole directory
    again: set[str] = field(default_factory=set)  # names that every scan rechecks, even if the directory is unchanged
    counted: bool = False  # the counts are valid until the directory changes
    unchanged: bool = False  # the set of names is certainly the same as at the last listing
    due_seconds: float = 0.0  # when it is recounted even if unchanged

    def take(self, name: str) -> None:
        """Record an entry that matches a kind."""
        self.taken = True
        self.recheck(name)

    def recheck(self, name: str) -> None:
        if len(self.again) <= AGAIN_MAX:
            self.again.add(name)

    def end(self) -> None:
        """Record that the listing is complete."""
        if not self.counted:
            now_seconds = time.monotonic()
            pause_seconds = max(SIZES_SECONDS, (now_seconds - self.begun_seconds) / SIZES_SHARE)
            self.due_seconds = now_seconds + pause_seconds
            self.counted = self.state[2] < self.begun_ns - TICK_NS


class Count:
    """Caches directory counts from one pass over the root to the next. Each pass runs in one thread at a time."""

    def __init__(self, root: str, is_known: IsKnown, link_found: Callable[[str], None], exemptions: Exemptions) -> None:
        self._exemptions = exemptions
        self._exempt_folders = 0  # in this pass; a virtual environment must not use up the directory limit
        self._root, self._is_known, self._link_found = root, is_known, link_found
        self._device: int | None = None  # the local device, whose ctimes are reliable; None on a network file system
        self._next: dict[str, Folder] = {}
        self._stale_ns = 0  # directories that were counted before this are counted again
        self._checking_until = 0.0
        self._ignore: Sequence[str] = ()  # the patterns of the latest safety check that had any
        self._ignoring_until = 0.0
        self.folders: dict[str, Folder] = {}  # from the last complete pass
        self.replica_folders: tuple[str, ...] = ()
        self.complete = True  # False if the directory limit was reached

    def recount(self, until: float, ignore: Sequence[str]) -> None:
        """Invalidate the cached counts, which miss in-place writes, and raise the directory limit until time
        `until`. Meanwhile, record the paths that the `ignore` patterns have to be matched against.
        """
        if ignore:
            self._ignore = ignore
            self._ignoring_until = until
        self._stale_ns, self._checking_until = time.time_ns(), max(until, self._checking_until)

    def begin(self, path: str) -> Folder:
        """Return the entry for a directory that is about to be listed, cached if still valid. Raises OSError."""
        status = os.stat(os.path.join(self._root, path))
        if not path:  # the root starts a new pass
            self._next = {}
            self._exempt_folders = 0
            self._exemptions.refresh()
            self._device = None if may_be_remote(Path(self._root)) else status.st_dev
        state, now_seconds = (status.st_dev, status.st_ino, status.st_ctime_ns), time.monotonic()
        folder = self.folders.get(path)
        if folder is None or folder.state != state or folder.due_seconds <= now_seconds or self._is_outdated(folder):
            is_exempt = self._exemptions.enter(path)
            folder = Folder(path, state, time.time_ns(), now_seconds, is_exempt=is_exempt)
            folder.sizes = {} if self._needs_paths(path, now_seconds) else None
        folder.unchanged = folder.counted and len(folder.again) <= AGAIN_MAX and status.st_dev == self._device
        if self.full:
            folder.counted = True
        else:
            self._next[path] = folder
            self._exempt_folders += folder.is_exempt
        return folder

    def _needs_paths(self, path: str, now_seconds: float) -> bool:
        """Whether a safety check needs a directory's paths: to suggest patterns for the root, or to apply its own."""
        if not path:
            return now_seconds < self._checking_until + OVERTIME_SECONDS
        top = path.partition("/")[0]  # no group spans two top-level directories
        return now_seconds < self._ignoring_until + OVERTIME_SECONDS and not ignores_directory(top, self._ignore)

    def _is_outdated(self, folder: Folder) -> bool:
        """Return whether a directory's cached count is stale, as when its example file has since been recorded."""
        if folder.begun_ns < max(self._stale_ns, self._exemptions.changed_ns):
            return True
        if not (folder.counted and folder.example):
            return not folder.counted
        try:
            return self._is_known(folder.example, os.lstat(os.path.join(self._root, folder.example)))
        except OSError:
            return True

    @property
    def full(self) -> bool:
        is_checking = time.monotonic() < self._checking_until
        limit = CHECKED_FOLDERS_MAX if is_checking else FOLDERS_MAX + self._exempt_folders
        return len(self._next) >= min(limit, CHECKED_FOLDERS_MAX)

    def set_aside(self, path: str) -> list[str]:
        """Return the subdirectories without matching files of a directory that this pass has listed."""
        return self._next[path].aside if path in self._next else []

    def end(self) -> bool:
        """Finish a pass, and return whether anything changed."""
        self.complete = not self.full
        before, self.folders, self._next = self.folders, self._next, {}
        self._exempt_folders = 0
        return before != self.folders

    def count_unmatched(self, folder: Folder, entry: os.DirEntry[str]) -> None:
        """Count an entry that matches no kind."""
        path = f"{folder.path}/{entry.name}" if folder.path else entry.name
        if folder.counted or folder.is_exempt:
            return
        if reserved(path, self.replica_folders):
            folder.taken = True
        elif entry.is_dir(follow_symlinks=False):
            if not self._exemptions.covers(path, is_folder=True):
                folder.aside.append(path)
        elif entry.is_symlink():
            folder.recheck(entry.name)  # its target may appear or disappear
            if not self._exemptions.covers_link(path):
                self.pass_link(path)
        elif database_beside(self._root, path):
            folder.recheck(entry.name)  # a WAL can change without changing the directory
        elif self._exemptions.covers_file(path):
            folder.taken = True
        else:
            self._add(folder, path, entry)

    def _add(self, folder: Folder, path: str, entry: os.DirEntry[str]) -> None:
        try:
            status = entry.stat(follow_symlinks=False)
        except OSError:
            return  # deleted in the meantime
        if self._is_known(path, status):  # a replica of an artifact that was put under this name
            folder.taken = True
            return
        folder.files += 1
        folder.size_bytes += status.st_size
        folder.example = folder.example or path
        if folder.sizes is not None:
            folder.sizes[path] = status.st_size
        if len(folder.globs) < GLOBS_MAX:
            folder.globs[glob_of(entry.name)] = None

    def pass_link(self, path: str) -> None:
        """Report a symlink whose target is outside the root. A target inside is counted at its own path."""
        target = os.path.realpath(os.path.join(self._root, path))
        if not target.startswith(self._root + "/") and presence.may_exist(target):
            self._link_found(path)


Extent = Literal["files", "tree", "folders"]


@dataclass(slots=True)
class Unmatched:
    """Unmatched files: directly in a directory (`files`), in a whole tree, or in many subdirectories (`folders`)."""

    folder: str
    extent: Extent
    example: str
    files: int = 0
    size_bytes: int = 0
    globs: dict[str, None] = field(default_factory=dict)
    sizes: dict[str, int] = field(default_factory=dict)  # by path, as far as they were recorded

    def add(self, other: Folder | Unmatched) -> None:
        self.files += other.files
        self.size_bytes += other.size_bytes
        self.globs |= other.globs
        self.sizes |= other.sizes or {}

    def paths(self) -> list[str]:
        """Return globs that a user could configure to cover these files without matching files of other kinds."""
        if self.extent == "tree":
            hidden = any(glob.startswith(".") for glob in self.globs)
            return [_below(self.folder, glob) for glob in ("**", *["**/.*"] * hidden)]
        between = "*/**/" if self.extent == "folders" else ""
        return [_below(self.folder, between + glob) for glob in islice(self.globs, GLOBS_MAX)]


def gathered(folders: Iterable[Folder]) -> list[Unmatched]:
    """Summarize the unmatched files in as few groups as possible."""
    known = list(folders)
    listed = {folder.path for folder in known}
    mixed = {""}
    for folder in known:
        path = folder.path
        # A subdirectory that was not listed is an artifact, or may contain some.
        is_mixed = folder.taken or not listed >= {*folder.below, *folder.aside}
        while is_mixed and path not in mixed:
            mixed.add(path)
            path = parent_of(path)
    found: dict[str, Unmatched] = {}
    for folder in known:
        if folder.files:
            top = _top(folder.path, mixed)
            extent: Extent = "files" if top in mixed else "tree"
            found.setdefault(top, Unmatched(top, extent, folder.example)).add(folder)
    return _joined(found.values())


def _joined(found: Iterable[Unmatched]) -> list[Unmatched]:
    """Merge many sibling directories, such as one per run, deepest first. Top-level directories stay separate."""
    by_depth: dict[int, dict[str, list[Unmatched]]] = {}
    for each in found:
        by_depth.setdefault(each.folder.count("/"), {}).setdefault(parent_of(each.folder), []).append(each)
    joined = []
    for depth in range(max(by_depth, default=0), -1, -1):
        for above, beside in by_depth.get(depth, {}).items():
            if not above or len(beside) <= BESIDE_MAX:
                joined += beside
                continue
            one = Unmatched(above, "folders", beside[0].example)
            for each in beside:
                one.add(each)
            by_depth.setdefault(depth - 1, {}).setdefault(parent_of(above), []).append(one)
    return joined


def _top(path: str, mixed: set[str]) -> str:
    """Return the highest ancestor with no file of any kind below it. Stop at a hidden directory, which `**` skips."""
    while path not in mixed and not path.rpartition("/")[2].startswith(".") and parent_of(path) not in mixed:
        path = parent_of(path)
    return path


def glob_of(name: str) -> str:
    """Return a glob such as `*.log` for a name. A dotfile needs its literal name."""
    stem, _, ending = name.rpartition(".")
    return f"*.{_literal(ending)}" if stem and not name.startswith(".") else _literal(name)


def database_beside(root: str, path: str) -> str:
    """Return the existing database to which a sidecar file belongs, or ""."""
    base = database_of(path)
    return base if base and os.path.isfile(os.path.join(root, base)) else ""


def _below(folder: str, glob: str) -> str:
    return f"{_literal(folder)}/{glob}" if folder else glob


@lru_cache(maxsize=1024)  # most files share a few extensions
def _literal(text: str) -> str:
    """Escape text for a glob, replacing special and unprintable characters with `?`."""
    return "".join("?" if character in "*?[]" or not character.isprintable() else character for character in text)
