"""Reads a directory tree from disk, and creates one from its archive.

`read_tree` follows no symlinks. `with_link_targets` adds the files that symlinks out of the directory lead to.
"""

import errno
import math
import os
import shutil
import stat
from array import array
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from threading import Lock
from typing import Protocol

from blake3 import blake3

from protocol.values import size_of_all
from storage.archive.layout import Layout, Listing
from storage.errors import WrongBytesError
from storage.files import FileLayer, opened, os_error
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.headers import ZEROS, Entry
from storage.portable.link_targets import LinkTarget
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.scan import MODE_MASK as MODE_MASK  # noqa: PLC0414
from storage.portable.scan import NO_FILE as NO_FILE  # noqa: PLC0414
from storage.portable.scan import Scanned, in_archive_order, resolve_links, scan

WRITABLE = 0o700  # added to the mode of new directories, so that the agent can fill them
COPIED_BYTES = 1 << 20  # the kernel copies files from this size up, sharing extents if it can
READ_BYTES = 1 << 20  # read-ahead for small files
TIME_NS_MAX = (1 << 63) - 1  # in the year 2262; times are stored as signed 64-bit integers

_AS_IS = ("utf-8", "surrogateescape")


class Source(Protocol):
    """Provides the bytes of an archive."""

    def read(self, size: int, offset: int) -> bytes: ...

    def copy(self, target_fd: int, size: int, offset: int) -> None:
        """Copy a range to the start of an empty file. Raises OSError or the source's own error."""

    def part(self, size: int, offset: int) -> Path | None:
        """Return a file that starts with this archive range and that the caller may truncate and move, or None."""


@dataclass(frozen=True)
class Tree:
    """The state of a directory: its listing, and the inode and mtime of each entry in the same order."""

    listing: Listing
    inodes: array[int]  # 0 unless the entry is a regular file
    mtimes_ns: array[int]
    device: int
    left_out: dict[str, str]  # path -> why it cannot be archived
    linked: dict[str, LinkTarget] = field(default_factory=dict)  # targets of the symlinks out of the directory

    def stamp(self, index: int) -> tuple[int, int, int]:
        """Return the stat signature of one file: inode, size and mtime."""
        return self.inodes[index], self.listing.entries[index].size, self.mtimes_ns[index]

    def file_path(self, folder: Path, path: str) -> Path:
        """Return the path at which a file of the tree can be opened without following a link."""
        return Path(self.linked[path].path) if path in self.linked else folder / path

    @property
    def size_bytes(self) -> int:
        return size_of_all(self.listing.entries)

    @property
    def mtime_ns(self) -> int:
        """The newest mtime of any file, or 0 if there is none."""
        return max(self.mtimes_ns, default=0)

    @cached_property
    def mark(self) -> int:
        """A hash of all names, inodes, sizes and mtimes, to detect changes. Its 63 bits fit an inode field."""
        hasher = blake3(self.inodes.tobytes())
        hasher.update(self.mtimes_ns.tobytes())
        hasher.update(
            "\0".join(f"{entry.path}\0{entry.size}\0{entry.target}" for entry in self.listing.entries).encode(*_AS_IS)
        )
        return int.from_bytes(hasher.digest()[:8], "big") >> 1


def clamp_time_ns(time_ns: int) -> int:
    """Return the nearest time that can be stored. A file system may have times before 1678 and after 2262."""
    return max(-TIME_NS_MAX, min(time_ns, TIME_NS_MAX))


def read_tree(folder: str | Path, depth_max: float = math.inf) -> Tree:
    """Scan a directory, skipping files that are deleted meanwhile. Raises OSError, and FileError past `depth_max`."""
    top = os.fspath(folder).rstrip("/")
    status = os.stat(top, follow_symlinks=False)
    if not stat.S_ISDIR(status.st_mode):
        raise os_error(errno.ENOTDIR, top)
    found, left_out = scan(top, depth_max=depth_max)
    return _tree(found, status.st_mode & MODE_MASK, status.st_dev, left_out, {})


def with_link_targets(folder: str | Path, tree: Tree) -> Tree:
    """Return the tree with each symlink out of the directory replaced by its target file.

    The result's `left_out` lists the symlinks that cannot be followed, including dangling ones to model weights.
    """
    left_out = dict(tree.left_out)
    linked = resolve_links(os.fspath(folder).rstrip("/"), tree.listing.entries, left_out)
    if left_out == tree.left_out:
        return tree
    found = list(zip(tree.listing.entries, tree.inodes, tree.mtimes_ns, strict=True))
    return _tree(found, tree.listing.mode, tree.device, left_out, linked)


