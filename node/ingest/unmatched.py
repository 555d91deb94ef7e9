"""The files below the root that no kind takes: how many lie where, and which globs would match them.

Scans pass over them, and count them here on the way. What a folder holds is counted anew only when its names have
changed, and now and then for the sizes, so that files which concern nobody cost next to nothing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Literal

from node.ingest.patterns import SIDECAR_SUFFIXES, reserved, sidecar_base
from storage.mounts import network_file_system

FOLDERS_MAX = 10_000  # remembered, about 10 MB; the files of further ones are not counted
CHECKED_FOLDERS_MAX = 200_000  # the same while a safety check runs: as many as a scan can queue
GLOBS_MAX = 8  # of one folder; what they leave out is named once a kind takes the others
AGAIN_MAX = 100  # names of one folder that are remembered as somebody's; where there are more, all are looked at
BESIDE_MAX = 8  # folders side by side that are told apart
SIZES_SECONDS = 600.0  # a file that grows does not change its folder
SIZES_SHARE = 0.001  # of the time goes into counting a folder again that has not changed
TICK_NS = 2_000_000_000  # some file systems stamp a folder with whole seconds: a later change could look the same

IsKnown = Callable[[str, os.stat_result], bool]


@dataclass(slots=True, eq=False)  # one that was not counted anew is the same
class Folder:
    """One folder as it was read last: the files right in it that no kind takes, and the folders below it."""

    path: str
    state: tuple[int, int, int]  # device, inode and ctime_ns, which no program sets back as `rsync -a` does the mtime
    begun_ns: int
    begun_seconds: float
    files: int = 0
    size_bytes: int = 0
    example: str = ""
    globs: dict[str, None] = field(default_factory=dict)  # that match these files
    below: dict[str, None] = field(default_factory=dict)  # folders where a kind looks
    aside: list[str] = field(default_factory=list)  # and where none does
    taken: bool = False  # something in it is of a kind
    again: set[str] = field(default_factory=set)  # names that each scan looks at, whether or not the folder changes
    counted: bool = False  # what no kind takes: it is not counted again until the folder changes
    unchanged: bool = False  # nor can there be other names in it
    due_seconds: float = 0.0  # when it is counted again all the same

    def take(self, name: str) -> None:
        """Something that a kind takes, or would."""
        self.taken = True
        self.look_again(name)

    def look_again(self, name: str) -> None:
        if len(self.again) <= AGAIN_MAX:
            self.again.add(name)

    def end(self) -> None:
        """All its entries were seen."""
        if not self.counted:
            now_seconds = time.monotonic()
            pause_seconds = max(SIZES_SECONDS, (now_seconds - self.begun_seconds) / SIZES_SHARE)
            self.due_seconds = now_seconds + pause_seconds
            self.counted = self.state[2] < self.begun_ns - TICK_NS


class Count:
    """The folders of one reading of the root after the other. Each reading is one thread's."""

    def __init__(self, root: str, is_known: IsKnown, link_found: Callable[[str], None]) -> None:
        self._root, self._is_known, self._link_found = root, is_known, link_found
        self._device: int | None = None  # where a folder's time tells of each change: not of all that others make
        self._next: dict[str, Folder] = {}
        self._stale_ns = 0  # directories that were counted before this are counted again
        self._checking_until = 0.0
        self.folders: dict[str, Folder] = {}  # of the last complete reading
        self.complete = True  # False: there were more than are remembered

    def recount(self, until: float) -> None:
        """A safety check runs until this monotonic time. A file that is written in place does not change its directory,
        so no earlier count will do."""
        self._stale_ns, self._checking_until = time.time_ns(), max(until, self._checking_until)

    def begin(self, path: str) -> Folder:
        """A folder that is about to be read: as it was, if it is `counted`. Raises OSError."""
        status = os.stat(os.path.join(self._root, path))
        if not path:  # with the root a new reading begins
            self._next = {}
            self._device = None if network_file_system(Path(self._root)) else status.st_dev
        state, now_seconds = (status.st_dev, status.st_ino, status.st_ctime_ns), time.monotonic()
        folder = self.folders.get(path)
        if folder is None or folder.state != state or folder.due_seconds <= now_seconds or self._is_outdated(folder):
            folder = Folder(path, state, time.time_ns(), now_seconds)
        folder.unchanged = folder.counted and len(folder.again) <= AGAIN_MAX and status.st_dev == self._device
        if self.full:
            folder.counted = True
        else:
            self._next[path] = folder
        return folder

    def _is_outdated(self, folder: Folder) -> bool:
        """A file can become known without a change to its directory, as when the inventory finds it."""
        if folder.begun_ns < self._stale_ns:
            return True
        if not (folder.counted and folder.example):
            return not folder.counted
        try:
            return self._is_known(folder.example, os.lstat(os.path.join(self._root, folder.example)))
        except OSError:
            return True

    @property
    def full(self) -> bool:
        return len(self._next) >= (CHECKED_FOLDERS_MAX if time.monotonic() < self._checking_until else FOLDERS_MAX)

    def end(self) -> bool:
        """All folders were read; whether anything changed."""
        self.complete = not self.full
        before, self.folders, self._next = self.folders, self._next, {}
        return before != self.folders

    def passed_over(self, folder: Folder, entry: os.DirEntry[str]) -> None:
        """No kind has anything to do with this entry."""
        path = f"{folder.path}/{entry.name}" if folder.path else entry.name
        if folder.counted or reserved(path):
            return
        if entry.is_dir(follow_symlinks=False):
            folder.aside.append(path)
        elif entry.is_symlink():
            folder.look_again(entry.name)  # what it leads to may come or go
            self.pass_link(path)
        elif path.endswith(SIDECAR_SUFFIXES) and self._is_sidecar(path):
            folder.look_again(entry.name)  # a log may have something to say without a new name
        else:
            self._add(folder, path, entry)

    def _add(self, folder: Folder, path: str, entry: os.DirEntry[str]) -> None:
        try:
            status = entry.stat(follow_symlinks=False)
        except OSError:
            return  # it has just gone
        if self._is_known(path, status):
            return  # a copy of what somebody put under this name
        folder.files += 1
        folder.size_bytes += status.st_size
        folder.example = folder.example or path
        if len(folder.globs) < GLOBS_MAX:
            folder.globs[_glob_of(entry.name)] = None

    def pass_link(self, path: str) -> None:
        """What a link names below the root is counted there; what it names elsewhere is not protected."""
        target = os.path.realpath(os.path.join(self._root, path))
        if not target.startswith(self._root + "/") and os.path.exists(target):
            self._link_found(path)

    def _is_sidecar(self, path: str) -> bool:
        base = sidecar_base(path)
        return base is not None and os.path.isfile(os.path.join(self._root, base))


