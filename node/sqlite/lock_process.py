"""The process that holds a database's read lock for a scan of last resort. It imports only the standard library.

A connection that closes deletes the WAL if it can lock the database exclusively (`sqlite3WalClose` in wal.c;
sqlite.org/walformat.html, section 1.4). This process holds the two read locks of an idle connection, without SQLite,
whose first read would run a recovery under exclusive locks:

- SHARED, on the database, keeps the WAL. It delays no commit, checkpoint or restart of the WAL.
- CONNECTED, on the wal-index, keeps each next connection from rebuilding the index (`unixLockSharedMemory` in
  os_unix.c). A rebuilt index does not know of earlier checkpoints, so the WAL would never restart.

In any other journal mode, SHARED blocks commits, so it is held for a limited time.

It is a separate process so that it ends its work properly while the agent is paused, and after the agent is killed.
Its working directory is the database's. Its standard input is a socket, which the agent closes to end it.
"""

import fcntl
import os
import select
import shutil
import signal
import socket
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import quote

SHARED = (510, (1 << 30) + 2)  # the length and the start, as in `locks`
CONNECTED = (1, 128)
AGENT = 0  # the descriptor of the socket
POLL_SECONDS = 0.05
FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK


def stamp_of(name: str) -> tuple[int, int] | None:
    """Return a file's inode and mtime, or None if it does not exist."""
    with suppress(FileNotFoundError):
        status = os.lstat(name)
        return status.st_ino, status.st_mtime_ns
    return None


def is_at(fd: int, name: str) -> bool:
    stamp = stamp_of(name)
    return stamp is not None and stamp[0] == os.fstat(fd).st_ino


def has_agent_left() -> bool:
    return bool(select.select([AGENT], [], [], 0)[0])


def open_exclusively(fd: int, lock: tuple[int, int]) -> None:
    """Turn our read lock into a write lock. Raises OSError if a program has the file open in SQLite."""
    writable = os.open(f"/proc/self/fd/{fd}", os.O_RDWR)
    fcntl.lockf(writable, fcntl.LOCK_EX | fcntl.LOCK_NB, *lock)


