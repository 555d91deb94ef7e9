"""Holdings that their nodes withdrew, and when they are forgotten.

A withdrawn holding stays as a row, so that an older word of its node does not come back. That matters while a record
has these bytes, for then copies are counted. Once none has, which is soon after a newer version, the row goes: else
each version of a file that is saved all day would leave one for every copy. It stays for ten minutes, until everybody
who is there has heard of it. Whoever comes back later with the older word is put right by the node that it is about
(see gossip/news.py). What is not found here, as after a start, goes with the tombstones.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from protocol.context import Context
from protocol.values import Batch, Digest, Holding

HEARD_MS = 600_000  # everybody who is there has heard of a withdrawal, and has dropped the version
NOTED_MAX = 100_000  # digests: 160 new versions a second, in some 10 MB
LOOKS_MAX = 500  # digests looked at each second: 20 ms of work


class Withdrawals:
    """Notes what is withdrawn, by whomever, and looks at it once."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._due_ms: dict[Digest, int] = {}  # the earliest first

    def note(self, holdings: Iterable[Holding]) -> None:
        """These were committed."""
        for digest in [holding.digest for holding in holdings if not holding.present]:
            self._due_ms.pop(digest, None)
            if len(self._due_ms) < NOTED_MAX:
                self._due_ms[digest] = self.ctx.now_ms + HEARD_MS

    def tick(self) -> None:
        first = islice(self._due_ms.items(), LOOKS_MAX)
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
