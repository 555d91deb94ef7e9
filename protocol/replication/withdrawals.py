"""Garbage-collects retracted holdings.

A retracted holding stays as a row, so that an older present holding cannot return. That matters only while a record has
the digest. After that the row is deleted, or a file that is saved all day would leave one row per version and copy. The
row is kept for ten minutes, until every live node has it. A node that later sends the older holding is corrected by the
holding's author (see gossip/rumors.py). Rows missed here, as after a restart, are deleted with the tombstones.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from protocol.context import Context
from protocol.values import Batch, Digest, Holding

HEARD_MS = 600_000  # by then every live node has the retraction and has dropped the version
NOTED_MAX = 100_000  # digests: 160 new versions a second, in some 10 MB
EXAMINED_MAX = 500  # digests examined per second: 20 ms of work


class Withdrawals:
    """Deletes the manifest rows of retracted copies after ten minutes, if no version has their digest."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._due_ms: dict[Digest, int] = {}  # the earliest first

    def note(self, holdings: Iterable[Holding]) -> None:
        for digest in [holding.digest for holding in holdings if not holding.present]:
            self._due_ms.pop(digest, None)
            if len(self._due_ms) < NOTED_MAX:
                self._due_ms[digest] = self.ctx.now_ms + HEARD_MS

    def tick(self) -> None:
        first = islice(self._due_ms.items(), EXAMINED_MAX)
        due = [digest for digest, due_ms in first if due_ms <= self.ctx.now_ms]
        if not due:
            return
        self.ctx.catalog.expect(digests=due)
        unneeded = [digest for digest in due if not self.ctx.catalog.sharers(digest) and not self.ctx.coming(digest)]
        gone = [h.key for digest in unneeded for h in self.ctx.catalog.statements(digest) if not h.present]
        for digest in due:
            del self._due_ms[digest]
        if gone:
            self.ctx.commit(Batch(forget_holdings=tuple(gone)), lambda: None)
