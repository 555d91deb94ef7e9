"""Reads a user's directory into the listing of its snapshots. Files whose stat is unchanged are not read. It blocks."""

import os
import stat
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from node.base.files.paths import parent_of
from node.capture.watch import content
from node.capture.watch.access import Access
from node.capture.watch.parts import Parts
from node.capture.watch.scan import NO_STAMP
from protocol.values import size_of_all
from storage.archive.layout import Layout
from storage.archive.layout import Listing as ArchiveListing
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes
from storage.errors import FileChangingError
from storage.portable.headers import Entry as Member
from storage.portable.link_targets import WEIGHTS
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.scan import MODE_MASK, folder_mark
from storage.portable.sqlite_files import database_of
from storage.portable.tar_format import ENTRIES_MAX, stays_inside
from storage.snapshots.entries import Entry, path_problem
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import stamp_of

SAME_TICK_NS = 2 * 10**9  # on the coarsest file systems, a write this soon after another one changes no timestamp
DIRTY_NS = 60 * 10**9  # a write to a mapped page changes no timestamp until the kernel has written the page back
SHORT_PATH_MAX = 600  # characters of a directory's path, below which no file in it can exceed the limit for paths
UNUSABLE_PATH = "it has a path that a snapshot cannot store"

Signature = tuple[int, int, int, int]  # a file's inode, size, mtime and mode


class NeedsArchive(Exception):
    """The directory cannot be a snapshot, and the text says why. The client then sends it as an archive."""


class File(NamedTuple):
    """A regular file, or a symlink if it has a target."""

    inode: int
    size: int
    mtime_ns: int
    mode: int
    stamp: int  # also covers the ctime
    target: str

    @property
    def signature(self) -> Signature:
        return self.inode, self.size, self.mtime_ns, self.mode


@dataclass(slots=True)
class Scan:
    """The state of a directory tree. Each directory comes before its subdirectories."""

    files: dict[str, dict[str, File]] = field(default_factory=dict)  # by directory and name
    modes: dict[str, int] = field(default_factory=dict)  # of the directories
    mark: int = 0  # see `storage.portable.scan.outline`
    count: int = 0
    size: int = 0
    mtime_ns: int = 0  # of the newest file

    def has_files_of(self, other: Scan) -> bool:
        """Whether both have the same names and content. A ctime may differ, because a new hard link changes it."""
        if self.modes != other.modes:
            return False
        return self.files == other.files or self._signatures() == other._signatures()

    def _signatures(self) -> dict[tuple[str, str], Signature]:
        """Return the signature of each file by its directory and name. Unlike a stamp, it leaves out the ctime."""
        signatures = {}
        for folder, files in self.files.items():
            for name, file in files.items():
                signatures[folder, name] = file.signature
        return signatures

    def occupied(self) -> set[str]:
        """Return the directories that have entries, and the root."""
        with_subfolders = {parent_of(folder) for folder in self.modes}
        with_files = {folder for folder, files in self.files.items() if files}
        return with_subfolders | with_files

    def archive_size(self) -> int:
        """Return the size of the archive that `get` makes of this tree. That has entries only for empty directories."""
        empty_folders = self.modes.keys() - self.occupied()
        members = [Member(folder, self.modes[folder], 0, "folder") for folder in empty_folders]
        for folder, files in self.files.items():
            prefix = f"{folder}/" if folder else ""
            for name, file in files.items():
                if file.target:
                    members.append(Member(prefix + name, MODE_MASK, 0, "link", file.target))
                else:
                    members.append(Member(prefix + name, file.mode, file.size))
        members.sort(key=lambda member: member.path.encode(errors="surrogateescape"))
        return Layout(ArchiveListing(tuple(members), self.modes[""])).size


