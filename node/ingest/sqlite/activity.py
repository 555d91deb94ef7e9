"""Counts the writes to a database and the logs created beside it, which timestamps are too coarse to tell."""

from __future__ import annotations

import os

from storage.portable.sqlite_files import SQLITE_LOGS

EVENTS_MAX = 4096  # per call; a directory that is busier than this counts as changed


class Activity:
    """An inotify watch on a database's directory, for one thread. Raises OSError if inotify cannot be used."""

    def __init__(self, database: str) -> None:
        from asyncinotify import Inotify, Mask

        self._inotify = Inotify(cache_size=64, sync_timeout=0)
        folder, name = os.path.split(database)
        self._logs = {name + suffix for suffix in SQLITE_LOGS}
        self._written, self._overflow = Mask.MODIFY, Mask.Q_OVERFLOW
        try:
            # Without the deletions between them, the kernel would merge the creations.
            self._inotify.add_watch(folder, Mask.CREATE | Mask.DELETE)
            self._inotify.add_watch(database, Mask.MODIFY)
        except OSError:
            self._inotify.close()
            raise
        self._created = Mask.CREATE

    def since(self) -> tuple[bool, int]:
        """Return whether the database was written since the last call, and how many logs were created."""
        written, created = False, 0
        for _ in range(EVENTS_MAX):
            event = self._inotify.sync_get()
            if event is None:
                return written, created
            if self._overflow in event.mask:
                break
            written |= self._written in event.mask
            created += self._created in event.mask and str(event.name) in self._logs
        return True, EVENTS_MAX

    def close(self) -> None:
        self._inotify.close()
