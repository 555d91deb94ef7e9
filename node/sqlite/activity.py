"""Catches the logs (WALs and journals) that exist beside a database for only milliseconds, and lists their pages.

inotify reports creations, writes and deletions in order, so each write to the database belongs to one log or to none.
One thread opens each new log at once, and reads it after its deletion. It takes only page numbers from a log, and never
content. If it comes too late, the evidence says so, and the reader scans the file.

On NFS, the thread opens no journal. `DatabaseFiles.open_journal` explains why that could undo a commit.
"""

import os
import select
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from node.base.host import inotify
from node.sqlite.journal import read_journal
from node.sqlite.pages import PageSet
from node.sqlite.wal import is_at, read_deleted_wal
from storage.blobstore.detaching import open_detached
from storage.mounts import mount_at

EVENTS_MAX = 1 << 16  # per read; the kernel queues at most a quarter of this by default
HOLD_SECONDS = 10.0  # an older log is closed, because one that a crash has left would prevent an unmount
_ALL_WATCHES = -1  # as the watch of an overflow
_MOVED = inotify.IN_MOVED_FROM | inotify.IN_MOVED_TO
_BELL_EVENTS = inotify.IN_CREATE | inotify.IN_DELETE
_FOLDER_EVENTS = _BELL_EVENTS | inotify.IN_MODIFY | inotify.IN_CLOSE_WRITE | _MOVED
_lock = threading.Lock()  # for the catcher and all its activities


@dataclass(slots=True)
class Log:
    """One log, from its creation to its deletion."""

    path: str
    is_wal: bool
    fd: int = -1
    opened_at: float = 0.0  # or when that failed
    is_identified: bool = False  # it still existed after `fd` was opened, so that is not a later log
    has_writes: bool = False  # the database was written while this log existed
    is_closed: bool = False  # by a writer, since the last of these writes
    is_reused: bool = False  # it may no longer list the pages of all these writes
    is_followed: bool = False  # it is the WAL that the source was reading at its last stable poll

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


@dataclass(slots=True)
class Evidence:
    """The logs under which the database was written between two stable polls."""

    has_missed_log: bool = False  # a write outside any log counts too
    needs_follower: bool = False  # the followed WAL was deleted, and does not list all its pages
    pages: PageSet = field(default_factory=PageSet)
    records: int = 0  # in the logs that list these pages
    file_pages_min: int = sys.maxsize  # no log lists the pages by which the file has grown from this size
    counters: list[int | None] = field(default_factory=list)  # the change counter before each journal
    has_wal: bool = False
    current: Log | None = None  # the log that still exists


