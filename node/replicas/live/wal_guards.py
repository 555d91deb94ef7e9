"""Keeps a program from checkpointing the agent's pages in the WAL of a replica. Everything here blocks.

The last connection to close moves the WAL into the database. That looks like a user's edit, which only a read of the
whole file can rule out. A *guard* is the read lock of an idle connection, so that no program's connection is the last.
"""

import os
from contextlib import suppress
from pathlib import Path

from node.sqlite import locks
from storage.portable.no_follow import FILE_FLAGS


class WalGuards:
    """The guards of one root. One thread at a time uses each name."""

    def __init__(self) -> None:
        self._descriptors: dict[str, int] = {}  # by name

    def take(self, stream: str, path: Path) -> None:
        """Guard a replica that has no guard. A failure only costs that read."""
        with suppress(OSError):
            fd = os.open(path, FILE_FLAGS)
            self._descriptors[stream] = fd
            locks.try_lock(fd, locks.SHARED, shared=True)

    def release(self, stream: str) -> None:
        fd = self._descriptors.pop(stream, None)
        if fd is not None:
            os.close(fd)