def scan(access: Access) -> Scan:
    """List the opened root, without reading a file. Raises OSError.

    Raises NeedsArchive if it has too many entries, or a SQLite database with a sidecar file that a copy may tear.
    """
    found = Scan()
    unlisted = [""]
    while unlisted:
        folder = unlisted.pop()
        with access.folder(folder) as fd:
            status = os.fstat(fd)
            found.modes[folder] = status.st_mode & MODE_MASK
            found.mark ^= folder_mark(status)
            files = _files_in(fd, folder, unlisted)
        found.files[folder] = files
        found.count += len(files)
        if found.count + len(found.modes) > ENTRIES_MAX:
            raise NeedsArchive(f"it has more than {ENTRIES_MAX:,} entries")
        if any(database_of(name) in files for name in files):
            raise NeedsArchive("it has a database in use")
        found.size += size_of_all(files.values())
        newest_ns = max((file.mtime_ns for file in files.values()), default=0)
        found.mtime_ns = max(found.mtime_ns, newest_ns)
    return found


def require_unchanged(access: Access, found: Scan) -> None:
    """Raise FileChangingError unless the opened root is still as it was scanned. Raises OSError.

    Called after all files were read, this proves that the snapshot is a state that the directory has had.
    """
    with suppress(NeedsArchive):
        if scan(access).has_files_of(found):
            return
    raise FileChangingError("the directory changed")


def _files_in(fd: int, folder: str, subfolders: list[str]) -> dict[str, File]:
    """Return a directory's files and symlinks, and add its subdirectories to `subfolders`.

    Raises NeedsArchive for a special file, and for a symlink that is named like weights or leads out of the tree.
    """
    files = {}
    with os.scandir(fd) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                subfolders.append(joined(folder, entry.name))
                continue
            status = entry.stat(follow_symlinks=False)
            target = ""
            if not stat.S_ISREG(status.st_mode):
                target = os.readlink(entry.name, dir_fd=fd) if stat.S_ISLNK(status.st_mode) else ""
                if entry.name.endswith(WEIGHTS) or not stays_inside(joined(folder, entry.name), target):
                    raise NeedsArchive("it has a special file, or a symlink to weights or to an outside file")
            files[entry.name] = File(*_signature(status), stamp_of(status), target)
    return files


