"""Snapshot sync: a node that lacks very many rows reads one peer's tables in sorted pages.

| the reader | its peer |
|---|---|
| `TableWanted`: the rows after this key → | ← before the first page, all members |
| the next request at once, while few pages wait for the disk → | ← `TablePage`; an empty page ends the table |

Holdings come first, so that the holders of a record are known when it arrives. The peer keeps no state, so any other
peer can continue. A node that was down requests only recent rows, and all rows if it still lacks a large share.
Anti-entropy finds whatever remains.

This module only decides which page to request from whom. `protocol.maintenance.snapshot_apply` applies the rows.
"""

from __future__ import annotations

from protocol import messages as m
from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.values import Hlc, HoldingKey, NodeId

MANY_ROWS = 10_000  # a smaller difference is found by sketches and transferred within a second
LACKING_SHARE = 8  # a node that lacks an eighth reads all: at worst 8 times the bytes, in far less time
AWAY_MS = 600_000  # this long without a successful comparison means downtime, not load
MARGIN_MS = 3_600_000  # read from this long before the downtime, for clock skew and rows in flight
PAGES_MAX = 16  # pages waiting for the disk: 40 MB
ANSWER_MS = 60_000  # one page at 20 kB/s
SKIP_PEER_MS = 3_600_000  # before rereading a peer that timed out or was read in full: we may reject its rows
PAUSE_MS = 10_000  # after the commit of a page has failed


class SnapshotReader:
    """Reads one peer's metadata tables in pages to catch up. It pauses on a full disk, and resumes with any peer."""

    def __init__(self, ctx: Context, members: Membership, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.many_rows = many_rows
        self.peer: NodeId = ""  # the peer being read
        self._serving: set[NodeId] = set()  # peers that support snapshot sync
        self._skipped_until_ms: dict[NodeId, int] = {}  # peers that were read in full or timed out
        self._next: m.TableWanted | None = None  # the next page to request
        self._asked_ms: int | None = None  # when it was requested
        self._waiting: list[m.TableWanted] = []  # the requests whose pages are being committed
        self._in_sync_ms = 0  # when we last lacked almost nothing
        self._paused_until_ms = 0

    def boot(self, last_hlc: Hlc) -> None:
        self._in_sync_ms = stamp_ms(last_hlc)

    def session_up(self, peer: NodeId, hello: m.Hello) -> None:
        (self._serving.add if hello.tables else self._serving.discard)(peer)
        if peer == self.peer:  # requests of the previous session are lost
            self.peer = ""

    def are_known_to(self, peer: NodeId) -> bool:
        return peer in self._serving

    def is_reading(self) -> bool:
        return bool(self.peer or self._waiting)

    def is_paused(self) -> bool:
        return self.ctx.now_ms < self._paused_until_ms

    def level(self) -> None:
        """Note that a comparison found this node to be in sync, or nearly."""
        if not self.is_reading():
            self._in_sync_ms, self._next = self.ctx.now_ms, None

    def read(self, peer: NodeId, ours: int, theirs: int, differing: int) -> bool:
        """Start or resume a bulk read of a peer's tables if we lack enough rows. Returns whether one is used."""
        spared = self.ctx.now_ms < self._skipped_until_ms.get(peer, 0)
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
        if self.ctx.now_ms - self._in_sync_ms >= AWAY_MS and ours * LACKING_SHARE >= theirs:
            return m.TableWanted(m.BEFORE_HOLDINGS, max(0, self._in_sync_ms - MARGIN_MS) << COUNTER_BITS)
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
            self._skipped_until_ms[self.peer] = self.ctx.now_ms + SKIP_PEER_MS
            self.peer = ""
        self._ask()

    def expects(self, peer: NodeId, page: m.TablePage) -> bool:
        return peer == self.peer and self._next is not None and page.after == self._next.after

    def on_page(self, peer: NodeId, page: m.TablePage) -> None:
        """Accept a page of a peer's table and request the next. The caller must report how its commit ended."""
        wanted, self._asked_ms = self._next, None
        assert wanted is not None
        if page.columns[0]:
            self._waiting.append(wanted)
            self._next = m.TableWanted(type(page.after)(*(column[-1] for column in page.columns[:3])), wanted.since)
        elif isinstance(page.after, HoldingKey):
            self._next = m.TableWanted(m.BEFORE_RECORDS, wanted.since)
        else:
            if not wanted.since:
                self._skipped_until_ms[peer] = self.ctx.now_ms + SKIP_PEER_MS
            self.peer, self._next, self._in_sync_ms = "", None, self.ctx.now_ms
        self._ask()

    def taken(self) -> None:
        """Note that the oldest waiting page is committed."""
        del self._waiting[0]
        self._ask()

    def refused(self, peer: NodeId) -> None:
        """Request the waiting pages again after a pause, because their commit failed."""
        self._next, self._waiting = self._waiting[0], []
        self._skipped_until_ms.pop(peer, None)
        self.peer, self._asked_ms = peer if peer in self._serving else "", None
        self._paused_until_ms = self.ctx.now_ms + PAUSE_MS