class LockProcess:
    """Holds the lock. An OSError ends the process, which leaves the files as a killed idle connection does."""

    def __init__(self, name: str, quiet_seconds: float) -> None:
        self._name = name
        self._wal_name = f"{name}-wal"
        self._index_name = f"{name}-shm"
        self._quiet_seconds = quiet_seconds
        self._database = os.open(name, FLAGS)
        self._wal = -1  # these two are open once the index is locked
        self._index = -1
        self._unproven_index: tuple[int, int] | None = None  # its stamp when the database was locked
        self._wal_stamp: tuple[int, int] | None = None
        self._is_quiet = False  # the WAL has been unchanged for `quiet_seconds`

    def run(self, block_seconds: float) -> None:
        self._lock_database()
        self._unproven_index = stamp_of(self._index_name)
        os.write(AGENT, b"\n")
        if os.pread(self._database, 1, 18) != b"\2":  # outside WAL mode, the lock blocks commits
            select.select([AGENT], [], [], block_seconds)
            return
        self._hold()
        if self._index < 0:
            return  # no program has used the database
        if is_at(self._database, self._name):
            self._release()
        if not is_at(self._database, self._name):
            self._detach_wal()

    def _lock_database(self) -> None:
        """Wait for the end of any exclusive lock, such as that of a connection that is closing."""
        while not has_agent_left():
            with suppress(BlockingIOError):
                fcntl.lockf(self._database, fcntl.LOCK_SH | fcntl.LOCK_NB, *SHARED)
                return
            time.sleep(POLL_SECONDS / 10)
        sys.exit()

    def _lock_index(self) -> None:
        """Lock the wal-index once a connection has written it. Before that, it may be left over from a power failure.

        The lock declares the index valid. It stays valid from then on, because SHARED admits no writer without it.
        """
        if self._index >= 0 or stamp_of(self._index_name) in (None, self._unproven_index):
            return
        self._wal = os.open(self._wal_name, FLAGS)
        self._index = os.open(self._index_name, FLAGS)
        fcntl.lockf(self._index, fcntl.LOCK_SH, *CONNECTED)

    def _hold(self) -> None:
        """Wait until the agent leaves, or the database is quiet or gone."""
        written_at = time.monotonic()
        is_wanted = True
        while is_wanted:
            signal.sigtimedwait([signal.SIGIO], POLL_SECONDS)
            if not is_at(self._database, self._name):
                return
            self._lock_index()
            now = time.monotonic()
            stamp = stamp_of(self._wal_name)
            if stamp != self._wal_stamp:
                self._wal_stamp = stamp
                written_at = now
            self._is_quiet = now - written_at > self._quiet_seconds
            is_wanted = not self._is_quiet and not has_agent_left()

    def _release(self) -> None:
        """Unlock the database. A worker's next close deletes the WAL. If none comes, do that in its place."""
        self._checkpoint(self._name, closes=False)
        fcntl.lockf(self._database, fcntl.LOCK_UN, *SHARED)
        os.close(AGENT)
        stamp = stamp_of(self._wal_name)
        if not self._is_quiet or stamp != self._wal_stamp:
            fcntl.lockf(self._index, fcntl.LOCK_UN, *CONNECTED)
            self._wait_while(lambda: is_at(self._database, self._name))
        if stamp_of(self._wal_name) == stamp:
            self._checkpoint(self._name, closes=True)

    def _wait_while(self, condition: Callable[[], bool]) -> None:
        """Wait while a condition on the directory's names holds, for at most `quiet_seconds`."""
        deadline = time.monotonic() + self._quiet_seconds
        while condition() and time.monotonic() < deadline:
            signal.sigtimedwait([signal.SIGIO], POLL_SECONDS)

    def _detach_wal(self) -> None:
        """Give a renamed database its commits, and empty the WAL so that the next file at the path does not get them.

        Nothing is changed if a connection uses the WAL, or if one has deleted it together with its index.
        """
        open_exclusively(self._index, CONNECTED)  # SQLite retries after this lock, even without a busy timeout
        if not os.fstat(self._index).st_nlink:
            return
        new_path = os.readlink(f"/proc/self/fd/{self._database}")
        if is_at(self._database, new_path):
            open_exclusively(self._database, SHARED)
            with open(f"{new_path}-wal", "xb") as copy, open(self._wal, "rb", closefd=False) as wal:
                shutil.copyfileobj(wal, copy)
                copy.flush()
                os.fsync(copy)
        fcntl.lockf(self._database, fcntl.LOCK_UN, *SHARED)
        # `mv` may be about to move the WAL too.
        self._wait_while(lambda: stamp_of(self._name) is None and is_at(self._wal, self._wal_name))
        if is_at(self._wal, self._wal_name) and not is_at(self._database, self._name):
            os.truncate(f"/proc/self/fd/{self._wal}", 0)
        fcntl.lockf(self._index, fcntl.LOCK_UN, *CONNECTED)
        self._checkpoint(new_path, closes=True)

    def _checkpoint(self, path: str, closes: bool) -> None:
        """Copy the commits into the main file, which blocks no worker. With `closes`, a last close deletes the WAL.

        SQLite runs in a child, because it would take this process's locks for its own. Only the database's owner runs
        it, because the files that it creates could otherwise lock the owner out.

        Recent versions of SQLite also keep the WAL while another process holds CONNECTED (`unixIsSharingShmNode` in
        os_unix.c). This process therefore unlocks it between the child's checkpoint and the child's close.
        """
        if os.fstat(self._database).st_uid != os.geteuid() or not is_at(self._database, path):
            return
        parent, child = socket.socketpair()
        if os.fork():
            child.close()
            with parent:
                if parent.recv(1):
                    fcntl.lockf(self._index, fcntl.LOCK_UN, *CONNECTED)
            os.wait()
            return
        try:
            parent.close()
            connection = sqlite3.connect(f"file:{quote(os.fsencode(path))}?mode=rw", uri=True)
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
            if closes:
                child.send(b"\n")
                child.recv(1)
                connection.close()
        finally:
            os._exit(0)


def main(name: str, user: str, group: str, quiet_seconds: str, block_seconds: str) -> None:
    # A service manager sends SIGTERM to all processes at once, but the agent's final flush still needs the WAL.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO, signal.SIGTERM])
    with suppress(OSError):  # without SIGIO, the next poll notices a rename
        fcntl.fcntl(os.open(".", FLAGS), fcntl.F_NOTIFY, fcntl.DN_CREATE | fcntl.DN_DELETE | fcntl.DN_MULTISHOT)
    if os.geteuid() == 0 and user != "0":
        os.setgroups([])
        os.setgid(int(group))
        os.setuid(int(user))
    os.umask(~os.lstat(name).st_mode & 0o777)
    LockProcess(name, float(quiet_seconds)).run(float(block_seconds))


if __name__ == "__main__":
    with suppress(OSError):
        main(*sys.argv[1:])
