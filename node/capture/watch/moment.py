"""Chooses the one moment at which a run's snapshot has all appended files.

A program may append a result to one file, and then note in another that the item is done. The sizes of appended files
are therefore taken together, and each file is stored only up to that size. The moment precedes the scan, so that the
snapshot has the files which a log names. It is taken again if the update reads a file that was written after it.
A database has only its newest commit, so the moment moves to its copy. A second scan then finds the earlier files.
"""

import heapq
import math
import os
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import count
from pathlib import Path

from node.base.files.stability import statuses_of
from node.capture.watch import content
from node.capture.watch.deferral import POSTPONED, Deferred
from node.capture.watch.file_store import SourceFile
from node.saves.names import is_log
from node.saves.save_names import resembles_save
from protocol.clock import SECOND_NS
from storage.blobstore.leases import OpenState
from storage.blobstore.mappings import CLOCK_REALTIME_COARSE, TICK_NS, tick_of
from storage.mounts import may_be_remote
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import stamp_of

LOGS_MAX = 256  # closed logs that each update stats, because reopening one and appending to it causes no event
AGREEMENT_SECONDS = 0.25  # to find an instant without an append; after that, the sizes are one pass of stats apart
PAUSE_SECONDS = 0.001  # between those tries
COPY_TRIES = 3  # to copy a database before its next commit; after that, the copy is a clock tick older than the moment


