"""Paths below a root, walked so that no symbolic link leads out of it.

Every component is opened with O_NOFOLLOW relative to the descriptor of the one before. Changes of names go through
the `FileLayer`, which speaks of paths; whoever makes one walks the folder before and compares `identity` afterwards,
so that a folder exchanged for a link in between is noticed.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from protocol.names import OWN_FOLDER, InvalidNameError, check_path
from protocol.values import Digest, Place
from storage.errors import FileGoneError, InvalidPathError, failure
from storage.files import FileLayer

FOLDER_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
FILE_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # O_NONBLOCK: a FIFO of that name must not hold us up
SECOND_NS = 1_000_000_000
ROUNDED_NS = 1_000  # a time in seconds as a floating-point number is right to a quarter of a microsecond
FOLDER_MODE = 0o755  # folders of published files are the users'; they read and list them


class Stamp(NamedTuple):
    """One state of one file."""

    device: int
    inode: int
    size: int
    mtime_ns: int


def refuse_own(relpath: str) -> None:
    """Raises InvalidPathError for what is no artifact's place."""
    if relpath.partition("/")[0] == OWN_FOLDER:
        raise InvalidPathError(f"{relpath} lies in spore's own folder; artifacts lie elsewhere")


def stamp_of(status: os.stat_result) -> Stamp:
    return Stamp(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


def same_file(place: Place, stamp: Stamp) -> bool:
    """Whether nobody has written to the file of a place: then its bytes are taken to be the same.

    The device does not count: its number changes with a reboot, and with the machine that a disk is attached to. Where
    this says no, the bytes decide (see revalidation.py).
    """
    return place.inode == stamp.inode and place.mtime_ns == stamp.mtime_ns and place.size == stamp.size


def is_truncated(place: Place, stamp: Stamp) -> bool:
    """Return whether a replica has lost its end through damage. A program's write would have changed its mtime."""
    return (
        place.published and (place.inode, place.mtime_ns) == (stamp.inode, stamp.mtime_ns) and stamp.size < place.size
    )


def looks_like(place: Place, stamp: Stamp) -> bool:
    """Whether another file may be a copy of the one at a place: a restored backup, or a user's that has its time.

    Of that time some archives keep the seconds only, and others lose what a floating-point number cannot hold.
    """
    since_ns = place.mtime_ns - stamp.mtime_ns
    same_time = abs(since_ns) < ROUNDED_NS or (not stamp.mtime_ns % SECOND_NS and 0 < since_ns < SECOND_NS)
    return same_time and place.size == stamp.size


def place_of(path: str, digest: Digest, stamp: Stamp, published: bool = False) -> Place:
    """The place of a digest at a path relative to the root; what lies in our own folder is private."""
    private = path.partition("/")[0] == OWN_FOLDER
    return Place(path, digest, stamp.device, stamp.inode, stamp.size, stamp.mtime_ns, private, published)


@dataclass(frozen=True, slots=True)
class Folder:
    """A folder that was reached without following a link: `path` for the file layer, `identity` to compare later."""

    path: Path
    identity: tuple[int, int]


def checked_parts(relpath: str) -> list[str]:
    """The components of a relative path; raises InvalidPathError for `..`, absolute, over-long and unprintable ones."""
    try:
        return check_path(relpath).split("/")
    except InvalidNameError as refused:
        raise InvalidPathError(str(refused)) from refused


def walk(files: FileLayer, root: Path, parts: list[str], make: bool = False) -> Folder:
    """Reach the folder `parts` below the root, making what is missing (each one durable in its parent) on request."""
    here = root
    fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)  # the root itself may well be a link: the operator chose it
    try:
        for part in parts:
            below = _enter(fd, part, "/".join(parts), make_at=(files, here) if make else None)
            os.close(fd)
            fd, here = below, here / part
        status = os.fstat(fd)
        return Folder(here, (status.st_dev, status.st_ino))
    finally:
        os.close(fd)


def _enter(fd: int, part: str, whole: str, make_at: tuple[FileLayer, Path] | None) -> int:
    try:
        return os.open(part, FOLDER_FLAGS, dir_fd=fd)
    except FileNotFoundError:
        if make_at is None:
            raise
    except OSError as error:
        raise _refusal(error, part, whole) from error
    files, parent = make_at
    with suppress(FileExistsError):  # somebody else made it just now
        files.mkdir(parent / part, FOLDER_MODE)
    files.fsync_dir(parent)
    try:
        return os.open(part, FOLDER_FLAGS, dir_fd=fd)
    except OSError as error:
        raise _refusal(error, part, whole) from error


def _refusal(error: OSError, part: str, whole: str) -> Exception:
    if error.errno in (errno.ELOOP, errno.ENOTDIR):
        return InvalidPathError(
            f"{part!r} in {whole!r} is a link or a file, not a folder; nothing is followed out of the root"
        )
    return error


def open_below(files: FileLayer, root: Path, relpath: str) -> tuple[int, os.stat_result]:
    """Open a regular file below the root for reading. Raises FileGoneError, InvalidPathError or StorageFailedError."""
    parts = checked_parts(relpath)
    try:
        folder = walk(files, root, parts[:-1])
        fd = files.open(folder.path / parts[-1], FILE_FLAGS)
    except FileNotFoundError as error:
        raise FileGoneError(f"{relpath} is not there any more") from error
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.ENXIO):
            raise InvalidPathError(f"{relpath} is not a regular file; only plain files are artifacts") from error
        raise failure(error, f"open {relpath}") from error
    try:
        status = files.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise InvalidPathError(f"{relpath} is not a regular file; only plain files are artifacts")
        if walk(files, root, parts[:-1]).identity != folder.identity:
            raise InvalidPathError(f"the folder of {relpath} was exchanged while it was opened; try again")
    except OSError as error:
        files.close(fd)
        raise failure(error, f"open {relpath}") from error
    except InvalidPathError:
        files.close(fd)
        raise
    return fd, status


def entry_status(files: FileLayer, path: Path) -> os.stat_result | None:
    """The entry itself, a link not followed; None when there is none."""
    try:
        return files.lstat(path)
    except FileNotFoundError:
        return None


def ensure_folder(files: FileLayer, path: Path, mode: int = 0o700) -> None:
    """Make one folder of our own durably, unless it is there."""
    with suppress(FileExistsError):
        files.mkdir(path, mode)
    files.fsync_dir(path.parent)


def remove_if_there(files: FileLayer, path: Path) -> bool:
    """Unlink a file of our own; whether there was one."""
    try:
        files.unlink(path)
    except FileNotFoundError:
        return False
    return True


def discard_temp_file(files: FileLayer, path: Path) -> None:
    """Remove a draft if it is still there. One that cannot be removed means nothing, and the next start clears it."""
    with suppress(OSError):
        files.unlink(path)
