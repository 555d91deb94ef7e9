"""Keeps the files that the agent reads on NFS from blocking the removal of their directories. Everything blocks.

If a program deletes a name under which its host has a file open, the NFS client only renames it to `.nfs…`, so `rmdir`
fails (nfs_unlink in fs/nfs/dir.c). Other names of the file do not count. To *detach* a descriptor is to reopen its file
through a hard link in a directory of spore's. That changes the file's ctime. After an error, it stays as it was.
"""

import os
import secrets
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from storage.portable.descriptors import open_descriptor
from storage.portable.file_systems import is_on_nfs
from storage.portable.no_follow import FILE_FLAGS, FOLDER_FLAGS

BYTES_MIN = 1 << 20  # a smaller file is read in about the time that a link takes
KEPT_MAX = 4  # open files of one directory, whose readers are at most a few chunks apart

_folders: dict[int, Path] = {}  # by device


def use_folder(folder: Path) -> None:
    """If a store's directory is on NFS, make this process put its links there, and delete those of a crash."""
    with suppress(OSError), open_descriptor(folder.parents[1], FOLDER_FLAGS) as own_fd:
        if is_on_nfs(own_fd):
            folder.parent.mkdir(exist_ok=True)
            folder.mkdir(0o700, exist_ok=True)
            _folders[os.fstat(own_fd).st_dev] = folder
            for leftover in folder.iterdir():
                leftover.unlink()


def detach(fd: int, bytes_min: int = BYTES_MIN) -> bool:
    """Detach a read-only descriptor of a file in the store, for as long as it stays open. Return whether it is."""
    with suppress(OSError):
        if _folders and os.fstat(fd).st_size >= bytes_min and (other := _reopen(fd)) is not None:
            _replace(fd, other)
            return True
    return False


def open_detached(path: str) -> int:
    """Open a file for reading. Unlike `detach`, this releases none of the process's POSIX locks on it (fcntl(2))."""
    if _folders and sys.platform == "linux":
        with suppress(OSError), open_descriptor(path, os.O_PATH | os.O_NOFOLLOW) as handle:
            if (fd := _reopen(handle)) is not None:
                return fd
    return os.open(path, FILE_FLAGS)


@contextmanager
def detached(fd: int, path: Path, link: Path, folder_fd: int) -> Iterator[bool]:
    """Detach a descriptor during a block, by a link in an open directory. Yields whether that has succeeded.

    The ctime is final once the block ends. With `detach`, it changes again some time after the descriptor is closed.
    """
    with ExitStack() as stack:
        is_detached = False
        with suppress(OSError):
            os.link(f"/proc/self/fd/{fd}", link.name, dst_dir_fd=folder_fd)
            stack.callback(_attach, fd, path, link.name, folder_fd)
            _replace(fd, os.open(link.name, FILE_FLAGS, dir_fd=folder_fd))
            is_detached = True
        yield is_detached


def _attach(fd: int, path: Path, link_name: str, folder_fd: int) -> None:
    with suppress(OSError), open_descriptor(path, FILE_FLAGS) as original:
        if os.path.sameopenfile(fd, original):
            os.dup2(original, fd, inheritable=False)
    with suppress(OSError):
        os.unlink(link_name, dir_fd=folder_fd)


class KeptFiles:
    """Opens the files of one directory for each read. A detached one stays open, to spare the link. Thread-safe."""

    def __init__(self) -> None:
        self._fds: dict[str, int] = {}
        self._lock = threading.Lock()
        weakref.finalize(self, _close_all, self._fds)

    def open(self, path: str) -> int:
        """Return a new descriptor. Raises OSError."""
        if not _folders:
            return os.open(path, FILE_FLAGS)
        with self._lock:
            if path in self._fds:
                return os.dup(self._fds[path])
            fd = os.open(path, FILE_FLAGS)
            if detach(fd):
                self._fds[path] = os.dup(fd)
            if len(self._fds) > KEPT_MAX:
                os.close(self._fds.pop(next(iter(self._fds))))
            return fd

    def close(self) -> None:
        with self._lock:
            _close_all(self._fds)


def _close_all(fds: dict[str, int]) -> None:
    while fds:
        os.close(fds.popitem()[1])


def _reopen(fd: int) -> int | None:
    """Open a file through a link, and delete that. The client then keeps the link as `.nfs…` until the file closes."""
    folder = _folders.get(os.fstat(fd).st_dev)
    if folder is None or os.readlink(f"/proc/self/fd/{fd}").startswith(f"{folder.parents[1].resolve()}/"):
        return None  # no program deletes spore's own directories
    name = secrets.token_hex(8)
    with open_descriptor(folder, FOLDER_FLAGS) as folder_fd:
        os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=folder_fd)  # see AT_SYMLINK_FOLLOW in link(2)
        try:
            return os.open(name, FILE_FLAGS, dir_fd=folder_fd)
        finally:
            with suppress(OSError):
                os.unlink(name, dir_fd=folder_fd)


def _replace(fd: int, other: int) -> None:
    os.dup2(other, fd, inheritable=False)
    os.close(other)
