"""Resolves paths below a root without following symlinks.

`open_folder` opens each component relative to its parent. `FileLayer` operations take paths, so callers walk to the
directory before an operation and compare its `identity` afterwards, to detect a swap for a symlink.
"""

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from protocol.clock import is_same_mtime
from protocol.names import OWN_FOLDER, InvalidNameError, check_path, is_held
from protocol.values import Digest, Place
from storage.errors import FileGoneError, InvalidPathError, failure, storage_errors
from storage.files import FileLayer, os_error, suppress_errno
from storage.portable.no_follow import FILE_FLAGS, open_folder

FOLDER_MODE = 0o755  # users must be able to list the directories of published files


class StatSignature(NamedTuple):
    """The stat fields that show whether a file was modified or replaced."""

    device: int
    inode: int
    size: int
    mtime_ns: int


def refuse_own(relpath: str) -> None:
    if relpath.partition("/")[0] == OWN_FOLDER:
        raise InvalidPathError(f"{relpath} is inside spore's internal directory; choose a path outside it")


def signature_of(status: os.stat_result) -> StatSignature:
    return StatSignature(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


def same_file(place: Place, stamp: StatSignature) -> bool:
    """Return whether a file has the inode, size and mtime of a location, and so is assumed unchanged.

    The device is ignored, because its number changes across reboots and machines. On a mismatch, revalidation.py
    compares the content.
    """
    return place.inode == stamp.inode and place.mtime_ns == stamp.mtime_ns and place.size == stamp.size


def matches_status(place: Place, status: os.stat_result) -> bool:
    """Like `same_file`, for the result of a `stat` call."""
    return same_file(place, signature_of(status))


def is_truncated(place: Place, stamp: StatSignature) -> bool:
    """Return whether a replica shrank without a new mtime, which means disk damage and not a user's write."""
    return (
        place.published and (place.inode, place.mtime_ns) == (stamp.inode, stamp.mtime_ns) and stamp.size < place.size
    )


def looks_like(place: Place, stamp: StatSignature) -> bool:
    """Return whether size and mtime match, as in a restored backup. Archivers may round to seconds or a float.

    Only spore writes private files, so one with another inode was copied, and its mtime does not matter.
    """
    is_copy = place.private and place.inode != stamp.inode and not is_held(place.path)
    return (is_same_mtime(stamp.mtime_ns, place.mtime_ns) or is_copy) and place.size == stamp.size


def place_of(path: str, digest: Digest, stamp: StatSignature, published: bool = False) -> Place:
    """Build the location for a path relative to the root. Paths inside `.spore` are private."""
    private = path.partition("/")[0] == OWN_FOLDER
    return Place(path, digest, stamp.device, stamp.inode, stamp.size, stamp.mtime_ns, private, published)


@dataclass(frozen=True, slots=True)
class Folder:
    """A directory that was reached without following symlinks. `identity` is its device and inode."""

    path: Path
    identity: tuple[int, int]


def checked_parts(relpath: str) -> list[str]:
    """Split a relative path. Raises InvalidPathError if it is absolute, too long, unprintable or contains `..`."""
    try:
        return check_path(relpath).split("/")
    except InvalidNameError as refused:
        raise InvalidPathError(str(refused)) from refused


def walk(files: FileLayer, root: Path, parts: list[str], make: bool = False) -> Folder:
    """Walk to a directory below the root. With `make`, durably create missing components."""
    with opened_folder(files, root, parts, make) as (_, folder):
        return folder


def path_below(files: FileLayer, root: Path, relpath: str, make: bool = False) -> Path:
    """Return a relative path's absolute form, after checking it and walking to its parent. Raises InvalidPathError."""
    *parents, name = checked_parts(relpath)
    return walk(files, root, parents, make).path / name


@contextmanager
def opened_folder(files: FileLayer, root: Path, parts: list[str], make: bool = False) -> Iterator[tuple[int, Folder]]:
    """Walk to a directory like `walk`, and also yield a descriptor of it."""

    def create(_parent_fd: int, names: Sequence[str]) -> None:
        ensure_folder(files, root.joinpath(*names), FOLDER_MODE)  # another thread may create it concurrently

    root_fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)  # the operator may have made the root a symlink
    try:
        fd = open_folder(root_fd, parts, create=create if make else None)
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENOTDIR):
            raise
        where = f"{error.filename!r} in {'/'.join(parts)!r}"
        message = f"{where} is a link or a file, not a directory; spore follows no links below the root"
        raise InvalidPathError(message) from error
    finally:
        os.close(root_fd)
    try:
        status = os.fstat(fd)
        yield fd, Folder(root.joinpath(*parts), (status.st_dev, status.st_ino))
    finally:
        os.close(fd)


def open_below(files: FileLayer, root: Path, relpath: str) -> tuple[int, os.stat_result]:
    """Open a regular file below the root for reading. Raises FileGoneError, InvalidPathError or StorageFailedError."""
    parts = checked_parts(relpath)
    not_regular = f"{relpath} is not a regular file; only plain files are artifacts"
    try:
        folder = walk(files, root, parts[:-1])
        fd = files.open(folder.path / parts[-1], FILE_FLAGS)
    except FileNotFoundError as error:
        raise FileGoneError(f"{relpath} no longer exists") from error
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.ENXIO):
            raise InvalidPathError(not_regular) from error
        raise failure(error, f"open {relpath}") from error
    try:
        with storage_errors(f"open {relpath}"):
            status = files.fstat(fd)
            if not stat.S_ISREG(status.st_mode):
                raise InvalidPathError(not_regular)
            if walk(files, root, parts[:-1]).identity != folder.identity:
                raise InvalidPathError(f"the directory of {relpath} was replaced while the file was opened; try again")
    except BaseException:
        files.close(fd)
        raise
    return fd, status


def entry_status(files: FileLayer, path: Path) -> os.stat_result | None:
    try:
        return files.lstat(path)
    except FileNotFoundError:
        return None


def rename_new_folder(files: FileLayer, source: Path, target: Path) -> None:
    """Move a directory to an unused path. Raises FileExistsError, also where the rename cannot check that."""
    with suppress_errno(errno.EINVAL):
        files.rename_new(source, target)
        return
    if entry_status(files, target) is not None:
        raise os_error(errno.EEXIST, str(target))
    files.rename(source, target)  # on NFS; at worst this replaces an empty directory


def ensure_folder(files: FileLayer, path: Path, mode: int = 0o700) -> None:
    """Durably create one directory, unless it exists."""
    with suppress(FileExistsError):
        files.mkdir(path, mode)
    files.fsync_dir(path.parent)


def create_if_missing(files: FileLayer, folder: Path) -> None:
    """Like `ensure_folder`, but without a sync if the directory exists."""
    with suppress(FileExistsError):
        files.mkdir(folder)
        files.fsync_dir(folder.parent)


def remove_if_there(files: FileLayer, path: Path) -> bool:
    try:
        files.unlink(path)
    except FileNotFoundError:
        return False
    return True


def discard_temp_file(files: FileLayer, path: Path) -> None:
    """Remove a temp file, ignoring errors: the next start removes leftovers."""
    with suppress(OSError):
        files.unlink(path)
