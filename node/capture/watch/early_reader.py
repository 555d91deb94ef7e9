"""Stores the closed, large files of the saves that are still pending, so that they leave while the next is written.

It changes neither the listing nor what is pending. A wrong guess therefore costs only a read and an upload.
The final name of a pending file is unknown, so nothing is stored that one of the user's rules could keep back.
"""

import os
import stat
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from node.base.files.paths import is_within_any
from node.base.files.stability import statuses_of
from node.capture.watch.access import Access
from node.capture.watch.capture import Capture
from node.capture.watch.deferral import Deferred
from node.capture.watch.scan import Changes, Scanner
from node.capture.watch.unfinished import UNSETTLED
from node.capture.watch.update import Update
from node.saves.names import SAVE_ENDINGS, is_log
from protocol.errors import SporeError
from storage.snapshots.listing import Listing
from storage.snapshots.packs import PACKED_BYTES_MAX

READ_SECONDS = 1.0  # then the update ends after its present file, and the next one continues at once
AFTER_REQUEST_SECONDS = 0.1  # a request that waits for a pending path would otherwise be repeated without a pause
READS_MAX = 2  # of one pending path; a program that keeps reopening a file would have it uploaded each time
MISSING_SECONDS = 1.0  # until the next scan for a file that has vanished


class EarlyReader:
    """Runs after each update of one directory."""

    def __init__(self, access: Access, scanner: Scanner, capture: Capture, listing: Listing) -> None:
        self._access = access
        self._scanner = scanner
        self._capture = capture
        self._listing = listing
        self._early = capture.files.early
        self._reads: Counter[str] = Counter()

    def release(self, changes: Changes, update: Update) -> None:
        """Forget the parts of the files that are no longer pending, even if the update could not read its changes."""
        if self._early.digests and self._early.keep_only(self._large_files(changes, update.pending)):
            update.retry_within(MISSING_SECONDS)

    def read(self, changes: Changes, update: Update, unclosed: Collection[str]) -> None:
        """Store the files that an update has left pending, oldest first, unless that would delay its snapshot."""
        settings = self._capture.settings
        unsettled = {path for path, why in update.pending.items() if why.code in UNSETTLED}
        files = self._large_files(changes, unsettled)
        self._reads = Counter({path: count for path, count in self._reads.items() if path in files})
        has_command_ended = settings.is_attempt and not settings.is_supervised
        if has_command_ended or settings.has_shares:  # each host would read the files of all hosts
            return
        wanted = [path for path in files if path not in unclosed and self._is_worth_reading(path, files[path])]
        if wanted and self._scanner.has_rules():
            return
        deadline = time.monotonic() + READ_SECONDS
        for path in sorted(wanted, key=lambda path: files[path].st_mtime_ns):
            is_awaited = update.saved or settings.urgent or settings.is_run_waiting()
            if is_awaited or settings.stop() or time.monotonic() > deadline:
                update.retry_within(AFTER_REQUEST_SECONDS if settings.urgent else 0.0)
                return
            self._read_file(path, update)

    def _large_files(self, changes: Changes, pending: Collection[str]) -> dict[str, os.stat_result]:
        """Return the changed, large files at or below some paths."""
        if not pending:
            return {}
        paths = []
        for found in changes.folders.values():
            paths += [path for path in found.changed if path not in found.databases and is_within_any(path, pending)]
        statuses = statuses_of(self._access.root, paths).items()
        return {path: each for path, each in statuses if stat.S_ISREG(each.st_mode) and each.st_size > PACKED_BYTES_MAX}

    def _is_worth_reading(self, path: str, status: os.stat_result) -> bool:
        """Whether a file will probably be stored whole, and not as its listed content or as an append to that."""
        is_live = is_log(path) or path in self._capture.continuous or path in self._capture.pacing.next_copy_at
        if is_live or status in self._early or self._reads[path] >= READS_MAX:
            return False
        if self._capture.withholding.may_cover_later(path):
            return False
        old = self._listing.get(path)
        if old is None:
            return True
        looks_unchanged = (old.size, old.mtime_ns) == (status.st_size, status.st_mtime_ns)
        may_have_grown = status.st_size > old.size and not path.endswith(SAVE_ENDINGS)
        return not (looks_unchanged or may_have_grown)

    def _read_file(self, path: str, update: Update) -> None:
        """An error is ignored, because the read of the whole save meets it again and reports it."""
        self._reads[path] += 1
        with suppress(OSError, SporeError):
            try:
                self._capture.read_early(path)
            except Deferred as deferred:  # nothing was read
                self._reads[path] -= 1
                update.retry_within(deferred.seconds)
