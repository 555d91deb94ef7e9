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
        self._journal = f"{name}-journal"
        self._is_between_logs = False
        self.is_journal_unused = False  # the database was not written since the last journal was created
        self._written, self._overflow = Mask.MODIFY, Mask.Q_OVERFLOW
        try:
            # Without the deletions between them, the kernel would merge the creations.
            self._inotify.add_watch(folder, Mask.CREATE | Mask.DELETE | Mask.CLOSE_WRITE)
            self._inotify.add_watch(database, Mask.MODIFY)
        except OSError:
            self._inotify.close()
            raise
        self._created, self._deleted = Mask.CREATE, Mask.DELETE

    def since(self) -> tuple[bool, bool, int]:
        """Return whether the database was written since the last call, whether without a log, and the logs created.

        A journal describes only the writes before it is closed, because the next transaction overwrites it.
        """
        written, unlogged, created = False, False, 0
        for _ in range(EVENTS_MAX):
            event = self._inotify.sync_get()
            if event is None:
                return written, unlogged, created
            if self._overflow in event.mask:
                break
            if self._written in event.mask:
                written, unlogged = True, unlogged or self._is_between_logs
                self.is_journal_unused = False
            elif (name := str(event.name)) in self._logs and self._created in event.mask:
                created, self._is_between_logs = created + 1, False
                self.is_journal_unused |= name == self._journal
            elif name == self._journal or (name in self._logs and self._deleted in event.mask):
                self._is_between_logs = True
        return True, True, EVENTS_MAX

    def close(self) -> None:
        self._inotify.close()
