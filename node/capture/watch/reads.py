"""Reports in their order a command's reads of the restored files, and its writes and deletions beside them.

inotify reports no read through a mapping. A file therefore counts as read if it was opened and then read, or opened and
not written, before it was first modified or replaced. A watch is on the directory, so that a read through another hard
link causes no event.

inotify does not say who opened a file either (inotify(7)). Any part of the agent may open the checkpoint: this watch,
one around it, the root through a symlink, an upload or the verifier. They all use `os.open`, so this module wraps that
function, and discards the event of each of the agent's own opens.
"""

import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

from node.base.host import inotify

FOLDERS_MAX = 8_192  # each takes a watch, of which the kernel may allow a user as few as 65,536
EVENTS_MAX = 4096  # decoded at once
MAPPED_SECONDS = 1.0  # a file that is open for this long without a write is mapped

READ = inotify.IN_ACCESS | inotify.IN_CLOSE_NOWRITE
REPLACED = inotify.IN_CREATE | inotify.IN_MOVED_TO
CHANGES = inotify.IN_MODIFY | inotify.IN_CLOSE_WRITE | REPLACED | inotify.IN_DELETE | inotify.FOLDER_ONLY
EVERYTHING = CHANGES | inotify.IN_OPEN | READ | inotify.IN_MOVED_FROM

_plain_open = os.open
_observers: list[Reads] = []  # of all watches in this process


class Access(Enum):
    READ = auto()
    WRITE = auto()  # has begun
    CLOSE = auto()  # a write has ended, or a file was renamed into place or found in a new directory
    DELETE = auto()


