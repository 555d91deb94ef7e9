"""Starts and ends the process that keeps a database's WAL in place while its workers reconnect (`wal_keeper`)."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress

from node.ingest.sqlite import wal_keeper
from node.ingest.sqlite.header import HEADER_BYTES, is_wal_mode

QUIET_SECONDS = 4.5  # then a checkpoint lets the WAL restart, so the follower must have read it long before
IDLE_SECONDS = 120.0  # then the WAL is released, and the next commit costs a full scan
PAUSE_SECONDS = 0.5  # replaces both for one scan, because the program may have closed the database for good
ANSWER_SECONDS = 2.0  # for taking or releasing the lock; a program in exclusive mode never admits it
SMALL_BYTES_MAX = 1 << 20  # a scan of such a database costs less than a process


class IdleConnection:
    """The idle connection to one database. Its methods block, and one thread at a time may call them."""

    def __init__(self) -> None:
        self.is_wal_mode = False  # at the last `update`
        self._keeper: tuple[socket.socket, threading.Thread] | None = None  # the thread waits for its process

    @property
    def is_open(self) -> bool:
        keeper = self._keeper
        return keeper is not None and keeper[1].is_alive()

    def update(self, fd: int, path: str, is_wanted: bool) -> None:
        """Note the journal mode of the database that is open as `fd`, and keep its WAL if that is wanted and useful."""
        self.is_wal_mode = is_wal_mode(os.pread(fd, HEADER_BYTES, 0))
        if is_wanted and self.is_open:
            return
        self.close()
        status = os.fstat(fd)
        if is_wanted and self.is_wal_mode and status.st_size > SMALL_BYTES_MAX:
            with suppress(OSError):  # full scans still find the changes
                self._open(path, status, (QUIET_SECONDS, IDLE_SECONDS, 0))

    def lock_for_scan(self, path: str, block_seconds: float) -> None:
        """Keep the WAL until the workers pause. In another journal mode, block commits for at most `block_seconds`."""
        with suppress(OSError):  # the scan does not rely on the lock
            self._open(path, os.stat(path), (PAUSE_SECONDS, PAUSE_SECONDS, block_seconds))

    def _open(self, path: str, status: os.stat_result, seconds: tuple[float, float, float]) -> None:
        """Start the process, and wait until it has locked the database."""
        folder, name = os.path.split(path)
        numbers = (status.st_uid, status.st_gid, *seconds)
        command = [sys.executable, "-I", "-S", wal_keeper.__file__, name, *map(str, numbers)]
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                command, cwd=folder, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            )
        reaper = threading.Thread(target=process.wait, name="wal-keeper", daemon=True)
        reaper.start()
        self._keeper = (ours, reaper)
        ours.settimeout(ANSWER_SECONDS)
        ours.recv(1)

    def close(self) -> None:
        """End the process, and wait until the database's main file has all commits and is unlocked."""
        if self._keeper is None:
            return
        ours, _ = self._keeper
        self._keeper = None
        with ours, suppress(OSError):
            ours.shutdown(socket.SHUT_WR)
            ours.recv(1)
