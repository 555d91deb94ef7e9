"""A folder that no link leads out of: whatever lies below it is reached by descriptors, one name at a time."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress

from node.mirror.endpoint.disk import SQLITE_HEADER, SQLITE_LOGS

LISTING = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a pipe in the place of a file keeps nobody waiting
_PASSING = LISTING | getattr(os, "O_PATH", 0)  # folders above may be closed to listing
ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def joined(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name


def is_gits(path: str) -> bool:
    """Whether it is git's bookkeeping, and none of the contents that git, LFS or annex keep."""
    return "/.git/" in f"/{path}" and "/objects/" not in path


def descend(start: int | None, path: str, make: bool = False) -> int:
    """A descriptor of the folder at `path`, below `start` or below "/". Raises OSError, at a link too."""
    at = os.open("/", _PASSING) if start is None else os.dup(start)
    try:
        for name in filter(None, path.split("/")):
            if make:
                with suppress(FileExistsError):
                    os.mkdir(name, dir_fd=at)
            above, at = at, os.open(name, _PASSING, dir_fd=at)
            os.close(above)
        return os.open(".", LISTING, dir_fd=at)
    finally:
        os.close(at)


class Folder:
    """Owns its descriptor; for one thread. With `only`, every path means the one file of that name."""

    def __init__(self, descriptor: int, only: str = "") -> None:
        self.descriptor, self._only = descriptor, only
        self._last: tuple[str, int] | None = None  # paths mostly come folder by folder

    def __enter__(self) -> Folder:
        return self

    def __exit__(self, *_: object) -> None:
        self.forget()
        os.close(self.descriptor)

    def forget(self) -> None:
        """Folders may have been moved."""
        if self._last:
            os.close(self._last[1])
        self._last = None

    def inner(self, path: str) -> int:
        """A descriptor of a folder below, good until the next call."""
        if not path:
            return self.descriptor
        if self._last is None or self._last[0] != path:
            self.forget()
            self._last = path, descend(self.descriptor, path)
        return self._last[1]

    def at(self, path: str) -> tuple[int, str]:
        above, _, name = (self._only or path).rpartition("/")
        return self.inner(above), name

    def status(self, path: str) -> os.stat_result | None:
        """None where nothing is. Raises OSError where that is not known."""
        try:
            above, name = self.at(path)
            return os.lstat(name, dir_fd=above)
        except OSError as error:
            if error.errno in ABSENT:
                return None
            raise

    def open(self, path: str) -> int:
        above, name = self.at(path)
        return os.open(name, READING, dir_fd=above)

    def target(self, path: str) -> str:
        above, name = self.at(path)
        return os.readlink(name, dir_fd=above)

    def is_database(self, path: str) -> bool:
        with suppress(OSError):
            status = self.status(path)
            if status and stat.S_ISREG(status.st_mode):
                with open(self.open(path), "rb", buffering=0) as file:
                    return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
        return False

    def has_log(self, path: str) -> bool:
        """Whether this is an SQLite database of which a part may stand in a file beside it."""
        above, name = self.at(path)
        return any(os.access(name + log, os.F_OK, dir_fd=above) for log in SQLITE_LOGS) and self.is_database(path)
