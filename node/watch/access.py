"""Opens the files of a watched directory without following symlinks, with the rights of the user who watches it.

The agent can often read more than a user of its socket can. Every check is made on an open descriptor, so replacing a
path between the check and the read gains nothing.
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

FOLDER_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
FILE_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
READ, READ_AND_SEARCH = 0o4, 0o5


class Access:
    """Reads one directory tree for `user`, which is 0 for root and the agent's user. Methods raise OSError."""

    def __init__(self, root: str, user: int) -> None:
        self.root, self.user = root, user
        self.private_to = {user} if user else set()  # the owners of what was opened and is not readable by all
        self._groups: list[int] = []
        self._root_fd = -1
        with suppress(KeyError):
            if user:
                account = pwd.getpwuid(user)
                self._groups = os.getgrouplist(account.pw_name, account.pw_gid)

    @contextmanager
    def opened(self) -> Iterator[os.stat_result]:
        """Keep the root open, so that an unmount cannot swap it during a scan, and yield its status."""
        self._root_fd = os.open(self.root, FOLDER_FLAGS)
        try:
            status = os.fstat(self._root_fd)
            if self.user not in (0, status.st_uid):
                raise PermissionError(errno.EACCES, "it belongs to another user")
            self.check(self._root_fd, status)
            above = () if self.user else (parent.stat() for parent in Path(self.root).parents)
            self.private_to.update(each.st_uid for each in above if each.st_mode & 0o011 != 0o011)
            yield status
        finally:
            os.close(self._root_fd)

    @contextmanager
    def folder(self, path: str) -> Iterator[int]:
        """Yield a descriptor of a directory below the root, which must be `opened`."""
        fd = os.open(".", FOLDER_FLAGS, dir_fd=self._root_fd)
        try:
            for name in path.split("/") if path else ():
                above, fd = fd, os.open(name, FOLDER_FLAGS, dir_fd=fd)
                os.close(above)
                self.check(fd, os.fstat(fd))
            yield fd
        finally:
            os.close(fd)

    def check(self, fd: int, status: os.stat_result) -> None:
        """Raise PermissionError unless the user could read an open file or directory."""
        needs = READ_AND_SEARCH if stat.S_ISDIR(status.st_mode) else READ
        if not self.user:
            if status.st_mode >> 3 & status.st_mode & needs != needs:
                self.private_to.add(status.st_uid)
        elif self._rights(fd, status) & needs != needs:
            raise PermissionError(errno.EACCES, "the user who watches the directory may not read it")

    def _rights(self, fd: int, status: os.stat_result) -> int:
        if status.st_uid == self.user:
            return status.st_mode >> 6
        with suppress(OSError):
            if "system.posix_acl_access" in os.listxattr(fd):  # the mode bits do not tell whom an ACL denies
                return 0
        return status.st_mode >> 3 if status.st_gid in self._groups else status.st_mode