def _tree(
    found: list[Scanned], mode: int, device: int, left_out: dict[str, str], linked: dict[str, LinkTarget]
) -> Tree:
    found = in_archive_order(found, linked)
    inodes = array("Q", (each[1] for each in found))
    mtimes_ns = array("q", (clamp_time_ns(each[2]) for each in found))
    return Tree(Listing(tuple(each[0] for each in found), mode), inodes, mtimes_ns, device, left_out, linked)


class TreeMaker:
    """Creates a directory from its archive, without syncing it.

    Any thread may create small files with `take` while other parts of the archive are still arriving.
    """

    def __init__(self, files: FileLayer, layout: Layout, folder: Path, mtime_ns: int) -> None:
        files.mkdir(folder, WRITABLE)
        self.layout, self.folder = layout, folder
        self._files, self._top, self._mtime_ns = files, os.fspath(folder), mtime_ns
        self._parents, self._parents_lock = {""}, Lock()
        blank = bytes(8 * len(layout.listing.entries))
        self._inodes, self._mtimes_ns = array("Q", blank), array("q", blank)

    def take(self, piece: memoryview, offset: int) -> None:
        """Create the small files that are entirely within this piece of the archive. Pieces must not overlap.

        Raises the same errors as `finish`, after which the directory must be discarded.
        """
        begins, entries = self.layout.begins, self.layout.listing.entries
        index = self.layout.at(offset)
        index += begins[index] < offset
        while index < len(entries) and begins[index + 1] <= offset + len(piece):
            if entries[index].type == "file" and entries[index].size < COPIED_BYTES:
                self._make_small(index, piece[begins[index] - offset : begins[index + 1] - offset])
            index += 1

    def finish(self, source: Source) -> Tree:
        """Create the remaining entries. Raises OSError.

        Raises WrongBytesError if a header or padding differs from the layout, because no node could serve the same
        bytes again from the directory.
        """
        layout, small = self.layout, _SmallPieces(source)
        moved: list[tuple[int, Path]] = []  # moved last, because they also hold the start of the next entry
        for index, entry in enumerate(layout.listing.entries):
            if self._inodes[index]:
                continue
            begin, content, end = layout.begins[index], layout.contents[index], layout.begins[index + 1]
            if entry.type == "file" and entry.size < COPIED_BYTES:
                self._make_small(index, memoryview(small.read(end - begin, begin)))
                continue
            after = content + entry.size
            _require(small.read(content - begin, begin) == layout.before(index), entry)
            _require(small.read(end - after, after) == ZEROS[: end - after], entry)
            self._make_parents(entry.path)
            if entry.type == "link":
                os.symlink(entry.target, f"{self._top}/{entry.path}")
            elif entry.type == "folder":
                os.mkdir(f"{self._top}/{entry.path}", entry.mode | WRITABLE)
                self._parents.add(entry.path)
            elif (part := source.part(entry.size, content)) is not None:
                moved.append((index, part))
            else:
                self._make_file(index, partial(source.copy, size=entry.size, offset=content))
        if source.read(len(layout.end), layout.begins[-1]) != layout.end:
            raise WrongBytesError("the archive's trailer does not match its listing")
        for index, part in moved:
            self._take_part(index, part)
        set_mode(self.folder, layout.listing.mode | WRITABLE)
        set_mtime(self.folder, self._mtime_ns)
        return Tree(layout.listing, self._inodes, self._mtimes_ns, os.stat(self.folder).st_dev, {})

    def _make_small(self, index: int, piece: memoryview) -> None:
        """Create a file from its header, content and padding. This runs for thousands of files."""
        entry = self.layout.listing.entries[index]
        begin = self.layout.contents[index] - self.layout.begins[index]
        end = begin + entry.size
        matches = piece[:begin] == self.layout.before(index) and piece[end:] == ZEROS[: len(piece) - end]
        _require(matches, entry)
        self._make_parents(entry.path)
        self._make_file(index, lambda fd: _write(fd, piece[begin:end]))

    def _make_file(self, index: int, fill: Callable[[int], None]) -> None:
        entry = self.layout.listing.entries[index]
        fd = os.open(f"{self._top}/{entry.path}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, entry.mode | 0o600)
        try:
            fill(fd)
            set_mtime(fd, self._mtime_ns)
            status = os.fstat(fd)
            if status.st_mode & MODE_MASK != entry.mode:
                set_mode(fd, entry.mode)
        finally:
            os.close(fd)
        self._mtimes_ns[index], self._inodes[index] = status.st_mtime_ns, status.st_ino

    def _take_part(self, index: int, part: Path) -> None:
        entry = self.layout.listing.entries[index]
        if os.stat(part).st_size != entry.size:  # truncating always sets the mtime, also of other hard links
            os.truncate(part, entry.size)
        self._files.rename(part, Path(path := f"{self._top}/{entry.path}"))
        set_mode(path, entry.mode)
        set_mtime(path, self._mtime_ns)
        status = os.stat(path)
        self._inodes[index], self._mtimes_ns[index] = status.st_ino, status.st_mtime_ns

    def _make_parents(self, path: str) -> None:
        if path.rpartition("/")[0] not in self._parents:
            with self._parents_lock:
                make_parents(self._files, self.folder, path, self._parents)


def sync_tree(files: FileLayer, folder: Path, listing: Listing) -> None:
    """Make a directory and all entries of its listing durable. Raises OSError."""
    with opened(files, folder, os.O_RDONLY) as fd:
        if files.syncfs(fd):
            return
    folders = {folder}
    for entry in listing.entries:
        path = folder / entry.path
        folders.update(path.parents[: len(path.parts) - len(folder.parts)])
        if entry.type == "folder":
            folders.add(path)
        elif entry.type == "file":
            with opened(files, path, FILE_FLAGS) as fd:
                files.fsync(fd)
    for each in sorted(folders):
        files.fsync_dir(each)


class _SmallPieces:
    """Buffers sequential small reads from an archive."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._begin = 0
        self._bytes = b""

    def read(self, size: int, offset: int) -> bytes:
        at = offset - self._begin
        if not 0 <= at <= len(self._bytes) - size:
            self._begin, self._bytes, at = offset, self._source.read(max(size, READ_BYTES), offset), 0
        return self._bytes[at : at + size]


def _write(fd: int, content: memoryview) -> None:
    while content:  # usually one iteration
        content = content[os.write(fd, content) :]


def _require(matches: bool, entry: Entry) -> None:
    if not matches:
        raise WrongBytesError(f"the header or padding of {entry.path[:80]!r} does not match the archive's listing")


def make_parents(files: FileLayer, folder: Path, path: str, made: set[str]) -> None:
    """Create the parent directories of `path`, skipping those in `made`, the set of directories already created."""
    parent = path.rpartition("/")[0]
    if parent not in made:
        make_parents(files, folder, parent, made)
        files.mkdir(folder / parent, 0o755)
        made.add(parent)


def make_skeleton(files: FileLayer, folder: Path, listing: Listing) -> Iterator[tuple[int, Entry, str]]:
    """Create a new directory with the subdirectories and symlinks of a listing.

    Yields the index, the entry and the path of each regular file, which the caller creates.
    """
    files.mkdir(folder, WRITABLE)
    made = {""}
    for index, entry in enumerate(listing.entries):
        make_parents(files, folder, entry.path, made)
        path = f"{folder}/{entry.path}"
        if entry.type == "folder":
            os.mkdir(path, entry.mode | WRITABLE)
        elif entry.type == "link":
            os.symlink(entry.target, path)
        else:
            yield index, entry, path


def copy_range(files: FileLayer, fd: int, target_fd: int, size: int, offset: int, to: int = 0) -> None:
    """Copy a range of an archive, in the kernel if possible: a file system with shared extents then copies no data."""
    done = 0
    while done < size:
        left, at = size - done, offset + done
        try:
            count = files.copy_file_range(fd, target_fd, left, at, to + done)
        except OSError:
            count = files.pwrite(target_fd, files.pread(fd, min(COPIED_BYTES, left), at), to + done)
        if not count:
            raise WrongBytesError(f"the archive ends {left} bytes early")
        done += count


def remove_tree(folder: Path) -> None:
    """Delete a directory that the agent owns, if it exists. Raises OSError."""
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)
