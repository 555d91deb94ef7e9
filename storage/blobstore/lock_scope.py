"""Finds out whether the hosts of a shared root see each other's file locks, which SQLite's readers rely on.

Two nodes that have found each other's marker run a test. Each locks a file of its own, and asks the kernel whether
the other's file is locked. Without a result, the mount's type and options decide.
"""

import fcntl
import os
import struct
import sys
from contextlib import suppress
from enum import StrEnum, auto
from pathlib import Path

from protocol.values import NodeId
from storage.blobstore.store import Store
from storage.portable.no_follow import FILE_FLAGS

F_OFD_GETLK = 36  # from asm-generic/fcntl.h; not every build of Python has the name
F_OFD_SETLK = 37
_FLOCK = struct.Struct("hhqqi4x")
_FIRST_BYTE = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
CONTENT_BYTES_MAX = 256


class LockScope(StrEnum):
    """The hosts that a lock on a file of the root excludes."""

    ALL_HOSTS = auto()
    ONE_HOST = auto()
    UNKNOWN = auto()


def lock_scope(store: Store) -> LockScope:
    """Return how far the root's locks reach. A failed test counts until its node has restarted and passed one."""
    results = list(store.lock_tests.values())
    if results:
        return LockScope.ALL_HOSTS if all(results) else LockScope.ONE_HOST
    mount = store.mount
    if not mount.is_shared_volume:
        return LockScope.ALL_HOSTS
    if mount.type not in ("nfs", "nfs4"):
        return LockScope.UNKNOWN
    # The kernel always shows `local_lock`, and `nolock` implies `all` (nfs(5); nfs_show_mount_options, fs/nfs/super.c).
    is_local = {"local_lock=all", "local_lock=posix"} & set(mount.options.split(","))
    return LockScope.ONE_HOST if is_local else LockScope.ALL_HOSTS


class LockTest:
    """This node's half of a test with one peer. The nonces of both runs name its files. Blocks."""

    def __init__(self, store: Store, nonce: bytes, peer: NodeId, peer_nonce: bytes) -> None:
        self._store = store
        self._peer = peer
        self._own_file = store.claims / f"{nonce.hex()}-{peer_nonce.hex()}.test"
        self._peer_file = store.claims / f"{peer_nonce.hex()}-{nonce.hex()}.test"
        self._fd: int | None = None

    def begin(self) -> None:
        """Lock our file, and then write this kernel's boot id to it. Raises OSError."""
        self._fd = os.open(self._own_file, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644)
        with suppress(OSError):  # the peer then finds no lock, which is the right result
            if sys.platform == "linux":
                fcntl.fcntl(self._fd, F_OFD_SETLK, _FIRST_BYTE)
        os.write(self._fd, _boot_id())
        os.fsync(self._fd)

    def examine(self) -> bool:
        """Test the peer's lock, and note the result in the store. Return False if the peer's file is not there yet."""
        with suppress(OSError):
            os.close(os.open(self._store.claims, os.O_RDONLY))  # prompts an NFS client to refresh its cache
            with open(os.open(self._peer_file, FILE_FLAGS), "rb") as file:
                boot_id = file.read(CONTENT_BYTES_MAX)
                is_locked = _is_locked(file.fileno())
            if not (boot_id and self._peer_file.read_bytes()):  # the peer may not have held its lock
                return False
            if is_locked and boot_id == _boot_id():  # one kernel says nothing about other hosts
                self._store.lock_tests.pop(self._peer, None)
            else:
                self._store.lock_tests[self._peer] = is_locked
            return True
        return False

    def end(self) -> None:
        """Empty our file before its lock ends, because the peer's host may have its name in a cache."""
        if self._fd is not None:
            with suppress(OSError), open(self._fd, "wb") as file:
                file.truncate(0)
                self._own_file.unlink()


def _is_locked(fd: int) -> bool:
    with suppress(OSError):
        if sys.platform == "linux":
            kind, *_ = _FLOCK.unpack(fcntl.fcntl(fd, F_OFD_GETLK, _FIRST_BYTE))
            return bool(kind != fcntl.F_UNLCK)
    return False


def _boot_id() -> bytes:
    with suppress(OSError):
        return BOOT_ID_FILE.read_bytes()
    return b"unknown"