def _signature(status: os.stat_result) -> Signature:
    """Return the stat fields that show whether a file was changed or replaced. A new hard link changes none."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode & MODE_MASK


class Update:
    """Brings a listing up to a scan. After an exception, the listing is unusable."""

    def __init__(self, access: Access, listing: Listing, parts: Parts, stop: Callable[[], bool]) -> None:
        self._access = access
        self._listing = listing
        self._parts = parts
        self._stop = stop

    def apply(self, found: Scan) -> None:
        """Store the changed files if the disk has space for all of them. If any has changed, also rewrite some packs.

        Raises NeedsArchive, FileChangingError, OSError, StoreError and StreamError.
        """
        changed_names = {}
        changed_bytes = 0
        for folder, files in found.files.items():
            self._update_folder_entry(folder, found.modes[folder])
            self._remove_deleted(folder, found)
            changed_names[folder] = self._changed_names(folder, files)
            changed_bytes += sum(files[name].size for name in changed_names[folder])
        self._parts.blobstore.space.require_local(changed_bytes)
        self._read(found, changed_names, leaving=())
        if self._listing.changed:
            self._rewrite_packs(found)
        self._parts.flush()

    def _update_folder_entry(self, folder: str, mode: int) -> None:
        """List a directory with its mode. Its mtime is not recorded, and the root's mode is in the index."""
        listing = self._listing
        if not folder:
            listing.changed |= listing.index.mode != mode
            listing.index.mode = mode
            return
        entry = Entry(folder, NO_STAMP, "d", mode, 0)
        if listing.get(folder) != entry:
            if path_problem(folder):
                raise NeedsArchive(UNUSABLE_PATH)
            listing.put(entry)

    def _remove_deleted(self, folder: str, found: Scan) -> None:
        """Remove the entries of a directory that the scan has found neither as a file nor as a subdirectory."""
        for name in self._listing.folders[folder].keys() - found.files[folder].keys():
            path = joined(folder, name)
            if path not in found.modes:
                self._listing.remove(path)

    def _changed_names(self, folder: str, files: dict[str, File]) -> list[str]:
        """Return the files of a directory that must be read, because they are not listed with their current stamp."""
        rows = self._listing.folders[folder]  # a row starts with the stamp, so it need not be decoded
        changed = [name for name, file in files.items() if not rows.get(name, b"").startswith(b"%d," % file.stamp)]
        may_be_unusable = not folder or len(folder) > SHORT_PATH_MAX  # some names are reserved in the root
        if may_be_unusable and any(path_problem(joined(folder, name)) for name in changed):
            raise NeedsArchive(UNUSABLE_PATH)
        return sorted(changed)

    def _rewrite_packs(self, found: Scan) -> None:
        """Store the files of some packs again that are mostly unused or are small, so that those can be deleted."""
        leaving = self._parts.packs_to_rewrite()
        names: dict[str, list[str]] = {}
        for entry in self._listing.using(leaving):
            folder, _, name = entry.path.rpartition("/")
            names.setdefault(folder, []).append(name)
        self._read(found, names, leaving)

    def _read(self, found: Scan, names: dict[str, list[str]], leaving: Collection[int]) -> None:
        """Store and list the named files of each directory. No new entry uses one of the parts in `leaving`."""
        for folder in sorted(names):
            if not names[folder]:
                continue
            with self._access.folder(folder) as fd:
                for name in names[folder]:
                    if self._stop():
                        raise FileChangingError("the request was cancelled")
                    path = joined(folder, name)
                    file = found.files[folder][name]
                    if file.target:
                        self._listing.put(Entry(path, NO_STAMP, "l", MODE_MASK, 0, file.target))
                    else:
                        self._read_file(os.open(name, FILE_FLAGS, dir_fd=fd), path, file, leaving)
                    if self._parts.is_full:
                        self._parts.flush()

    def _read_file(self, fd: int, path: str, file: File, leaving: Collection[int]) -> None:
        """List an open file, and close it. Raises FileChangingError if it is not the file that the scan has found.

        Equal content keeps its entry, whatever its mtime, so that touching a file causes no new snapshot.
        """
        try:
            status = os.fstat(fd)
            if _signature(status) != file.signature or not stat.S_ISREG(status.st_mode):
                raise FileChangingError(f"{path} changed")
            self._access.check(fd, status)
            stamp = stamp_of(status) if _shows_next_write(fd, status) else NO_STAMP
            old = self._listing.get(path)
            if old is not None and _can_reuse(fd, file.size, old, leaving):
                self._listing.put(old._replace(stamp=stamp, mode=file.mode))
            else:
                whole = content.first_bytes(file.size)  # holes are stored as zeros
                text, extents = content.store(self._parts, fd, path, file.mode, whole, file.size)
                self._listing.put(Entry(path, stamp, "f", file.mode, file.mtime_ns, text, extents))
        finally:
            os.close(fd)


def _can_reuse(fd: int, size: int, old: Entry, leaving: Collection[int]) -> bool:
    """Whether a file has exactly the content of its listed entry, and that content is in no part that is `leaving`."""
    return old.type == "f" and old.size == size and not old.uses(leaving) and content.has_content(fd, old)


def _shows_next_write(fd: int, status: os.stat_result) -> bool:
    """Whether any later write will change the file's stat. If not, the next snapshot reads the file again.

    A write can go unnoticed in the clock tick of the last one, on tmpfs, or through a mapping that a writer still has.
    """
    age_ns = time.time_ns() - status.st_ctime_ns
    if age_ns < SAME_TICK_NS or hides_writes(fd):
        return False
    writer = writer_of(fd)
    return writer is OpenState.NONE or (writer is OpenState.UNKNOWN and age_ns >= DIRTY_NS)
