"""Lock files by which the nodes of a shared root change a replica in turn.

The kernel's locks do not suffice. Some mounts keep them on each host, and NFS 3 keeps those of a dead host until it
reboots (nfs(5), "Using file locks with NFS"). A lock is therefore a file that is created with O_EXCL. Its holder
renews its modification time, and another node deletes it once that time has stopped changing. No clocks are compared.
"""

import errno
import os
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from protocol.names import path_key
from protocol.values import NodeId
from storage.errors import FileChangingError
from storage.files import suppress_errno
from storage.portable.no_follow import FILE_FLAGS

WAIT_SECONDS_MAX = 2.0  # most updates take milliseconds, and a frozen node must not block the others' threads
POLL_SECONDS = 0.02
RENEW_SECONDS = 1.0
ABANDONED_SECONDS = 10.0  # without a renewal; some file systems have times in steps of 2 s
HOLDER_BYTES_MAX = 96  # a node name of at most 63 characters, and the nonce


class _State(NamedTuple):
    """A lock file's content and time."""

    holder: bytes
    mtime_ns: int


class MemberLocks:
    """The locks of one agent. Thread-safe; blocks; raises FileChangingError and OSError."""

    def __init__(self, folder: Path, node: NodeId) -> None:
        self._folder = folder
        self._node = node.encode()
        self._holder = f"{node} {secrets.token_hex(8)}".encode()
        self._held: set[Path] = set()
        self._guard = threading.Lock()
        self._sightings: dict[Path, tuple[_State, float]] = {}  # other nodes' locks, and since when they are unchanged

    @contextmanager
    def holding(self, key: str) -> Iterator[None]:
        """Exclude the other nodes and threads that lock the same key."""
        path = self._path(key)
        self._acquire(path)
        released = threading.Event()
        try:
            threading.Thread(target=_renew, args=(path, released), name="lock", daemon=True).start()
            yield
        finally:
            released.set()
            with suppress(OSError):  # a lock that stays is abandoned
                if self._is_ours(path):
                    path.unlink()
            self._held.remove(path)

    def confirm(self, key: str) -> None:
        """Raise if another node has broken a lock of ours, as it does while this host is frozen or cut off."""
        path = self._path(key)
        if path in self._held and not self._is_ours(path):
            raise FileChangingError("another node of this root has taken over the replica; will retry")

    def _path(self, key: str) -> Path:
        return self._folder / f"{path_key(key)}.lock"

    def _is_ours(self, path: Path) -> bool:
        state = _read(path)
        return state is not None and state.holder == self._holder

    def _acquire(self, path: Path) -> None:
        until = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            is_last_attempt = time.monotonic() >= until
            if self._try_acquire(path, may_break=is_last_attempt):
                return
            if is_last_attempt:
                raise FileChangingError("another node of this root is updating the replica; will retry")
            time.sleep(POLL_SECONDS)

    def _try_acquire(self, path: Path, *, may_break: bool) -> bool:
        """`may_break` follows a wait, in which a holder can renew its lock after an outage of the server."""
        with self._guard:
            if path in self._held:
                return False
            self._held.add(path)
        is_acquired = False
        try:
            is_acquired = self._create(path) or (self._delete_if_abandoned(path, may_break) and self._create(path))
        finally:
            if is_acquired:
                self._sightings.pop(path, None)
            else:
                self._held.remove(path)
        return is_acquired

    def _create(self, path: Path) -> bool:
        try:
            with path.open("xb") as file:
                file.write(self._holder)
        except FileExistsError:
            return False
        return True

    def _delete_if_abandoned(self, path: Path, may_break: bool) -> bool:
        """Return whether the lock is gone. One with our node's name is that of an agent that was killed."""
        state = _read(path)
        if state is None:
            return True
        now = time.monotonic()
        seen, since = self._sightings.get(path, (None, now))
        if seen != state:
            since = now
            self._sightings[path] = (state, now)
        is_own = state.holder.partition(b" ")[0] == self._node
        if is_own or (may_break and now - since >= ABANDONED_SECONDS):
            path.unlink(missing_ok=True)
            return True
        return False


def _read(path: Path) -> _State | None:
    """Opening the file makes an NFS client ask the server (nfs(5), "Close-to-open cache consistency")."""
    # ESTALE: another host has deleted the file.
    with suppress(FileNotFoundError), open(os.open(path, FILE_FLAGS), "rb") as file, suppress_errno(errno.ESTALE):
        return _State(file.read(HOLDER_BYTES_MAX), os.fstat(file.fileno()).st_mtime_ns)
    return None


def _renew(path: Path, released: threading.Event) -> None:
    while not released.wait(RENEW_SECONDS):
        with suppress(OSError):
            os.utime(path)