class Activity:
    """The events of one database. Thread-safe. Raises OSError if inotify cannot be used."""

    def __init__(self, database: str) -> None:
        self._folder, self._name = os.path.split(os.path.abspath(database))
        self._log_names = (f"{self._name}-journal", f"{self._name}-wal")
        self._may_open_journals = not mount_at(Path(self._folder)).type.startswith("nfs")
        self._log: Log | None = None
        self._deleted: list[Log] = []  # still to be read
        self._evidence = Evidence()
        self._was_written = False
        self._was_index_resized = False
        self._is_disturbed = False  # during this poll, by an event that the poll may have seen only in part
        self.has_ended = False
        self.folder_watch = 0
        with _lock:
            self._catcher = _catcher()

    def watch(self) -> None:
        """Watch the directory that is at the path now, unless it is watched already."""
        catcher = self._catcher
        with _lock:
            catcher.dispatch()
            watch = catcher.events.add_watch(self._folder, _FOLDER_EVENTS | inotify.IN_EXCL_UNLINK)
            if watch == self.folder_watch:
                return
            catcher.bell_watches[watch] = catcher.bell.add_watch(self._folder, _BELL_EVENTS)
            catcher.activities.add(self)
            self.folder_watch = watch
            self.abandon_log()
            for log_name in self._log_names:
                if os.path.lexists(f"{self._folder}/{log_name}"):
                    self._note_log_event(inotify.IN_CREATE, log_name)
            if self._log is not None and self._log.is_wal:
                self._log.opened_at = time.monotonic()  # it probably stays, and is left to the follower

    def close(self) -> None:
        """Have the catcher drop this watch. This takes no lock, so the garbage collector may call it."""
        self.has_ended = True

    def was_written(self, *, begins_poll: bool) -> bool:
        """Return whether the database was written since the last call."""
        with _lock:
            self._catcher.dispatch()
            self.catch()
            was_written = self._was_written
            self._was_written = False
            self._is_disturbed &= not begins_poll
            return was_written

    def was_index_resized(self) -> bool:
        """Return whether the wal-index was truncated or extended since the last call. Mapped writes have no event."""
        with _lock:
            self._catcher.dispatch()
            was_resized = self._was_index_resized
            self._was_index_resized = False
            return was_resized

    def take_evidence(self) -> Evidence | None:
        """End an interval at a stable poll. Return None if a log came or went during the poll, which is then void."""
        with _lock:
            self._catcher.dispatch()
            if self._is_disturbed:
                return None
            evidence = self._evidence
            self._evidence = Evidence()
            evidence.current = self._log
            if self._log is not None:
                self._log.is_followed = self._log.is_wal
            return evidence

    # --- called with the lock ---

    def note(self, mask: int, name: str) -> None:
        """Apply one event of the directory. An event without a name means that others may be lost."""
        log = self._log
        if name in (f"{self._name}-shm", "") and not mask & inotify.IN_CLOSE_WRITE:
            self._was_index_resized = True
        if name in self._log_names:
            self._note_log_event(mask, name)
        elif name in (self._name, "") and not mask & inotify.IN_CLOSE_WRITE:
            self._was_written = True
            if log is None or not mask & inotify.IN_MODIFY:
                self.abandon_log()
                return
            log.is_reused |= log.is_closed and not log.is_wal  # a journal covers only the writes before it is closed
            log.has_writes = True
            log.is_closed = False
            self._is_disturbed |= not log.is_wal

    def _note_log_event(self, mask: int, name: str) -> None:
        log = self._log
        path = f"{self._folder}/{name}"
        if mask & inotify.IN_CREATE:
            if log is not None:
                self.abandon_log()
            self._log = Log(path, is_wal=name == self._log_names[1])
            self._is_disturbed = True
        elif log is None or log.path != path:
            self._evidence.has_missed_log = True
        elif mask & inotify.IN_MODIFY:
            log.is_reused |= log.has_writes and log.is_wal  # a checkpoint lets the writer restart the WAL
        elif mask & inotify.IN_CLOSE_WRITE:
            log.is_closed = True
        elif mask & inotify.IN_DELETE:
            self._deleted.append(log)
            self._log = None
            self._is_disturbed = True
        else:
            self.abandon_log()

    def abandon_log(self) -> None:
        """Note that the logs do not explain this interval, nor any write before the next log is created."""
        self._evidence.has_missed_log = True
        self._is_disturbed = True
        if self._log is not None:
            self._log.close()
        self._log = None

    def catch(self) -> None:
        """Open the current log if it is new, and then read the deleted ones."""
        log = self._log
        now = time.monotonic()
        if log is not None and not log.opened_at:
            log.opened_at = now
            if log.is_wal or self._may_open_journals:
                with suppress(OSError):
                    log.fd = open_detached(log.path)
                    self._identify(log)
        elif log is not None and now - log.opened_at > HOLD_SECONDS:
            log.close()
        for deleted in self._deleted:
            if deleted.has_writes:
                self._read(deleted)
            deleted.close()
        self._deleted = []

    def _identify(self, log: Log) -> None:
        """Check that the file that was just opened is this log: it still exists, or is deleted without a successor."""
        self._catcher.dispatch()
        log.is_identified = self._log is log
        if not log.is_identified and not is_at(log.fd, log.path):
            self._catcher.dispatch()
            log.is_identified = self._log is None and self._deleted[-1:] == [log]

    def _read(self, log: Log) -> None:
        """Add a deleted log to the evidence. SQLite closes a log after its last write, unlike a user who deletes it."""
        evidence = self._evidence
        evidence.has_wal |= log.is_wal
        evidence.has_missed_log |= not log.is_closed
        changes = None
        if log.is_identified and not log.is_reused:
            with suppress(OSError):
                changes = read_deleted_wal(log.fd) if log.is_wal else read_journal(log.fd)
        if changes is None:
            evidence.needs_follower = True
            evidence.has_missed_log |= not log.is_followed
            return
        evidence.pages.update(changes.pages)
        evidence.records += len(changes.pages)
        evidence.file_pages_min = min(evidence.file_pages_min, changes.old_pages)
        if not log.is_wal:
            evidence.counters.append(changes.counter)


class _Catcher:
    """The thread and the inotify instances that all databases share. A user may have only 128 instances."""

    def __init__(self) -> None:
        self.events = inotify.Inotify()
        self.bell = inotify.Inotify()  # wakes the thread, which a mere write should not
        self.activities: set[Activity] = set()
        self.bell_watches: dict[int, int] = {}  # by the watch of the same directory in `events`
        threading.Thread(target=self._run, name="log-catcher", daemon=True).start()

    def dispatch(self) -> None:
        """Pass the queued events to the activities. The caller has the lock."""
        events = self.events.read(EVENTS_MAX)
        if len(events) >= EVENTS_MAX:
            events += [(_ALL_WATCHES, inotify.IN_Q_OVERFLOW, "")]
        for watch, mask, name in events:
            for activity in self.activities:
                if watch in (activity.folder_watch, _ALL_WATCHES):
                    activity.note(mask, name)

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self.bell.fd, select.POLLIN)
        while True:
            poller.poll(HOLD_SECONDS * 1000)
            self.bell.read(1)
            with _lock:
                self.dispatch()
                for activity in list(self.activities):
                    activity.catch()
                    if activity.has_ended:
                        activity.abandon_log()
                        self.activities -= {activity}
                for watch in self.bell_watches.keys() - {activity.folder_watch for activity in self.activities}:
                    self.events.remove_watch(watch)
                    self.bell.remove_watch(self.bell_watches.pop(watch))


_catcher = cache(_Catcher)
