"""Measures the lag of each live database in a watched directory."""

import os
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

from node.base.files.paths import is_within_any
from node.capture.live.advice import JournalUse, journal_use
from node.capture.live.lag import Lag
from node.sqlite.header import HEADER_BYTES
from protocol.values import Record
from storage.snapshots.listing import Listing


@dataclass(slots=True)
class WatchedDatabase:
    lag: Lag
    use: JournalUse | None = None
    copied_hash: str = ""  # set when the running update has copied a commit


class WatchedLags:
    """The thread of an update calls `note_change`, and the event loop calls `note_update` once that has ended."""

    def __init__(self) -> None:
        self.databases: dict[str, WatchedDatabase] = {}  # by relative path; copy it before iterating

    def note_change(self, path: str, fd: int, has_log: bool) -> None:
        """Note that a database differs from its entry in the listing."""
        database = self.databases.setdefault(path, WatchedDatabase(Lag(time.monotonic())))
        database.lag.changed()
        database.use = journal_use(os.pread(fd, HEADER_BYTES, 0), has_log, database.use)

    def note_update(
        self,
        began: float,
        pending: Collection[str],
        listing: Listing,
        head: Record | None,
        is_durable: Callable[[Record], bool],
    ) -> None:
        """Note that `head` has the databases that were copied or are not pending. Forget the unchanged, durable ones.

        A busy database is often pending again before the update ends.
        """
        now = time.monotonic()
        for path, database in list(self.databases.items()):
            lag = database.lag
            entry = listing.get(path)
            was_copied = entry is not None and entry.text == database.copied_hash and "" not in pending
            database.copied_hash = ""
            is_pending = is_within_any(path, pending)
            if not lag.seconds(now, is_durable):
                del self.databases[path]
            elif was_copied or not is_pending:
                has_changed = lag.unread_seconds(now) > 0
                lag.caught_up(began, head if has_changed else None)
                if is_pending:
                    lag.changed()
