"""Notices whether a command reads the checkpoint that was restored for it.

inotify reports no read through a mapping. A file therefore counts as read if it was opened and then read, or opened and
not written, before it was first modified or replaced. A watch is on the directory, so that a read through another hard
link causes no event.

inotify does not say who opened a file either (inotify(7)). Any part of the agent may open the checkpoint: this watch,
one around it, the root through a symlink, an upload or the verifier. They all use `os.open`, so this module wraps that
function, and discards the event of each of the agent's own opens.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from node.base.files.stability import statuses_of
from node.base.host import inotify
from protocol.steps import series_key
from storage.mounts import may_be_remote

SERIES_MAX = 10_000  # of written files that are remembered; a cache may have millions of names
FOLDERS_MAX = 256  # watched for one attempt; a trainer that resumes reads files in the first ones
EVENTS_MAX = 4096  # decoded at once

READ = inotify.IN_ACCESS | inotify.IN_CLOSE_NOWRITE
WRITTEN = inotify.IN_MODIFY | inotify.IN_CLOSE_WRITE
REPLACED = inotify.IN_CREATE | inotify.IN_MOVED_TO
MASK = inotify.IN_OPEN | READ | WRITTEN | REPLACED | inotify.FOLDER_ONLY

_plain_open = os.open
_observers: list[Reads] = []  # of all watches in this process


def _open_as_agent(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Open a file like `os.open`, without counting as a read for any command."""
    open_file: Callable[[], int] = partial(_plain_open, path, flags, mode, dir_fd=dir_fd)
    for reads in _observers.copy():
        if os.path.basename(os.fsdecode(path)) in reads.names:
            open_file = partial(reads.open_unnoticed, open_file)
    return open_file()


class Reads:
    """Watches some files for reads. `files` maps each path below `root` to its checkpoint. Thread-safe.

    A read of the first checkpoint ends the observation.
    """

    def __init__(self, root: str, files: Mapping[str, str]) -> None:
        self.names = {os.path.basename(path) for path in files}
        self._root = root
        self._files = files
        self._first = next(iter(files.values()), None)
        self._opened: set[str] = set()
        self._written: set[str] = set()
        self._read: set[str] = set()  # checkpoints
        self._written_series: set[str] = set()
        self.late: set[str] = set()  # the checkpoints that were first opened after a new save in their series
        self._folders: dict[int, str] = {}
        self._own_descriptors: Counter[str] = Counter()  # that the agent has open for each file
        self._lock = threading.RLock()
        self._inotify: inotify.Inotify | None = None
        os.open = _open_as_agent
        _observers.append(self)
        try:
            self._inotify = inotify.Inotify()
            masks = {os.path.dirname(path): MASK for path in files}
            for checkpoint in files.values():  # a new checkpoint directory appears beside the others
                masks.setdefault(os.path.dirname(checkpoint), REPLACED | inotify.FOLDER_ONLY)
            for folder, mask in list(masks.items())[:FOLDERS_MAX]:
                with suppress(FileNotFoundError):  # the command has deleted it while the agent was down
                    self._folders[self._inotify.add_watch(os.path.join(root, folder), mask)] = folder
        except OSError:
            self.close()

    @property
    def is_blind(self) -> bool:
        """Whether reads may have been missed."""
        return not self._folders and self._first not in self._read

    @property
    def checkpoints(self) -> set[str]:
        """Those with a file that was read, or is open and may be mapped. An open that truncates it is neither."""
        return self._read | {self._files[path] for path in self._opened - self._written if not self._is_empty(path)}

    def _is_empty(self, path: str) -> bool:
        """inotify reports an open at once, but its truncation only when all blocks are freed."""
        try:
            return os.stat(os.path.join(self._root, path)).st_size == 0
        except OSError:
            return False

    def open_unnoticed(self, open_file: Callable[[], int]) -> int:
        """Call a function that opens a file, and discard the event of that open. Raises OSError."""
        with self._lock:
            self.poll()
            fd = open_file()
            self.poll(own_fd=fd)
            return fd

    def poll(self, own_fd: int | None = None) -> None:
        """Count the queued events. The agent has opened `own_fd` since the last call.

        After a queue overflow the observation ends, because a read may have been missed (`is_blind`).
        """
        with self._lock:
            while self._folders and self._inotify is not None and (events := self._inotify.read(EVENTS_MAX)):
                for watch, mask, name in events:
                    path = os.path.join(self._folders.get(watch, ""), name)
                    if mask & inotify.IN_Q_OVERFLOW:
                        self.close()
                    elif mask & inotify.IN_OPEN and own_fd is not None and self._is_file_of(path, own_fd):
                        self._own_descriptors[path] += 1
                        own_fd = None
                    elif path in self._files and path not in self._written:
                        self._note(path, mask)
                    if not self._folders:  # an overflow or a certain read has ended the observation
                        return
                    if mask & (WRITTEN | REPLACED) and len(self._written_series) < SERIES_MAX:
                        self._written_series.add(series_key(self._files.get(path, path)))

    def note_overwritten(self, mtimes_ns: Mapping[str, int]) -> None:
        """Ignore later reads of the files that no longer have these times, because they are the command's own."""
        with self._lock:
            for path, status in statuses_of(self._root, mtimes_ns).items():
                if status.st_mtime_ns != mtimes_ns[path]:
                    self._written.add(path)

    def end_if_written_elsewhere(self, saves: Iterable[str]) -> None:
        """End the observation if a save on a shared volume caused no event. Its writer's reads cause none either."""
        for save in saves:
            is_watched = os.path.dirname(save) in self._folders.values()
            if is_watched and series_key(save) not in self._written_series and may_be_remote(Path(self._root)):
                self.close()

    def _is_file_of(self, path: str, fd: int) -> bool:
        with suppress(OSError):
            return os.path.samestat(os.fstat(fd), os.stat(os.path.join(self._root, path)))
        return False

    def _note(self, path: str, mask: int) -> None:
        """Count one event of a watched file.

        An open counts as a read, as it may be for a mapping, unless the file is then written in place. Other events
        count only if the command has opened the file, and the agent has closed it.
        """
        checkpoint = self._files[path]
        if mask & (WRITTEN | REPLACED):
            if mask & REPLACED and path in self._opened:  # the command still has the previous file mapped
                self._read.add(checkpoint)
            self._written.add(path)
        elif mask & inotify.IN_OPEN and path not in self._opened:
            if series_key(checkpoint) in self._written_series and checkpoint not in self.checkpoints:
                self.late.add(checkpoint)
            self._opened.add(path)
        elif mask & READ and self._own_descriptors[path]:
            if mask & inotify.IN_CLOSE_NOWRITE:
                self._own_descriptors[path] -= 1
        elif path in self._opened:  # a second open shows that the first one wrote nothing
            self._read.add(checkpoint)
            if checkpoint == self._first:
                self.close()

    def close(self) -> None:
        """End the observation without blocking. If a thread still polls, the garbage collector closes the queue."""
        self._folders = {}
        with suppress(ValueError):
            _observers.remove(self)
        if self._inotify is not None and self._lock.acquire(blocking=False):
            self._inotify.close()
            self._lock.release()
