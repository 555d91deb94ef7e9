"""Tests what a path is, and raises OSError if the file system cannot tell.

`Path.exists` and its relatives return False after any error, and `Path.glob` finds nothing. A stale mount or a failing
disk would then pass for a missing file, which spore might replace, or leave out of a safety check.
"""

import errno
import os
import stat
from pathlib import Path

ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
EUCLEAN = 117  # Linux's file systems report corruption with it; `errno` lacks it on macOS
# For calls that fail in many harmless ways. These errors mean a failing disk, a wrong checksum, corruption, a stale
# mount, an unreachable file server, or a FUSE server that has ended.
DISK_FAULTS = (errno.EIO, errno.EBADMSG, EUCLEAN, errno.ESTALE, errno.ETIMEDOUT, errno.EHOSTDOWN, errno.ENOTCONN)


def exists(path: Path | str) -> bool:
    return _mode_of(path) != 0


def is_visible(path: Path | str) -> bool:
    """Like `exists`, but a path in a directory that this user may not enter counts as missing."""
    try:
        return exists(path)
    except PermissionError:
        return False


def may_exist(path: Path | str) -> bool:
    """Like `os.path.lexists`, but True if the file system cannot tell. Use it where absence permits a deletion."""
    try:
        return _mode_of(path, follow_symlinks=False) != 0
    except OSError as error:
        return error.errno != errno.ENAMETOOLONG


def is_dir(path: Path | str) -> bool:
    return stat.S_ISDIR(_mode_of(path))


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode_of(path))


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode_of(path, follow_symlinks=False))


def entries(folder: Path) -> list[Path]:
    """Return the paths in a directory, or none if there is no such directory."""
    return list(folder.iterdir()) if is_dir(folder) else []


def _mode_of(path: Path | str, follow_symlinks: bool = True) -> int:
    """Return a file's type and permissions, or 0 if there is no such file."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file's name has a null character
        return 0
    except OSError as error:
        if error.errno in ABSENT:
            return 0
        raise
