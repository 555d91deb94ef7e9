"""Opens the files of a watched directory without following symlinks, with the rights of the user who watches it.

The agent can often read more than a user of its socket can. Every check is made on an open descriptor, so replacing a
path between the check and the read gains nothing.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.base.files.paths import name_of
from storage.errors import FileChangingError
from storage.portable.descriptors import open_descriptor
from storage.portable.link_targets import groups_of, has_acl
from storage.portable.no_follow import FILE_FLAGS, FOLDER_FLAGS, open_folder
from storage.portable.scan import DEPTH_MAX

READ = 0o4
READ_AND_SEARCH = 0o5
SEARCH_BY_ALL = 0o011  # the bits of the group and of others


class Access:
    """Reads one directory tree for `user`, which is 0 for root and the agent's user. Methods raise OSError."""

    def __init__(self, root: str, user: int) -> None:
        self.root = root
        self.user = user
        self.private_to = {user} if user else set()  # the owners of what was opened and is not readable by all
        self._groups = groups_of(user) if user else []
        self._root_fd = -1

    @contextmanager
    def opened(self) -> Iterator[os.stat_result]:
        """Keep the root open, so that an unmount cannot swap it during a scan, and yield its status.

        Raises PermissionError unless the root still belongs to the user, who must also be able to read it.
        """
        with open_descriptor(self.root, FOLDER_FLAGS) as self._root_fd:
            status = os.fstat(self._root_fd)
            if self.user not in (0, status.st_uid):
                raise PermissionError(errno.EACCES, "it belongs to another user")
            self.check(self._root_fd, status)
            if not self.user:
                self._note_private_parents()
            yield status

    def _note_private_parents(self) -> None:
        """Make the snapshots private to the owner of each directory above the root that not every user may enter."""
        for parent in Path(self.root).parents:
            status = parent.stat()
            if status.st_mode & SEARCH_BY_ALL != SEARCH_BY_ALL:
                self.private_to.add(status.st_uid)

    @contextmanager
    def folder(self, path: str) -> Iterator[int]:
        """Yield a descriptor of a directory below the `opened` root. The user must be able to read each on the way."""
        names = path.split("/") if path else ()
        if len(names) > DEPTH_MAX:
            raise OSError(errno.ENAMETOOLONG, f"it is nested more than {DEPTH_MAX} levels deep")
        fd = open_folder(self._root_fd, names, check=lambda each: self.check(each, os.fstat(each)))
        try:
            yield fd
        finally:
            os.close(fd)

    @contextmanager
    def file(self, folder_fd: int | None, path: str) -> Iterator[tuple[int, os.stat_result]]:
        """Yield the descriptor and the status of a file in an open directory, or else at an absolute path.

        Raises FileChangingError if it is no longer a regular file.
        """
        with open_descriptor(path if folder_fd is None else name_of(path), FILE_FLAGS, dir_fd=folder_fd) as fd:
            status = os.fstat(fd)
            if not stat.S_ISREG(status.st_mode):
                raise FileChangingError(f"{path} was replaced")
            self.check(fd, status)
            yield fd, status

    def check(self, fd: int, status: os.stat_result) -> None:
        """Raise PermissionError unless the user could read an open file or directory.

        Root and the agent's user may read anything. If not every user could, the owner is noted in `private_to`, so
        that a restore does not reveal the file to others.
        """
        needed = READ_AND_SEARCH if stat.S_ISDIR(status.st_mode) else READ
        if not self.user:
            rights_of_all = (status.st_mode >> 3) & status.st_mode  # of both the group and others
            if rights_of_all & needed != needed:
                self.private_to.add(status.st_uid)
        elif self._rights(fd, status) & needed != needed:
            raise PermissionError(errno.EACCES, "the user who watches the directory may not read it")

    def _rights(self, fd: int, status: os.stat_result) -> int:
        """Return a file's mode, shifted so that its lowest three bits are those that apply to the user.

        Another user's file with an ACL grants nothing, because its mode does not tell whom the ACL denies.
        """
        if status.st_uid == self.user:
            return status.st_mode >> 6
        if has_acl(fd):
            return 0
        return status.st_mode >> 3 if status.st_gid in self._groups else status.st_mode
