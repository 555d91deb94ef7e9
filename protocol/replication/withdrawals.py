"""Garbage-collects retracted holdings.

A retracted holding stays as a row, so that an older present holding cannot return. That matters only while a record has
the digest. After that the row is deleted, or a file that is saved all day would leave one row per version and copy. The
row is kept for ten minutes, until every live node has it. A node that later sends the older holding is corrected by the
holding's author (see gossip/rumors.py). Rows missed here, as after a restart, are deleted by the hourly cleanup.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from protocol.context import Context
from protocol.values import Batch, Digest, Holding

HEARD_MS = 600_000  # by then every live node has the retraction and has dropped the version
MISSED_MS = 2 * HEARD_MS  # an older retraction without a version has missed its turn here
NOTED_MAX = 100_000  # digests: 160 new versions a second, in some 10 MB
EXAMINED_MAX = 500  # digests examined per second: 20 ms of work


class Withdrawals:
    """Deletes the manifest rows of retracted copies after ten minutes, if no version has their digest."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._due_ms: dict[Digest, int] = {}  # the earliest first

    def note(self, holdings: Iterable[Holding]) -> None:
        """Start the waiting time of each retracted holding again."""
        for holding in holdings:
            if holding.present:
                continue
            self._due_ms.pop(holding.digest, None)
            if len(self._due_ms) < NOTED_MAX:
                self._due_ms[holding.digest] = self.ctx.now_ms + HEARD_MS

    def tick(self) -> None:
        """Delete the next batch of rows whose waiting time has ended."""
        earliest = islice(self._due_ms.items(), EXAMINED_MAX)
        due = [digest for digest, due_ms in earliest if due_ms <= self.ctx.now_ms]
        if not due:
            return
        self.ctx.catalog.expect(digests=due)
        retracted = []
        for digest in due:
            del self._due_ms[digest]
            if self.ctx.catalog.sharers(digest) or self.ctx.coming(digest):
                continue
            retracted += [holding.key for holding in self.ctx.catalog.statements(digest) if not holding.present]
        if retracted:
            self.ctx.commit(Batch(forget_holdings=tuple(retracted)), lambda: None)
