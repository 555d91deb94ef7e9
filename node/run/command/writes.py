"""Reports the writes to the files below a directory, in the order in which they happened."""

import math
import os
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from pathlib import Path

from node.base.files.paths import parent_of, with_parents
from node.base.host import inotify
from node.saves.names import is_log, is_log_in_checkpoint
from protocol.names import HELD_FOLDER
from storage.mounts import may_be_remote
from storage.portable.walk import ignore_error, walk
from storage.snapshots.entries import ASIDE, RESTORING
from storage.snapshots.listing import joined

WRITES = inotify.IN_MODIFY | inotify.IN_CLOSE_WRITE | inotify.IN_MOVED_TO | inotify.IN_CREATE
REMOVALS = inotify.IN_DELETE | inotify.IN_MOVED_FROM
MASK = WRITES | REMOVALS | inotify.FOLDER_ONLY | inotify.IN_EXCL_UNLINK
FOLDERS_MAX = 2_000  # the agent needs watches from the same per-user limit, which can be as low as 8,192
ARRIVALS_MAX = 500  # per new directory, so that listing a copied data set does not delay the checks
EVENTS_MAX = 16_384  # per read: the kernel's default queue
SKIPPED = (ASIDE, RESTORING, HELD_FOLDER, ".git", ".venv", "__pycache__")  # in no snapshot


class Event(Enum):
    CREATED = auto()
    MODIFIED = auto()
    CLOSED = auto()
    ARRIVED = auto()  # a new directory, or a file that it had before it was watched
    RENAMED = auto()  # a file has got this path
    LOGGED = auto()  # a log was extended


_EVENTS = {
    inotify.IN_CREATE: Event.CREATED,
    inotify.IN_MODIFY: Event.MODIFIED,
    inotify.IN_CLOSE_WRITE: Event.CLOSED,
    inotify.IN_MOVED_TO: Event.RENAMED,
}


class WriteEvents:
    """Watches the directories nearest to `root`, and all new ones. Without inotify, `fd` is -1."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._is_remote = may_be_remote(Path(root))
        self._changed_at = time.monotonic()
        self._folders: dict[int, str] = {}  # by watch descriptor, oldest first
        self.has_overflowed = False  # at the last read, the kernel had dropped events, or had too many for one read
        self._inotify: inotify.Inotify | None = None
        with suppress(OSError):
            self._inotify = inotify.Inotify()
        self._watch_tree("", FOLDERS_MAX // 2)

    @property
    def fd(self) -> int:
        """The descriptor to poll for events, or -1 without inotify."""
        return -1 if self._inotify is None else self._inotify.fd

    @property
    def is_watching(self) -> bool:
        """False without inotify, if its watches are used up, and while the root is missing."""
        return self._folders != {}

    @property
    def changed_at(self) -> float:
        """The monotonic time of the last event other than a write to a log. It is infinite without reliable events."""
        return self._changed_at if self.is_watching and not self._is_remote else math.inf

    def unwatched(self, paths: Collection[str]) -> list[str]:
        """Return those of some files whose directories should have a watch, and have none."""
        watched = set(self._folders.values()) if paths else set()
        unwatched = (path for path in paths if parent_of(path) not in watched)
        return [path for path in unwatched if all(map(_is_watched, with_parents(parent_of(path))))]

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()

    def read(self) -> Iterator[tuple[str, Event]]:
        """Yield the queued events with their paths.

        The kill monitor uses the order to tell a file that its writer closed from one that a kill closed. New
        directories are watched here, because a save often creates its own.
        """
        if self._inotify is None:
            return
        if not self._folders:  # the command may create the root, or delete it and create it again
            self._watch_tree("", FOLDERS_MAX // 2)
            self._changed_at = time.monotonic()
            yield from self._arrivals("")
        events = self._inotify.read(EVENTS_MAX)
        self.has_overflowed = len(events) >= EVENTS_MAX  # a writer's exit may then be seen before its close
        for watch, mask, name in events:
            self.has_overflowed |= bool(mask & inotify.IN_Q_OVERFLOW)
            if mask & inotify.IN_IGNORED:
                self._folders.pop(watch, None)
            if watch not in self._folders:
                continue
            path = joined(self._folders[watch], name)
            if _is_logging(path, mask):
                yield path, Event.LOGGED
                continue
            self._changed_at = time.monotonic()
            if mask & REMOVALS:
                continue
            if mask & inotify.IN_ISDIR:
                self._watch_tree(path, FOLDERS_MAX // 20)
                if not mask & inotify.IN_MOVED_TO:  # a program renames a directory once it is finished
                    yield from self._arrivals(path)
            elif mask & WRITES in _EVENTS:
                yield path, _EVENTS[mask & WRITES]

    def missed_since(self, unix_time: float) -> Iterator[str]:
        """Without inotify, yield the paths that were written after a time. Polling misses short writes."""
        if self.is_watching:
            return
        for path, entry in walk(self._root, ignore_error, enters=_is_watched):
            with suppress(OSError):
                if entry.stat(follow_symlinks=False).st_mtime > unix_time:
                    yield path

    def _arrivals(self, top: str) -> Iterator[tuple[str, Event]]:
        """Report a new directory, and the files that were written to it before it was watched."""
        if not _is_watched(top):
            return
        if top:
            yield top, Event.ARRIVED
        for path, _ in islice(walk(f"{self._root}/{top}", ignore_error, enters=_is_watched), ARRIVALS_MAX):
            yield joined(top, path), Event.ARRIVED

    def _watch_tree(self, top: str, count_max: int) -> None:
        """Watch a directory and those nearest to it. Each is watched before it is listed, so that none is missed.

        inotify does not report writes in subdirectories. The number of watches is bounded, because the agent needs some
        from the same per-user limit.
        """
        if self._inotify is None:
            return
        for folder in islice(self._folders_from(top), count_max):
            with suppress(OSError):
                self._folders[self._inotify.add_watch(f"{self._root}/{folder}", MASK)] = folder
            if len(self._folders) > FOLDERS_MAX:
                # Those near the root stay, because new directories appear in them.
                oldest = next(islice(self._folders, FOLDERS_MAX // 2, None))
                self._inotify.remove_watch(oldest)
                del self._folders[oldest]

    def _folders_from(self, top: str) -> Iterator[str]:
        """Yield a directory and those below it, nearest first, except for those that no snapshot contains.

        The caller can watch only a limited number, so a deep tree of data must not crowd out the directories near the
        top.
        """
        if not _is_watched(top):
            return
        yield top
        for path, entry in walk(f"{self._root}/{top}", ignore_error, enters=_is_watched):
            if entry.is_dir(follow_symlinks=False) and _is_watched(path):
                yield joined(top, path)


def _is_logging(path: str, mask: int) -> bool:
    """Whether an event only extends a log. The close of any other text file may complete a checkpoint."""
    if mask == inotify.IN_MODIFY:
        return is_log(path)
    return mask == inotify.IN_CLOSE_WRITE and is_log_in_checkpoint(path)


def _is_watched(folder: str) -> bool:
    """Whether writes in a directory matter. Those in spore's own directories and in caches do not."""
    return os.path.basename(folder) not in SKIPPED
