"""Manages the inotify watches below one root. Use it only on the event loop."""

import asyncio
import errno
import logging
import math
import os
import select
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from node.base.files.paths import is_within
from node.base.host import inotify
from node.ingest.root.open_files import SIZE_BYTES_MIN

log = logging.getLogger(__name__)

PROMPT_PAUSE_SECONDS = 0.001  # batches the create, write and close events of one small file
PROMPT_BATCHES, PROMPT_WITHIN_SECONDS = 4, 0.02  # how many batches get that short pause; bounds the wake-ups
EVENT_PAUSE_SECONDS = 0.005  # the normal pause, which batches many files or many writes to one database
BUSY_PAUSE_SECONDS = 0.03  # during continuous database writes: fewer wake-ups, yet other files are seen promptly
EVENTS_PER_BATCH_MAX = 4096  # about 40 ms of work before other tasks run
REFUSED_MAX = 10_000  # unwatchable directories that are each logged once
SAVED_MAX = 64  # files watched for their next save; a run has only a few, and directories need the watches

ARRIVED = inotify.IN_CREATE | inotify.IN_MOVED_TO
LEFT = inotify.IN_DELETE | inotify.IN_MOVED_FROM
FOLDER_MASK = ARRIVED | LEFT | inotify.IN_CLOSE_WRITE | inotify.FOLDER_ONLY | inotify.IN_EXCL_UNLINK
# IN_MASK_CREATE leaves an existing watch of the file alone.
NEXT_SAVE_MASK = inotify.IN_MODIFY | inotify.IN_ONESHOT | inotify.IN_DONT_FOLLOW | inotify.IN_MASK_CREATE


class Change(Enum):
    """The type of a file system event."""

    WRITTEN = auto()  # closed after writing, or moved here
    CREATED = auto()  # a new link, or a new or rewritten file that may still have a writer
    MODIFIED = auto()  # written to, and still open
    GONE = auto()  # deleted or moved away
    FOLDER_NEW = auto()
    FOLDER_MOVED = auto()  # moved away with its contents
    FOLDER_DELETED = auto()  # it follows the events of all its files
    UNWATCHED = auto()  # the directory was deleted or unmounted; handled internally
    OVERFLOW = auto()  # the kernel dropped events, so a scan is needed


LEAVING = (Change.GONE, Change.FOLDER_MOVED, Change.FOLDER_DELETED)


@dataclass(frozen=True, slots=True)
class FileEvent:
    """One event. `path` is relative to the root, and empty for `OVERFLOW`."""

    change: Change
    path: str
    cookie: int = field(default=0, compare=False)  # the same number in both events of a rename, and 0 in any other


