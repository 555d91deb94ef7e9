"""Decides which of the user's files below the root may have been overwritten and given back their size and mtime.

Every write changes a file's ctime, but so do the agent's own hard links, and reading each checkpoint again for those
would delay a safety check. A new ctime therefore counts only if inotify may have missed a writer. A writer that it
reported always counts.
"""

import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from node.sqlite.snapshot import open_beside_copies
from protocol.names import is_folder_path, is_held
from protocol.values import NO_DIGEST, Place
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.locations import Places
from storage.blobstore.mappings import tick_of
from storage.portable.walk import files_below, ignore_error

FACT = "overwrites_checked_ns"  # the manifest key of `Overwrites.checked_ns`
WRITTEN_MAX = 50_000  # about 10 MB; beyond this, the events count as lost
WRITTEN_SECONDS = 3600.0  # a file that has not been ingested by then is none of the agent's
REMEMBERED_BYTES_MIN = 1 << 20  # smaller files are simply compared again after an interrupted check


class Overwrites:
    """Collects the signs of writes. The event loop changes it, and any thread may ask."""

    def __init__(self, root: Path, places: Places, is_watched: Callable[[str], bool]) -> None:
        self._root, self._places = root, places
        self.checked_ns = time.time_ns()  # every earlier write has been found
        self.is_watched = is_watched  # inotify reports a directory's writers
        self._written: dict[str, float] = {}  # files and checkpoint directories, and when a writer last closed them
        self._compared_ns: dict[str, int] = {}  # large files that a check has read before it ran out of time
        self._lost_at: float | None = time.monotonic()  # when events were last lost, unless that has been made up for

    def __contains__(self, path: str) -> bool:
        return path in self._written

    def written(self) -> list[str]:
        return list(self._written)

    def note_write(self, path: str) -> None:
        if len(self._written) >= WRITTEN_MAX:
            self._written = {}
            self.note_lost_events()
        self._written[path] = time.monotonic()

    def note_lost_events(self) -> None:
        self._lost_at = time.monotonic()

    def note_read(self, path: str, began: float) -> None:
        """Forget a path's writers that were reported before a read of its content began, by the monotonic clock."""
        if self._written.get(path, began) < began:
            del self._written[path]

    def note_comparison(self, place: Place, began_ns: int) -> None:
        """Note that a file had its recorded content. Any thread may call this."""
        if place.size >= REMEMBERED_BYTES_MIN:
            self._compared_ns[place.path] = began_ns

    def note_check(self, began: float, began_ns: int) -> None:
        """Note that all doubtful files were read, by a check that began when the watches were complete."""
        self.checked_ns = began_ns
        self._compared_ns = {path: ns for path, ns in self._compared_ns.copy().items() if ns > began_ns}
        self._written = {path: at for path, at in self._written.items() if at > began - WRITTEN_SECONDS}
        if self._lost_at is not None and self._lost_at < began:
            self._lost_at = None

    def may_have_unreported_write(self, place: Place) -> bool:
        """Whether a user's file or directory has a new ctime that a writer without an event may have caused. Blocks."""
        read_ns = max(self.checked_ns, self._compared_ns.get(place.path, 0))
        for path, status in self._statuses(place):
            lag_ns = tick_of(status.st_ctime_ns)
            if status.st_ctime_ns == status.st_mtime_ns or status.st_ctime_ns < read_ns - lag_ns:
                continue
            if self._lost_at is not None or not self.is_watched(path.rpartition("/")[0]):
                return True
            if status.st_nlink > 1 and status.st_nlink > 1 + self._own_links(place):
                return True  # a write through another link is reported in that link's directory
            if self._has_writer(path):
                return True
        return False

    def _own_links(self, place: Place) -> int:
        return sum(is_held(each.path) for each in self._places.of(place.digest))

    def _statuses(self, place: Place) -> Iterator[tuple[str, os.stat_result]]:
        for path in self._below(place.path) if is_folder_path(place.path) else (place.path,):
            with suppress(OSError):  # a scan reports it
                status = os.lstat(f"{self._root}/{path}")
                if stat.S_ISREG(status.st_mode):
                    yield path, status

    def _below(self, top: str) -> Iterator[str]:
        return (top + path for path in files_below(self._root / top, ignore_error))

    def _has_writer(self, path: str) -> bool:
        with suppress(OSError), open_beside_copies(self._root / path) as (fd, _):
            return writer_of(fd) is OpenState.PRESENT
        return True


def is_users_copy(place: Place) -> bool:
    """Whether a user wrote the file at a location. A replica that changes without a new mtime is damaged instead."""
    return place.is_users and place.digest != NO_DIGEST and place.size > 0
