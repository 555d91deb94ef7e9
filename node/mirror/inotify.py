"""Watches a source with inotify. Unlike the agent's watches, these also report mode changes and `rmdir`."""

from __future__ import annotations

import errno
import os
import select
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.mirror.endpoint.folder import joined
from storage.mounts import network_file_system

if TYPE_CHECKING:
    from asyncinotify import Inotify

EVENTS_MAX = 1024  # per call, so that the caller can check its timers


class Notifications:
    """An inotify watcher for one thread. If `gap` is set, it says why events may be missed; the caller must poll."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._folders: dict[int, str] = {}  # by watch descriptor; bounded by the kernel's limit
        self._inotify: Inotify | None = None
        self._poll = select.poll()
        self._more = False
        self.gap = "it is on a network file system" if network_file_system(Path(root)) else ""
        try:
            from asyncinotify import Inotify, Mask

            self._inotify = Inotify(cache_size=64, sync_timeout=0)
        except (ImportError, RuntimeError, OSError):
            self.gap = "inotify cannot be used"
            return
        self._poll.register(self._inotify.fd, select.POLLIN)
        changes = Mask.CLOSE_WRITE | Mask.ATTRIB | Mask.MOVE | Mask.CREATE | Mask.DELETE | Mask.MOVE_SELF
        self._mask = changes | Mask.ONLYDIR | Mask.DONT_FOLLOW | Mask.EXCL_UNLINK
        self._of_folder, self._ended = int(Mask.ISDIR), int(Mask.IGNORED)

    def fileno(self) -> int:
        """Return the descriptor that is readable while events are queued, or -1."""
        return self._inotify.fd if self._inotify else -1

    def close(self) -> None:
        inotify, self._inotify = self._inotify, None
        if inotify:
            inotify.close()

    def watch(self, folder: str) -> None:
        """Watch a directory. For a moved directory, this updates the path of its existing watch."""
        try:
            if self._inotify:
                self._folders[self._inotify.add_watch(os.path.join(self._root, folder), self._mask).wd] = folder
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self.gap = "fs.inotify.max_user_watches is too low"

    def wait(self, seconds: float) -> Iterator[tuple[str, bool]]:
        """Yield (path, is a directory) for each event. The path "" means the source itself, or a queue overflow."""
        if not (self._more or self._poll.poll(max(0.0, seconds) * 1000)) or self._inotify is None:
            return
        for _ in range(EVENTS_MAX):
            event = self._inotify.sync_get()
            self._more = event is not None
            if event is None:
                return
            folder = self._folders.get(event.watch.wd) if event.watch else ""
            if event.watch and int(event.mask) & self._ended:
                with suppress(KeyError):
                    del self._folders[event.watch.wd]
            if folder is not None and event.name is not None:
                yield joined(folder, str(event.name)), bool(int(event.mask) & self._of_folder)
            elif folder == "":
                yield "", True