def _open_as_agent(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Open a file like `os.open`, without counting as a read for any command."""
    open_file: Callable[[], int] = partial(_plain_open, path, flags, mode, dir_fd=dir_fd)
    for reads in _observers.copy():
        if os.path.basename(os.fsdecode(path)) in reads.names:
            open_file = partial(reads.open_unnoticed, open_file)
    return open_file()


class Reads:
    """Watches the directories of `files`, the other `folders`, and the directories that appear in them. Thread-safe.

    All paths are absolute. `roots` are watched again if a command replaces them.
    """

    def __init__(self, files: Collection[str], folders: Sequence[str] = (), roots: Sequence[str] = ()) -> None:
        self.names = {os.path.basename(path) for path in files}
        self._roots = roots
        self._files = {path: path for path in files}  # the restored path of each unchanged file, by its present path
        self._opened: dict[str, float] = {}  # the monotonic time of each open that was followed by no read or write
        self._moved: dict[int, str] = {}  # the restored paths of the files that are being renamed
        self._writing: set[str] = set()
        self._probed: set[str] = set()  # opened for writing and closed unchanged, as by HDF5 before it truncates a file
        self._accesses: list[tuple[Access, str]] = []
        self._folders: dict[int, str] = {}
        self._own_descriptors: Counter[str] = Counter()  # that the agent has open for each file
        self._lock = threading.RLock()
        self._inotify: inotify.Inotify | None = None
        masks = dict.fromkeys(map(os.path.dirname, files), EVERYTHING)
        self._read_folders = set(masks)
        if len(masks) <= FOLDERS_MAX:
            self._watch(masks | {folder: CHANGES for folder in folders[:FOLDERS_MAX] if folder not in masks})
        self._restored_folders = set(self._folders)

    def _watch(self, masks: dict[str, int]) -> None:
        if self.names:
            os.open = _open_as_agent
            _observers.append(self)
        try:
            self._inotify = inotify.Inotify()
            for folder, mask in masks.items():
                with suppress(FileNotFoundError):  # the command has deleted it while the agent was down
                    self._folders[self._inotify.add_watch(folder, mask)] = folder
        except OSError:
            self.close()

    @property
    def is_blind(self) -> bool:
        """Whether later reads are missed, or earlier ones may have been."""
        return not self._folders

    @property
    def has_open_files(self) -> bool:
        """Whether a restored file is open, and it is not yet clear for what."""
        return bool(self._opened)

    def take(self, has_ended: bool = False) -> list[tuple[Access, str]]:
        """Return the accesses since the last call. A read or deletion names a restored file by its restored path."""
        with self._lock:
            self._poll()
            for root in self._roots:
                self._enter(root)
            self._confirm_mappings(time.monotonic() - (0 if has_ended else MAPPED_SECONDS))
            self._note_departures()
            accesses = self._accesses
            self._accesses = []
            return accesses

    def forget(self, paths: Collection[str]) -> None:
        """Report no reads of these files, because the command has written them before this observation began."""
        with self._lock:
            for path in paths:
                self._files.pop(path, None)

    def open_unnoticed(self, open_file: Callable[[], int]) -> int:
        """Call a function that opens a file, and discard the event of that open. Raises OSError."""
        with self._lock:
            self._poll()
            fd = open_file()
            self._poll(own_fd=fd)
            return fd

    def _poll(self, own_fd: int | None = None) -> None:
        """Note the queued events. The agent has opened `own_fd` since the last call.

        After a queue overflow the observation ends, because a read may have been missed.
        """
        while self._folders and self._inotify is not None and (queued := self._inotify.read(EVENTS_MAX)):
            modified = {f"{self._folders.get(at)}/{name}" for at, mask, name in queued if mask & inotify.IN_MODIFY}
            for watch, mask, name in queued:
                if mask & inotify.IN_Q_OVERFLOW:
                    self.close()
                folder = self._folders.get(watch)
                if folder is None:  # the observation has ended
                    return
                path = f"{folder}/{name}"
                if mask & inotify.IN_ISDIR:
                    if mask & REPLACED:
                        self._enter(path)
                elif mask & inotify.IN_OPEN and own_fd is not None and _is_file_of(path, own_fd):
                    self._own_descriptors[path] += 1
                    own_fd = None
                elif mask & (inotify.IN_MODIFY | REPLACED):
                    self._note_write(path, mask, modified)
                else:
                    self._note(path, mask)

    def _enter(self, folder: str) -> None:
        """Watch a directory that has appeared, and count its files as written. A restored one keeps its former name."""
        if not self._folders or self._inotify is None or len(self._folders) >= 2 * FOLDERS_MAX:
            return
        with suppress(OSError):
            watch = self._inotify.add_watch(folder, CHANGES | inotify.IN_MASK_ADD)
            if watch in self._restored_folders or self._folders.get(watch) == folder:
                return
            self._folders[watch] = folder
            with os.scandir(folder) as found:
                entries = sorted(found, key=lambda entry: entry.name)
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    self._enter(entry.path)
                else:
                    self._note_write(entry.path, inotify.IN_MOVED_TO)

    def _note_write(self, path: str, mask: int, modified: Collection[str] = ()) -> None:
        """Count a write once until its file is closed. Later reads of that path are of the command's own content."""
        if path in self._writing and not mask & REPLACED:
            return
        if mask & inotify.IN_MODIFY:
            self._writing.add(path)
            self._opened.pop(path, None)
        self._confirm_mappings(time.monotonic(), modified)
        shows_reads = os.path.dirname(path) in self._read_folders
        renamed = self._moved.pop(mask >> inotify.COOKIE_SHIFT, None) if shows_reads else None
        self._note_departures()
        self._files.pop(path, None)
        self._accesses.append((Access.WRITE, path))
        if mask & inotify.IN_MOVED_TO:
            self._accesses.append((Access.CLOSE, path))
        if renamed is not None:
            self._files[path] = renamed
            self.names.add(os.path.basename(path))

    def _note_departures(self) -> None:
        """Count each file that was moved to another directory as read, because a read there causes no event."""
        while self._moved:
            self._accesses.append((Access.READ, self._moved.popitem()[1]))

    def _note(self, path: str, mask: int) -> None:
        """Count another event. A read counts only if the command has opened the file, and the agent has closed it."""
        if mask & inotify.IN_CLOSE_WRITE and path in self._writing:
            self._writing.remove(path)
            self._accesses.append((Access.CLOSE, path))
        if path not in self._files:
            return
        if mask & inotify.IN_CLOSE_WRITE:
            self._probed.add(path)
        elif mask & inotify.IN_OPEN and (path not in self._opened or path in self._probed):
            self._probed.discard(path)
            self._opened[path] = time.monotonic()
        elif mask & READ and self._own_descriptors[path]:
            if mask & inotify.IN_CLOSE_NOWRITE:
                self._own_descriptors[path] -= 1
        elif path in self._opened:  # any further event shows that the open has written nothing
            self._note_read(path)
        if mask & inotify.IN_DELETE:
            self._accesses.append((Access.DELETE, self._files.pop(path)))
        elif mask & inotify.IN_MOVED_FROM:
            self._moved[mask >> inotify.COOKIE_SHIFT] = self._files.pop(path)

    def _confirm_mappings(self, opened_until: float, modified: Collection[str] = ()) -> None:
        """Count the open files as read. inotify reports an open at once, but its truncation only at the end."""
        for path, opened_at in list(self._opened.items()):
            if opened_at <= opened_until and path not in modified and not _is_empty(path):
                self._note_read(path)

    def _note_read(self, path: str) -> None:
        del self._opened[path]
        if path in self._files:
            self._accesses.append((Access.READ, self._files[path]))

    def close(self) -> None:
        """End the observation without blocking. If a thread still polls, the garbage collector closes the queue."""
        self._folders = {}
        with suppress(ValueError):
            _observers.remove(self)
        if self._inotify is not None and self._lock.acquire(blocking=False):
            self._inotify.close()
            self._lock.release()


def _is_file_of(path: str, fd: int) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.fstat(fd), os.stat(path))
    return False


def _is_empty(path: str) -> bool:
    with suppress(OSError):
        return os.stat(path).st_size == 0
    return False
