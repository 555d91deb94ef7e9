"""Writes and reads `DIR/starting`, the progress file of an agent that does not listen yet.

Loading a long WAL or a large manifest can block the event loop for minutes, so a thread writes the file. The agent
keeps the file locked while it starts; the file of a killed agent is not locked.

Import nothing large: the command line imports this module, and the agent imports it first.
"""

import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

from storage.portable.file_locks import try_lock

NAME = "starting"
WRITE_SECONDS = 0.5  # between updates
NOTE_BYTES = 200  # a fixed size, so that a reader never sees a partial update
LOCK_TRIES, LOCK_SECONDS = 20, 0.01  # a reader holds the lock briefly
Phase = tuple[str, float | None]  # the current activity, and the completed fraction if it is known


class Starting:
    """Updates the progress file until `end`. If the file cannot be written, the agent starts without it."""

    def __init__(self, directory: Path) -> None:
        self.phase: Callable[[], Phase] = lambda: ("loading the program", None)
        self._path = directory / NAME
        self._ended = threading.Event()
        self._file = _locked(self._path)
        self._thread = threading.Thread(target=self._run, name=NAME, daemon=True)
        if self._file is not None:
            self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        """Remove the file, because the agent listens now or has failed. Safe to call twice."""
        if self._file is None:
            return
        self._ended.set()
        self._thread.join()
        with suppress(OSError):
            self._path.unlink()
        os.close(self._file)
        self._file = None

    def _run(self) -> None:
        assert self._file is not None, "it is closed after this thread has ended"
        while True:
            with suppress(OSError):
                os.pwrite(self._file, json.dumps(self.phase()).encode().ljust(NOTE_BYTES), 0)
            if self._ended.wait(WRITE_SECONDS):
                return


def _locked(path: Path) -> int | None:
    """Open and lock the file. Returns None if another agent is starting, or the file cannot be written."""
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError:
        return None
    for _ in range(LOCK_TRIES):
        with suppress(OSError):
            if try_lock(file):
                return file
        time.sleep(LOCK_SECONDS)
    os.close(file)
    return None


def starting_at(directory: Path) -> str:
    """Describe the progress of the agent that is starting in this directory, or return "" if none is."""
    try:
        file = os.open(directory / NAME, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        if try_lock(file, shared=True):
            return ""
        what, share = json.loads(os.pread(file, NOTE_BYTES, 0) or b'["loading the program", null]')
        return str(what) if share is None else f"{what}, {share:.0%} done"
    finally:
        os.close(file)
