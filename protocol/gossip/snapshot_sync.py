"""Catching up by the table: who lacks very many rows reads those of one peer, in sorted pages.

| who lacks them | its peer |
|---|---|
| `TableWanted`: what follows this key → | ← before the first page, all members |
| the next one at once, while few pages wait for the disk → | ← `TablePage`; an empty one ends its table |

Holdings come first: whoever hears of a record then knows who holds it. The peer remembers nothing, so that any other
can go on where it ended. A node that was away asks only for what was stamped since; if it lacks a good part of all rows
even so, for all. Whatever that misses, the next comparison finds (see anti_entropy.py).

Here is only which page is asked of whom. What its rows mean is decided in `protocol.maintenance.snapshot_apply`.
"""

from __future__ import annotations

from protocol import messages as m
from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.values import Hlc, HoldingKey, NodeId

MANY_ROWS = 10_000  # fewer are found by sketches, and come one by one within a second
LACKING_SHARE = 8  # all is read by who lacks an eighth: 8 times the bytes of comparing at worst, in far less time
AWAY_MS = 600_000  # without a comparison that came out: no load explains that
MARGIN_MS = 3_600_000  # before we went: for clocks that differ, and rows that were on their way
PAGES_MAX = 16  # that wait for the disk: 40 MB
ANSWER_MS = 60_000  # a page over 20 kB/s
SPARED_MS = 3_600_000  # until such a peer is read again, or one that was read whole: we may refuse what it has
PAUSE_MS = 10_000  # after the disk has refused a page


class Tables:
    """One reading at a time. It waits for a full disk, and outlasts its peer: the next comparison takes it up again."""

    def __init__(self, ctx: Context, members: Membership, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.many_rows = many_rows
        self.peer: NodeId = ""  # who is being read
        self._serving: set[NodeId] = set()  # who said that it knows tables
        self._spared_until_ms: dict[NodeId, int] = {}  # whose tables were read whole, or did not come
        self._next: m.TableWanted | None = None  # where the reading stands
        self._asked_ms: int | None = None  # when that was asked for
        self._waiting: list[m.TableWanted] = []  # what the pages answer that are on their way to the disk
        self._level_ms = 0  # when we last lacked next to nothing
        self._paused_until_ms = 0

    def boot(self, last_hlc: Hlc) -> None:
        self._level_ms = stamp_ms(last_hlc)

    def session_up(self, peer: NodeId, hello: m.Hello) -> None:
        (self._serving.add if hello.tables else self._serving.discard)(peer)
        if peer == self.peer:  # what was asked in the session before is void
            self.peer = ""

    def are_known_to(self, peer: NodeId) -> bool:
        return peer in self._serving

    def is_reading(self) -> bool:
        return bool(self.peer or self._waiting)

    def is_paused(self) -> bool:
        return self.ctx.now_ms < self._paused_until_ms

    def level(self) -> None:
        """A comparison has come out: next to nothing is lacking, or all of it was just read."""
        if not self.is_reading():
            self._level_ms, self._next = self.ctx.now_ms, None

    def read(self, peer: NodeId, ours: int, theirs: int, differing: int) -> bool:
        """Begin, or go on, if this peer's tables are the best way to its rows; whether they are."""
        spared = self.ctx.now_ms < self._spared_until_ms.get(peer, 0)
        if peer not in self._serving or spared or min(theirs, differing) < self.many_rows:
            return False
        if self.is_reading() or self.is_paused():
            return True
        self._next = self._next or self._beginning(ours, theirs)
        if self._next is None:
            return False
        self.peer, self._asked_ms = peer, None
        part = "for recent rows" if self._next.since else "in full"
        self.ctx.report("info", "catching_up", f"{peer} has {theirs} rows, this node {ours}: reading its tables {part}")
        self._ask()
        return True

    def _beginning(self, ours: int, theirs: int) -> m.TableWanted | None:
        if self.ctx.now_ms - self._level_ms >= AWAY_MS and ours * LACKING_SHARE >= theirs:
            return m.TableWanted(m.BEFORE_HOLDINGS, max(0, self._level_ms - MARGIN_MS) << COUNTER_BITS)
        return m.TableWanted(m.BEFORE_HOLDINGS, 0) if (theirs - ours) * LACKING_SHARE >= theirs else None

    def _ask(self) -> None:
        has_space = len(self._waiting) < PAGES_MAX and not self.is_paused()
        if self.peer and self._next is not None and self._asked_ms is None and has_space:
            self._asked_ms = self.ctx.now_ms
            self.ctx.send(self.peer, self._next)

    def tick(self) -> None:
        if self.peer not in self.members.sessions:
            self.peer = ""
        elif self._asked_ms is not None and self.ctx.now_ms - self._asked_ms >= ANSWER_MS:
            self._spared_until_ms[self.peer] = self.ctx.now_ms + SPARED_MS
            self.peer = ""
        self._ask()

    def expects(self, peer: NodeId, page: m.TablePage) -> bool:
        return peer == self.peer and self._next is not None and page.after == self._next.after

    def on_page(self, peer: NodeId, page: m.TablePage) -> None:
        """The page that was expected. If it has rows, `taken` or `refused` is to follow."""
        wanted, self._asked_ms = self._next, None
        assert wanted is not None
        if page.columns[0]:
            self._waiting.append(wanted)
            self._next = m.TableWanted(type(page.after)(*(column[-1] for column in page.columns[:3])), wanted.since)
        elif isinstance(page.after, HoldingKey):
            self._next = m.TableWanted(m.BEFORE_RECORDS, wanted.since)
        else:
            if not wanted.since:
                self._spared_until_ms[peer] = self.ctx.now_ms + SPARED_MS
            self.peer, self._next, self._level_ms = "", None, self.ctx.now_ms
        self._ask()

    def taken(self) -> None:
        """The oldest page that waited is on the disk."""
        del self._waiting[0]
        self._ask()

    def refused(self, peer: NodeId) -> None:
        """The disk took none of the pages that waited: they are asked for again, after a pause."""
        self._next, self._waiting = self._waiting[0], []
        self._spared_until_ms.pop(peer, None)
        self.peer, self._asked_ms = peer if peer in self._serving else "", None
        self._paused_until_ms = self.ctx.now_ms + PAUSE_MS
