"""Watches a source with inotify. Unlike the agent's watches, these also report mode changes and `rmdir`."""

import errno
import os
import posixpath
import select
from collections.abc import Callable, Iterator
from pathlib import Path

from node.base.host import inotify
from storage.mounts import may_be_remote

EVENTS_MAX = 1024  # per call, so that the caller can check its timers
MASK = (
    inotify.IN_CLOSE_WRITE
    | inotify.IN_ATTRIB
    | inotify.IN_CREATE
    | inotify.IN_DELETE
    | inotify.IN_MOVED_FROM
    | inotify.IN_MOVED_TO
    | inotify.IN_MOVE_SELF
    | inotify.IN_EXCL_UNLINK
    | inotify.FOLDER_ONLY
)
MOVES = inotify.IN_MOVED_FROM | inotify.IN_MOVED_TO
CHANGES = inotify.IN_CLOSE_WRITE | inotify.IN_DELETE | MOVES | inotify.IN_Q_OVERFLOW  # of the content behind a name


class Notifications:
    """An inotify watcher for one thread. If `gap` is set, it says why events may be missed; the caller must poll."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._folders: dict[int, str] = {}  # by watch descriptor; bounded by the kernel's limit
        self._inotify: inotify.Inotify | None = None
        self._poll = select.poll()
        self.on_change: Callable[[str, int], None] = lambda name, mask: None  # the name is "" for an overflow
        self.gap = "it may be on a network file system" if may_be_remote(Path(root)) else ""
        try:
            self._inotify = inotify.Inotify()
        except OSError:
            self.gap = "inotify cannot be used"
            return
        self._poll.register(self._inotify.fd, select.POLLIN)

    def fileno(self) -> int:
        """Return the descriptor that is readable while events are queued, or -1."""
        return self._inotify.fd if self._inotify else -1

    def close(self) -> None:
        if self._inotify:
            self._inotify.close()

    def watch(self, folder: str) -> None:
        """Watch a directory. For a moved directory, this updates the path of its existing watch."""
        try:
            if self._inotify:
                self._folders[self._inotify.add_watch(os.path.join(self._root, folder), MASK)] = folder
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self.gap = "fs.inotify.max_user_watches is too low"

    def wait(self, seconds: float) -> Iterator[tuple[str, bool]]:
        """Yield (path, is a directory) for each event. The path "" means the source itself, or a queue overflow."""
        is_readable = self._poll.poll(max(0.0, seconds) * 1000)
        if not is_readable or self._inotify is None:
            return
        for watch, mask, name in self._inotify.read(EVENTS_MAX):
            folder = "" if mask & inotify.IN_Q_OVERFLOW else self._folders.get(watch)
            if mask & CHANGES:
                self.on_change(name, mask)
            if mask & inotify.IN_IGNORED:
                self._folders.pop(watch, None)
            if folder is not None and name:
                yield posixpath.join(folder, name), bool(mask & inotify.IN_ISDIR)
            elif folder == "":
                yield "", True
