"""Starts and ends the process that holds a database's read lock for one scan of last resort (`lock_process`)."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress

from node.sqlite import lock_process

PAUSE_SECONDS = 0.5  # without a commit; then the lock ends, because the program may have closed the database for good
ANSWER_SECONDS = 2.0  # for taking or releasing the lock; a program in exclusive mode never admits it


class ScanLock:
    """The read lock on one database. Its methods block, and one thread at a time may call them."""

    def __init__(self) -> None:
        self._process: tuple[socket.socket, threading.Thread] | None = None  # the thread waits for the process

    @property
    def is_held(self) -> bool:
        return self._process is not None and self._process[1].is_alive()

    def acquire(self, path: str, block_seconds: float) -> None:
        """Keep the WAL until the workers pause. In another journal mode, block commits for at most `block_seconds`."""
        with suppress(OSError):  # the scan does not rely on the lock
            self._start(path, block_seconds)

    def _start(self, path: str, block_seconds: float) -> None:
        """Start the process, and wait until it has locked the database."""
        folder, name = os.path.split(path)
        status = os.stat(path)
        numbers = (status.st_uid, status.st_gid, PAUSE_SECONDS, block_seconds)
        command = [sys.executable, "-I", "-S", lock_process.__file__, name, *map(str, numbers)]
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                command, cwd=folder, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            )
        reaper = threading.Thread(target=process.wait, name="scan-lock", daemon=True)
        reaper.start()
        self._process = (ours, reaper)
        ours.settimeout(ANSWER_SECONDS)
        ours.recv(1)

    def close(self) -> None:
        """End the process, and wait until the database's main file has all commits and is unlocked."""
        if self._process is None:
            return
        ours, _ = self._process
        self._process = None
        with ours, suppress(OSError):
            ours.shutdown(socket.SHUT_WR)
            ours.recv(1)