class Watches:
    """All inotify watches below one root. `available` is False if inotify cannot be used."""

    def __init__(self, root: str, take_own_link: Callable[[str], bool] = lambda path: False) -> None:
        """`take_own_link` returns whether the agent itself just created a path; such events are dropped."""
        self._root = root
        self._take_own_link = take_own_link
        self._woken: deque[float] = deque([-math.inf] * PROMPT_BATCHES, PROMPT_BATCHES)
        self._inotify: inotify.Inotify | None = None
        self._folders: dict[int, str] = {}  # watch descriptor -> relative folder; the kernel's limit bounds it
        self._watches: dict[str, int] = {}
        self._saved: dict[int, str] = {}  # watched files by watch descriptor, the oldest first
        self._unfinished = False
        self._drains = 0  # how often the kernel's queue was read to its end
        self._pause_seconds = EVENT_PAUSE_SECONDS
        self._refused: set[str] = set()  # unwatchable directories that were already logged
        self.limited = False  # the kernel's watch limit was reached, so only scans cover the other directories

    @property
    def available(self) -> bool:
        return self._inotify is not None

    @property
    def is_complete(self) -> bool:
        """Whether every directory has got its watch."""
        return self.available and not (self.limited or self._refused)

    def __len__(self) -> int:
        return len(self._folders)

    def __contains__(self, folder: str) -> bool:
        return folder in self._watches

    async def caught_up(self) -> None:
        """Wait until `notices` has returned every event that the kernel has queued so far."""
        if self._inotify is None:
            return
        poll = select.poll()
        poll.register(self._inotify.fd, select.POLLIN)
        drains, is_behind = self._drains, self._unfinished or bool(poll.poll(0))
        while is_behind and self._drains == drains and self.available:  # noqa: ASYNC110 - it takes one or two pauses
            await asyncio.sleep(PROMPT_PAUSE_SECONDS)

    def open(self) -> None:
        self._inotify = _open_inotify()

    def watch(self, folder: str, *, modifications: bool) -> None:
        """Add or renew a directory's watch. Call it before listing the directory, so that no file is missed."""
        if self._inotify is None:
            return
        # IN_MODIFY only in directories with databases; elsewhere every write would wake the agent.
        mask = FOLDER_MASK | inotify.IN_MODIFY if modifications else FOLDER_MASK
        try:
            watch = self._inotify.add_watch(os.path.join(self._root, folder), mask)
        except OSError as error:
            self._refuse(folder, error)
            return
        earlier = self._watches.get(folder)
        if earlier is not None and earlier != watch:
            self._remove(earlier)  # another directory now has this path
        if self._folders.get(watch, folder) != folder:
            self._watches.pop(self._folders[watch], None)  # this directory was renamed
        self._folders[watch] = folder
        self._watches[folder] = watch

    def watch_next_save(self, path: str, size_bytes: int) -> None:
        """Watch a large file for its next write. An overwrite in place otherwise gives no event until the close."""
        if self._inotify is None or size_bytes < SIZE_BYTES_MIN:
            return
        try:
            watch = self._inotify.add_watch(os.path.join(self._root, path), NEXT_SAVE_MASK)
        except OSError:
            return  # it is already watched, or its next save is simply sent after the close
        self._saved[watch] = path
        if len(self._saved) > SAVED_MAX:
            oldest = next(iter(self._saved))
            del self._saved[oldest]
            self._remove(oldest)

    def forget(self, folder: str) -> None:
        """Remove the watches of a moved directory and its subdirectories, whose paths are now stale."""
        below = [path for path in self._watches if is_within(path, folder)]
        for path in below:
            self._remove(self._watches.pop(path))

    async def notices(self) -> list[FileEvent]:
        """Wait for events, and return a non-empty batch in order."""
        while True:
            if not self._unfinished:
                await self._readable()
                await asyncio.sleep(self._pause())
            events = [] if self._inotify is None else self._inotify.read(EVENTS_PER_BATCH_MAX)
            self._unfinished = len(events) >= EVENTS_PER_BATCH_MAX
            self._drains += not self._unfinished
            batch = [notice for event in events if (notice := self._translated(*event)) is not None]
            busy = bool(batch) and all(notice.change is Change.MODIFIED for notice in batch)
            self._pause_seconds = BUSY_PAUSE_SECONDS if busy else EVENT_PAUSE_SECONDS
            if batch:
                return batch

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
            self._inotify = None

    def _pause(self) -> float:
        now = time.monotonic()
        calm = now - self._woken[0] > PROMPT_WITHIN_SECONDS and self._pause_seconds == EVENT_PAUSE_SECONDS
        self._woken.append(now)
        return PROMPT_PAUSE_SECONDS if calm else self._pause_seconds

    async def _readable(self) -> None:
        if self._inotify is None:
            await asyncio.Event().wait()
            return
        loop, descriptor, ready = asyncio.get_running_loop(), self._inotify.fd, asyncio.Event()
        loop.add_reader(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(descriptor)

    def _translated(self, watch: int, mask: int, name: str) -> FileEvent | None:
        change = _change(mask)
        if change is Change.OVERFLOW:
            return FileEvent(change, "")
        saved_path = self._saved.pop(watch, None)
        folder = self._folders.get(watch)
        if folder is None:
            return FileEvent(Change.CREATED, saved_path) if saved_path and change is Change.MODIFIED else None
        if change is Change.UNWATCHED:
            self._folders.pop(watch)
            self._watches.pop(folder, None)
            return None
        if change is None or not name:
            return None
        path = f"{folder}/{name}" if folder else name
        own = self._take_own_link(path)  # call it for every event, because any event ends the link's exemption
        if own and mask & ARRIVED and not mask & inotify.IN_ISDIR:
            return None
        return FileEvent(change, path, mask >> inotify.COOKIE_SHIFT)

    def _remove(self, watch: int) -> None:
        self._folders.pop(watch, None)
        if self._inotify is not None:
            self._inotify.remove_watch(watch)

    def _refuse(self, folder: str, error: OSError) -> None:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return  # deleted since it was listed
        if error.errno != errno.ENOSPC:
            if folder not in self._refused and len(self._refused) < REFUSED_MAX:
                self._refused.add(folder)
                log.warning("folder %.80r cannot be watched (%s); the periodic scan covers it", folder, error.strerror)
        elif not self.limited:
            self.limited = True
            log.warning(
                "the limit of inotify watches is reached after %d folders; the others are seen by scans only, which now"
                " run more often; raise fs.inotify.max_user_watches",
                len(self._folders),
            )


def _open_inotify() -> inotify.Inotify | None:
    try:
        return inotify.Inotify()
    except OSError as error:
        log.warning("files are found by scans only, because inotify cannot be used (%s)", error.strerror)
        return None


def _change(mask: int) -> Change | None:
    if mask & inotify.IN_Q_OVERFLOW:
        return Change.OVERFLOW
    if mask & inotify.IN_IGNORED:
        return Change.UNWATCHED
    if mask & inotify.IN_ISDIR:
        if mask & ARRIVED:
            return Change.FOLDER_NEW
        if mask & inotify.IN_DELETE:
            return Change.FOLDER_DELETED
        return Change.FOLDER_MOVED if mask & inotify.IN_MOVED_FROM else None
    if mask & (inotify.IN_CLOSE_WRITE | inotify.IN_MOVED_TO):
        return Change.WRITTEN
    if mask & LEFT:
        return Change.GONE
    if mask & ARRIVED:
        return Change.CREATED
    return Change.MODIFIED if mask & inotify.IN_MODIFY else None
