"""A file layer without reflinks."""

import errno

from storage.files import FileLayer


class PlainFiles(FileLayer):
    """A file system without reflinks, so that tests behave the same on every machine."""

    def reflink(self, source_fd: int, target_fd: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "no reflink here")
