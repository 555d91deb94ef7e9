"""What an agent that does not answer yet says of itself, in `DIR/starting`, and how the command line reads it.

A long log or a large manifest take minutes, in which the event loop may have no time: so a thread writes the note, and
needs nothing but the interpreter. The note is locked while it is true. What a killed agent left is not locked.

Standard library alone: the command line imports this, and the agent does before everything else.
"""

from __future__ import annotations

import fcntl
import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

NAME = "starting"
WRITE_SECONDS = 0.5  # between two notes
NOTE_BYTES = 200  # always as many, so that a reader meets no half of one
LOCK_TRIES, LOCK_SECONDS = 20, 0.01  # a reader holds the lock for a moment
Phase = tuple[str, float | None]  # what the agent is doing, and the share of it that is done, where that is known


class Starting:
    """The note of one start, from the first moment until `end`. Where none can be written, the agent starts all the
    same."""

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

    def __exit__(
        self, _kind: type[BaseException] | None, _problem: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self.end()

    def end(self) -> None:
        """The agent answers by itself, or has given up. Safe to call twice."""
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
    """The note, opened and ours; None where another agent starts already, or nothing can be written."""
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError:
        return None
    for _ in range(LOCK_TRIES):
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return file
        time.sleep(LOCK_SECONDS)
    os.close(file)
    return None


def starting_at(directory: Path) -> str:
    """What an agent that starts at this folder is doing, in words; nothing where none does."""
    try:
        file = os.open(directory / NAME, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        what, share = json.loads(os.pread(file, NOTE_BYTES, 0) or b'["loading the program", null]')
        return str(what) if share is None else f"{what}, {share:.0%} done"
    finally:
        os.close(file)
    return ""