Extent = Literal["files", "tree", "folders"]


@dataclass(slots=True)
class Unmatched:
    """Files that no kind takes: those right in a folder; those in the whole tree below it, where no kind takes any; or
    those in many folders below it."""

    folder: str
    extent: Extent
    example: str
    files: int = 0
    size_bytes: int = 0
    globs: dict[str, None] = field(default_factory=dict)

    def add(self, other: Folder | Unmatched) -> None:
        self.files += other.files
        self.size_bytes += other.size_bytes
        self.globs |= other.globs

    def paths(self) -> list[str]:
        """The globs of a kind that takes them, and leaves alone what another kind takes."""
        if self.extent == "tree":
            hidden = any(glob.startswith(".") for glob in self.globs)
            return [_below(self.folder, glob) for glob in ("**", *["**/.*"] * hidden)]
        between = "*/**/" if self.extent == "folders" else ""
        return [_below(self.folder, between + glob) for glob in islice(self.globs, GLOBS_MAX)]


def gathered(folders: Iterable[Folder]) -> list[Unmatched]:
    """What is to be told of these folders: as little as says all."""
    known = list(folders)
    mixed = {""}
    for folder in known:
        path = folder.path
        while folder.taken and path not in mixed:
            mixed.add(path)
            path = _above(path)
    found: dict[str, Unmatched] = {}
    for folder in known:
        if folder.files:
            top = _top(folder.path, mixed)
            extent: Extent = "files" if top in mixed else "tree"
            found.setdefault(top, Unmatched(top, extent, folder.example)).add(folder)
    return _joined(found.values())


def _joined(found: Iterable[Unmatched]) -> list[Unmatched]:
    """Many folders side by side, such as one for each run, become one; the deepest first, never those at the top."""
    by_depth: dict[int, dict[str, list[Unmatched]]] = {}
    for each in found:
        by_depth.setdefault(each.folder.count("/"), {}).setdefault(_above(each.folder), []).append(each)
    joined = []
    for depth in range(max(by_depth, default=0), -1, -1):
        for above, beside in by_depth.get(depth, {}).items():
            if not above or len(beside) <= BESIDE_MAX:
                joined += beside
                continue
            one = Unmatched(above, "folders", beside[0].example)
            for each in beside:
                one.add(each)
            by_depth.setdefault(depth - 1, {}).setdefault(_above(above), []).append(one)
    return joined


def _top(path: str, mixed: set[str]) -> str:
    """The highest folder above in which no kind takes anything. A hidden one stands for itself: `**` passes it over."""
    while path not in mixed and not path.rpartition("/")[2].startswith(".") and _above(path) not in mixed:
        path = _above(path)
    return path


def _above(path: str) -> str:
    return path.rpartition("/")[0]


def _glob_of(name: str) -> str:
    """`*.log` for all that end so. A leading dot is matched only by a pattern that writes it."""
    stem, _, ending = name.rpartition(".")
    return f"*.{_literal(ending)}" if stem and not name.startswith(".") else _literal(name)


def _below(folder: str, glob: str) -> str:
    return f"{_literal(folder)}/{glob}" if folder else glob


@lru_cache(maxsize=1024)  # of a hundred thousand files most end alike
def _literal(text: str) -> str:
    """As a glob that matches it: what has a meaning there, or cannot be written, is any one character."""
    return "".join("?" if character in "*?[]" or not character.isprintable() else character for character in text)
