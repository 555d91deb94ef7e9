"""Detects writes to a database file, and collects the evidence that explains them."""

import os
import time
import weakref

from node.sqlite.activity import Activity, Evidence
from storage.blobstore.mappings import tick_of


class WriteMonitor:
    """Uses timestamps, and after `watch` also inotify. When in doubt it reports a write."""

    def __init__(self) -> None:
        self._activity: Activity | None = None
        self._stat = (0, 0, 0)  # the size, mtime and ctime at the last check
        self._sees_next_write = False  # through the timestamps or through inotify

    def watch(self, database: str) -> None:
        """Use inotify for the file that is at this path now, until this object is freed."""
        try:
            if self._activity is None:
                self._activity = Activity(database)
                weakref.finalize(self, self._activity.close)
            self._activity.watch()
        except OSError:  # without inotify, only a full scan between two commits succeeds
            self._activity = None

    def take_evidence(self) -> Evidence | None:
        """Return the logs since the last stable poll, or None if this poll must be repeated."""
        if self._activity is None:
            return Evidence(has_missed_log=True)
        return self._activity.take_evidence()

    def may_have_new_index(self) -> bool:
        """Whether a first connection may have truncated and rebuilt the wal-index since the last call."""
        return self._activity is None or self._activity.was_index_resized()

    def was_written(self, fd: int, *, begins_poll: bool = False) -> bool:
        """Return whether a write to the database file since the last call cannot be ruled out.

        Two writes within one tick of the file system's clock get the same timestamps. An unchanged stat therefore
        rules out a write only if it was older than a tick at the last call, or if inotify was watching. The source
        needs a full scan after a write that no log explains, so a wrong no would lose changed pages.
        """
        has_write_event = self._activity is not None and self._activity.was_written(begins_poll=begins_poll)
        now_ns = time.time_ns()  # before the stat, which a pause of this thread would otherwise age
        status = os.fstat(fd)
        stat = (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        was_written = has_write_event or stat != self._stat or not self._sees_next_write

        tick_ns = tick_of(status.st_ctime_ns)
        is_recent = now_ns - tick_ns <= status.st_ctime_ns <= time.time_ns() + tick_ns
        self._stat = stat
        is_watched = self._activity is not None and status.st_nlink == 1  # events name only the link that was used
        self._sees_next_write = not is_recent or is_watched
        return was_written
