"""Keeps some blocks and inodes in the data directory, so that a node with a full disk can still send its data.

The agent must record a file in its WAL and its manifest before it can send it. It frees this space only when a flush
needs it, because a program that is still writing would otherwise take it first.
"""

import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path

from storage.blobstore.disk_space import DiskUsage, disk_usage
from storage.files import FileLayer, opened

FOLDER_NAME = "spare-space"
FILE_COUNT = 32  # for the WAL's next segments, and the temp files of the last snapshots
FILE_BYTES = 512 << 10
SIZE_BYTES = FILE_COUNT * FILE_BYTES  # for the records of some thousand files, or the pages of as many commits
AMPLE_FACTOR = 4  # the files are created only if this many times their space is free


class SpareSpace:
    """Thread-safe. The methods block, and ignore errors."""

    def __init__(self, directory: Path) -> None:
        self._files = FileLayer()
        self._folder = directory / FOLDER_NAME
        self._lock = threading.Lock()
        self._is_allocated = False

    def allocate(self) -> None:
        """Create the files if they are missing and the disk can spare them."""
        with self._lock, suppress(OSError):
            if self._is_allocated or self._is_short(AMPLE_FACTOR):
                return
            self._is_allocated = True  # a file system that refuses is not asked again
            self._folder.mkdir(exist_ok=True)
            for number in range(FILE_COUNT):
                with opened(self._files, self._folder / f"{number}", os.O_WRONLY | os.O_CREAT) as fd:
                    self._files.fallocate(fd, 0, FILE_BYTES)

    def release_if_full(self) -> bool:
        """Delete the files if the disk has less room than they take, and return whether it had."""
        with self._lock:
            is_full = self._is_short(1)
            if is_full:
                shutil.rmtree(self._folder, ignore_errors=True)
                self._is_allocated = False
            return is_full

    def _is_short(self, factor: int) -> bool:
        usage = disk_usage(self._files, self._folder.parent) or DiskUsage(0, 0)
        return usage.available_bytes < factor * SIZE_BYTES or usage.inode_percent(factor * FILE_COUNT) > 100
