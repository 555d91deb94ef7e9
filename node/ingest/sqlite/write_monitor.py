"""Detects writes to a database file, and logs (WALs or journals) that came and went before they could be opened."""

from __future__ import annotations

import os
import time
from contextlib import suppress

from node.ingest.sqlite.activity import Activity
from storage.blobstore.mappings import tick_of


class WriteMonitor:
    """Uses timestamps, and between `start_watch` and `stop_watch` also inotify. When in doubt it reports a write."""

    def __init__(self) -> None:
        self._activity: Activity | None = None
        self._stat = (0, 0, 0)  # the size, mtime and ctime at the last check
        self._is_stat_aged = False  # the ctime was old enough that any later write changes it
        self._sees_next_write = False  # through the timestamps or through inotify
        self._new_logs = 0  # creations that inotify has reported since `count_logs`
        self._unopened_logs: int | None = None  # created minus opened; None until the first count of a watch
        self.has_missed_log = False  # since `begin_interval`; a write outside any log counts too

    def start_watch(self, database: str) -> None:
        """Begin to use inotify, if it is available. Earlier logs were not counted, so they count as missed."""
        with suppress(OSError):  # without inotify, only a full scan between two commits succeeds
            self._activity = Activity(database)
            self._unopened_logs = None
            self.has_missed_log = True

    def stop_watch(self) -> None:
        """Stop using inotify. From now on, only an aged timestamp can rule out a write."""
        if self._activity is not None:
            self._activity.close()
            self._activity = None
            self._sees_next_write = self._is_stat_aged

    def begin_interval(self) -> None:
        """Clear `has_missed_log` after a stable poll. Without inotify it stays set, because nothing counts the logs."""
        self.has_missed_log = self._activity is None

    def was_written(self, fd: int) -> bool:
        """Return whether a write to the database file since the last call cannot be ruled out.

        Two writes within one tick of the file system's clock get the same timestamps. An unchanged stat therefore
        rules out a write only if it was older than a tick at the last call, or if inotify was watching. The source
        needs a full scan after a write that no log explains, so a wrong no would lose changed pages.
        """
        has_write_event = self._read_events()
        now_ns = time.time_ns()  # before the stat, which a pause of this thread would otherwise age
        status = os.fstat(fd)
        stat = (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        was_written = has_write_event or stat != self._stat or not self._sees_next_write

        tick_ns = tick_of(status.st_ctime_ns)
        is_recent = now_ns - tick_ns <= status.st_ctime_ns <= time.time_ns() + tick_ns
        self._stat = stat
        self._is_stat_aged = not is_recent
        self._sees_next_write = self._is_stat_aged or self._activity is not None
        return was_written

    def _read_events(self) -> bool:
        """Note the logs and unlogged writes that inotify has reported. Return whether it reported any write.

        inotify reveals a write within one tick of the clock, and a journal that came and went between two polls.
        """
        if self._activity is None:
            return False
        written, unlogged, created = self._activity.since()
        self._new_logs += created
        self.has_missed_log |= unlogged
        return written

    def count_logs(self, opened: int) -> None:
        """Set `has_missed_log` unless inotify proves that we opened every log. `opened` counts those of this poll.

        A log that came and went unopened had commits whose pages are unknown, so a write then calls for a full scan.
        """
        if self._unopened_logs is not None:
            # The balance is negative while the event of a log that we have opened is still to be read.
            self._unopened_logs += self._new_logs - opened
        self._new_logs = 0
        if self._activity is None or self._unopened_logs is None or self._unopened_logs > 0:
            self._unopened_logs = 0
            self.has_missed_log = True

    def is_journal_unused(self) -> bool:
        """Whether inotify proves that the database was not written since the journal that we have open was created.

        If a log was created since `count_logs`, inotify's evidence is about a newer journal than ours.
        """
        return self._activity is not None and self._activity.is_journal_unused and not self._new_logs