class Moment:
    """The moment of one directory's running update. It has no effect in a plain watch, which takes none."""

    def __init__(self, root: str, listing: Listing) -> None:
        self._root = root
        self._listing = listing
        self._former = listing.index.continuous | listing.index.open_files  # the live files of the last attempt
        self._is_taken = False
        self._paths: set[str] = set()
        self._stats: dict[str, os.stat_result] = {}
        self._wals: Collection[str] = ()  # of the live files; a commit to a WAL leaves the database's own stat as it is
        self._time_ns = 0  # a file with an earlier ctime was written before the moment
        self._read_ns = 0  # the last write that this update has read, by the clock of the file system
        self._may_postpone = False
        self._postponed: set[str] = set()
        self._postponed_before: set[str] = set()  # by the last update
        self.read_sizes: dict[str, float] = {}  # of this update's files; infinite if one read is enough
        self.is_after_scan = False  # the update may therefore say that an item is done, and lack its file
        self.is_repeated = False  # the update scans again for such files, and leaves deletions to the next one
        self._is_outdated = False  # the update has a change from after the moment
        self._copied_ns: dict[str, int] = {}  # the moment of each database that this update has copied

    @cached_property
    def _logs(self) -> deque[str]:
        """The logs that were written last, oldest first."""
        paths = (joined(folder, name) for folder, rows in self._listing.folders.items() for name in rows)
        entries = filter(None, map(self._listing.get, filter(is_log, paths)))
        newest = heapq.nlargest(LOGS_MAX, entries, key=lambda entry: entry.mtime_ns)
        return deque([entry.path for entry in reversed(newest)], LOGS_MAX)

    @cached_property
    def has_other_clock(self) -> bool:
        return may_be_remote(Path(self._root))

    def clear(self) -> None:
        """Forget the update that has ended."""
        self.is_repeated = False
        self._copied_ns = {}
        self._is_taken = False
        self._stats = {}
        self._read_ns = 0
        self._may_postpone = False
        self._postponed_before = self._postponed
        self._postponed = set()
        self.read_sizes = {}
        self.is_after_scan = False

    def begin(self, live: Collection[str], is_urgent: bool) -> None:
        """Take the moment of a new update. A snapshot that somebody waits for postpones no file."""
        self._take(live)
        self._may_postpone = bool(self.unread()) and not (is_urgent or self.has_other_clock)

    def repeat(self, live: Collection[str]) -> None:
        """Begin the second pass, which adds the files from before the moment.

        The moment stays at a database's copy, because a later note could call an item done that the copy lacks.
        """
        self.is_repeated = True
        if not self._copied_ns:
            self.read_sizes = {}
            self._take(live)
        self._may_postpone = self._time_ns > 0

    def renew(self, live: Collection[str], databases: Iterable[str]) -> None:
        """Take the moment again if the update has a later change, or has found another live file."""
        if self._is_outdated or not self._paths.issuperset(live):
            self._take(live)
            self.is_after_scan = True
            for path in databases:
                self.read_sizes.pop(path, None)

    def follow_copies(self, path: str, live: Collection[str]) -> Iterator[bool]:
        """Move the moment past a database's last write. Advance this after each copy; it yields whether to copy again.

        A copy is exact if it follows the moment and the last write precedes it. Any other is older than the moment.
        """
        deadline = time.monotonic() + AGREEMENT_SECONDS
        for tries in count(1):
            written_ns = self._last_commit_ns(path)
            is_later = self._is_taken and self._may_be_later(written_ns)
            if is_later:
                while 0 <= written_ns - time.clock_gettime_ns(CLOCK_REALTIME_COARSE) < SECOND_NS // 10:
                    time.sleep(PAUSE_SECONDS)  # until the files of that clock tick count as earlier
                self._take(live)
                self.is_after_scan = True
            self._copied_ns[path] = self._time_ns
            yield is_later and tries < COPY_TRIES and time.monotonic() < deadline and not self.has_other_clock

    def _last_commit_ns(self, path: str) -> int:
        statuses = statuses_of(self._root, [path, f"{path}-wal"])
        return max((status.st_mtime_ns for status in statuses.values()), default=0)

    def _may_be_later(self, written_ns: int) -> bool:
        rounding_ns = tick_of(written_ns) - TICK_NS  # of a file system that counts whole seconds
        return written_ns + rounding_ns >= self._time_ns

    def _take(self, live: Collection[str]) -> None:
        """Stat the `live` files and the recent logs until two passes agree, which proves that they had those sizes.

        The second pass runs backwards, so that the two stats of the busiest files are closest together. A moment in
        the clock tick of an append is avoided, because it does not show on which side the files of that tick are.
        """
        self._is_taken = True
        self._is_outdated = False
        self._paths = {*live, *self._logs, *self._former}
        found = statuses_of(self._root, self._paths)
        paths = sorted(found, key=lambda path: found[path].st_mtime_ns)
        deadline = time.monotonic() + AGREEMENT_SECONDS
        while True:
            clock_ns = time.clock_gettime_ns(CLOCK_REALTIME_COARSE)
            first = statuses_of(self._root, paths)
            self._stats = statuses_of(self._root, paths[::-1])
            appended_ns = max((status.st_ctime_ns for status in first.values()), default=0)
            seconds_left = deadline - time.monotonic()
            awaits_tick = appended_ns >= clock_ns and seconds_left > AGREEMENT_SECONDS - TICK_NS / SECOND_NS
            if seconds_left < 0 or (_sizes(first) == _sizes(self._stats) and not awaits_tick):
                break
            time.sleep(PAUSE_SECONDS)
        self._wals = statuses_of(self._root, (f"{path}-wal" for path in live)).keys()
        if not self.has_other_clock:
            self._time_ns = max(clock_ns, min(appended_ns, time.time_ns()))
        elif self.is_repeated:  # a file server's clock shows only in the times of its files
            self._time_ns = max(appended_ns, self._read_ns) + 1
        else:
            self._time_ns = 0

    def unread(self) -> dict[str, int]:
        """Return the sizes of the files that neither the listing nor this update has as they were at the moment."""
        sizes = {}
        for path, status in self._stats.items():
            entry = self._listing.get(path)
            is_listed = entry is not None and entry.stamp == stamp_of(status) and f"{path}-wal" not in self._wals
            if not is_listed and status.st_size > self.read_sizes.get(path, -1):
                sizes[path] = status.st_size
        return sizes

    def pop_reopened(self) -> set[str]:
        """Return the last attempt's live files that have grown again, each only once."""
        sizes = self.unread()
        grown = {path for path in self._former & sizes.keys() if sizes[path] > self._listing.size_of(path)}
        self._former -= grown
        return grown

    def rewound(self, file: SourceFile, old: Entry | None) -> SourceFile:
        """Return a file as it was at the moment, if it has only been appended to since its entry `old`."""
        then = self._stats.get(file.path)
        if then is None or then.st_ino != file.status.st_ino or then.st_size >= file.status.st_size:
            return file
        is_appended = old is None or (old.size <= then.st_size and content.has_content(file.fd, old))
        return file._replace(status=then, writer=OpenState.PRESENT) if is_appended else file

    def postpone_if_later(self, file: SourceFile, old: Entry | None) -> None:
        """Raise Deferred for a file from after the moment, so that the moment can stay before the scan.

        No file starves, because the first pass postpones only new files, and each only once.
        """
        path = file.path
        is_later = self._may_postpone and not self._is_outdated and file.status.st_ctime_ns >= self._time_ns
        may_wait = self.is_repeated or not (old or path in self._postponed_before or resembles_save(path))
        if not (is_later and may_wait):
            return
        is_appended = old is not None and old.size < file.status.st_size and content.has_content(file.fd, old)
        if not is_appended:
            self._postponed.add(path)
            raise Deferred(POSTPONED, 0.05)

    def postpone_database(self, path: str, is_live: bool) -> None:
        """Raise Deferred in the second pass, where a new copy could call an item done whose file the scan missed."""
        if self.is_repeated and (is_live or self._last_commit_ns(path) >= self._time_ns):
            raise Deferred(POSTPONED, 0.05)

    def postpone_save(self, files: Mapping[str, os.stat_result]) -> None:
        """Raise Deferred in the second pass for a save that is newer than the moment or than a database's copy."""
        for status in files.values() if self.is_repeated else ():
            if status.st_ctime_ns >= min([self._time_ns, *self._copied_ns.values()]):
                raise Deferred(POSTPONED, 0.05)

    def note_read(self, path: str, written_ns: int) -> None:
        """Note that the update has read a file in the state of the time `written_ns`."""
        self.read_sizes.setdefault(path, math.inf)
        self._read_ns = max(self._read_ns, written_ns)
        self._is_outdated |= self._may_be_later(written_ns)

    def note_tried(self, paths: Iterable[str]) -> None:
        """Note that another read of these files would fail again, or find no change."""
        for path in self._stats.keys() & paths:
            self.read_sizes.setdefault(path, self._stats[path].st_size)

    def note_tail(self, file: SourceFile) -> None:
        """Note that the update has read a log or a continuous file. A write through a mapping leaves no time."""
        path = file.path
        size = file.status.st_size
        if is_log(path) and path not in self._logs:
            self._logs.append(path)
        then = self._stats.get(path)
        is_rewritten = then is not None and then.st_size != size
        if is_rewritten and not is_log(path):  # such as a trajectory with a header; no further read would be exact
            self.read_sizes[path] = math.inf
            return
        self.read_sizes[path] = size
        is_appended = file.status is then or size > self._listing.size_of(path)  # see `rewound`
        if then is None or is_rewritten or not is_appended:
            self.note_read(path, time.time_ns() if file.has_writer else file.status.st_ctime_ns)


def _sizes(stats: dict[str, os.stat_result]) -> dict[str, int]:
    return {path: status.st_size for path, status in stats.items()}
