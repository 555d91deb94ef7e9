"""Snapshot sync: a node that lacks very many rows reads one peer's tables in sorted pages.

A sketch cannot decode such a large difference, and receiving the rows as ordinary gossip would take minutes.

| the reader | its peer |
|---|---|
| `TableWanted`: the rows after this key → | ← before the first page, all members |
| the next request at once, while few pages wait for the disk → | ← `TablePage`; an empty page ends the table |

Holdings come first, so that the holders of a record are known when it arrives. The peer keeps no state, so any other
peer can continue. A node that was down requests only recent rows, and all rows if it still lacks a large share.
Anti-entropy finds whatever remains.

This module only decides which page to request from whom. `protocol.maintenance.snapshot_apply` applies the rows.
"""

from collections.abc import Collection

from protocol import messages as m
from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.gossip.sync_progress import keep_only
from protocol.values import Hlc, HoldingKey, NodeId

MANY_ROWS = 10_000  # a smaller difference is found by sketches and transferred within a second
LACKING_SHARE = 8  # a node that lacks an eighth reads all: at worst 8 times the bytes, in far less time
AWAY_MS = 600_000  # this long without a successful comparison means downtime, not load
MARGIN_MS = 3_600_000  # read from this long before the downtime, for clock skew and rows in flight
PAGES_MAX = 16  # pages waiting for the disk: 40 MB
ANSWER_MS = 60_000  # one page at 20 kB/s
SKIP_PEER_MS = 3_600_000  # before rereading a peer that timed out or was read in full: we may reject its rows
PAUSE_MS = 10_000  # after the commit of a page has failed
KEY_COLUMNS = 3  # in both tables, the first three columns are a row's key


class SnapshotReader:
    """Reads one peer's metadata tables in pages to catch up. It pauses on a full disk, and resumes with any peer."""

    def __init__(self, ctx: Context, members: Membership, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.many_rows = many_rows  # the smallest difference for which snapshot sync is used
        self.peer: NodeId = ""  # the peer being read, or empty
        self._skipped_until_ms: dict[NodeId, int] = {}  # peers that were read in full or timed out
        # The request for the next page; None unless a read is unfinished.
        self._next_request: m.TableWanted | None = None
        self._requested_ms: int | None = None  # when that request was sent; None if it is still unsent
        self._committing: list[m.TableWanted] = []  # the requests whose pages are being committed
        self._in_sync_ms = 0  # when we last lacked almost nothing
        self._paused_until_ms = 0  # when the pause after a failed commit ends

    def boot(self, last_hlc: Hlc) -> None:
        """Assume that this node was in sync until its last timestamp before the restart."""
        self._in_sync_ms = stamp_ms(last_hlc)

    def forget_peers(self, kept: Collection[NodeId]) -> None:
        keep_only(kept, self._skipped_until_ms)

    def session_up(self, peer: NodeId) -> None:
        if peer == self.peer:  # requests of the previous session are lost
            self.peer = ""

    def is_reading(self) -> bool:
        return bool(self.peer or self._committing)

    def is_paused(self) -> bool:
        return self.ctx.now_ms < self._paused_until_ms

    def mark_in_sync(self) -> None:
        """Note that a comparison found this node to be in sync, or nearly."""
        if not self.is_reading():
            self._in_sync_ms = self.ctx.now_ms
            self._next_request = None

    def read(self, peer: NodeId, our_rows: int, their_rows: int, differing: int) -> bool:
        """Start or resume a bulk read of a peer's tables if we lack enough rows. Returns whether one is used."""
        is_skipped = self.ctx.now_ms < self._skipped_until_ms.get(peer, 0)
        if is_skipped or min(their_rows, differing) < self.many_rows:
            return False
        if self.is_reading() or self.is_paused():
            return True
        self._next_request = self._next_request or self._first_request(our_rows, their_rows)
        if self._next_request is None:
            return False
        self.peer = peer
        self._requested_ms = None
        part = "for recent rows" if self._next_request.since else "in full"
        message = f"{peer} has {their_rows} rows, this node {our_rows}: reading its tables {part}"
        self.ctx.report("info", "catching_up", message)
        self._request_page()
        return True

    def _first_request(self, our_rows: int, their_rows: int) -> m.TableWanted | None:
        """Return a request for the recent rows or for all rows, or None if too small a share is missing."""
        was_down = self.ctx.now_ms - self._in_sync_ms >= AWAY_MS
        if was_down and our_rows * LACKING_SHARE >= their_rows:
            since_ms = max(0, self._in_sync_ms - MARGIN_MS)
        elif (their_rows - our_rows) * LACKING_SHARE >= their_rows:
            since_ms = 0
        else:
            return None
        return m.TableWanted(m.BEFORE_HOLDINGS, since_ms << COUNTER_BITS)

    def _request_page(self) -> None:
        """Send the next request, unless one is unanswered or the disk is behind."""
        has_space = len(self._committing) < PAGES_MAX and not self.is_paused()
        if self.peer and self._next_request is not None and self._requested_ms is None and has_space:
            self._requested_ms = self.ctx.now_ms
            self.ctx.send(self.peer, self._next_request)

    def tick(self) -> None:
        """Stop reading from a peer that has disconnected or timed out, and resume after a pause."""
        if self.peer not in self.members.sessions:
            self.peer = ""
        elif self._requested_ms is not None and self.ctx.now_ms - self._requested_ms >= ANSWER_MS:
            self._skipped_until_ms[self.peer] = self.ctx.now_ms + SKIP_PEER_MS
            self.peer = ""
        self._request_page()

    def expects(self, peer: NodeId, page: m.TablePage) -> bool:
        """Whether a page answers the current request."""
        return peer == self.peer and self._next_request is not None and page.after == self._next_request.after

    def on_page(self, peer: NodeId, page: m.TablePage) -> None:
        """Accept a page of a peer's table and request the next. The caller must report how its commit ended."""
        request = self._next_request
        assert request is not None
        self._requested_ms = None
        key_columns = page.columns[:KEY_COLUMNS]
        if key_columns[0]:  # the page has rows
            self._committing.append(request)
            key_class = type(page.after)
            last_key = key_class(*(column[-1] for column in key_columns))
            self._next_request = m.TableWanted(last_key, request.since)
        elif isinstance(page.after, HoldingKey):  # the holdings are complete, and the records follow
            self._next_request = m.TableWanted(m.BEFORE_RECORDS, request.since)
        else:  # both tables are complete
            if not request.since:
                self._skipped_until_ms[peer] = self.ctx.now_ms + SKIP_PEER_MS
            self.peer = ""
            self._next_request = None
            self._in_sync_ms = self.ctx.now_ms
        self._request_page()

    def on_page_committed(self) -> None:
        """Note that the oldest waiting page is committed."""
        del self._committing[0]
        self._request_page()

    def on_commit_failed(self, peer: NodeId) -> None:
        """Request the waiting pages again after a pause, because their commit failed."""
        self._next_request = self._committing[0]
        self._committing = []
        self._skipped_until_ms.pop(peer, None)
        self.peer = peer
        self._requested_ms = None
        self._paused_until_ms = self.ctx.now_ms + PAUSE_MS
