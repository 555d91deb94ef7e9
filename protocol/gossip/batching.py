"""Collects routine rows (see routine_rows.py), and decides when a node forwards and commits them.

A message or a commit costs about as much as twenty of its rows. While routine rows keep arriving, a node therefore
forwards them in one message every second or so, and commits them in one transaction:

| node | commits |
|---|---|
| it wants the content, or a user has just read such names | every `WANTED_MS` |
| any other | within the gossip interval, or when no more rows arrive |

Forwarding does not wait for the commit, because the author has committed each row. A crash loses the deferred rows, and
anti-entropy brings them again. The holders of the durable copies depend on none of this: an offer contains the record,
and a receipt contains the holding.
"""

from collections.abc import Iterable

from protocol.context import Context
from protocol.effects import SetTimer
from protocol.gossip.members import Membership
from protocol.values import Digest, Holding, HoldingKey, NodeId, Record, RecordKey, Rows, newer

FORWARD = "batch"  # the token of the timer that ends the pause between two messages
BURST_MAX = 12  # arrivals of routine rows that are forwarded at once after a pause: about those of one artifact
BURST_MS = 1_000  # a node that does not want their content commits those together, after this long
PAUSE_MS = 5_000  # after this long without a routine row, the node commits the deferred ones and stops batching
CROSSING_MS = 3_000  # the pauses of all hops together, for a row that crosses the fleet
WANTED_MS = 2_000  # the longest delay of a commit that a fetch or a reader needs
INTERVAL_SHARE = 2 / 3  # of the gossip interval; the rest is for crossing the fleet
DEFERRED_MS_MAX = 20_000  # `part_holders.GOSSIPED_MS` and the grace period of repair rely on this bound
DEFERRED_ROWS_MAX = 4_000  # a fifth of a second of work, and a difference that a sketch can still decode
HURRY_MS = 5_000  # for this long after `hurry`, the node forwards each row at once
READER_MS = 30_000  # after a read, the node commits as often as if it wanted the content


class Batches:
    """The routine rows that this node has not yet forwarded or committed. `Rumors` takes them when they are due."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self.last_row_ms = 0  # when the last routine row arrived or was created here
        self._arrivals = 0  # since the last pause
        self._records: dict[RecordKey, Record] = {}  # received and not committed
        self._holdings: dict[HoldingKey, Holding] = {}  # likewise
        self._first_deferred_ms = 0  # when the oldest of those arrived
        self.is_wanted = False  # this node will fetch the content of one of those
        self._unsent: list[tuple[Rows, NodeId]] = []  # each with the peer that need not get it
        self._forward_due_ms = 0  # when the pause between two messages ends
        self._hurry_until_ms = 0  # when the effect of `hurry` ends
        self._reader_until_ms = 0  # when the effect of `note_reader` ends
        self._follower_until_ms = 0  # when the effect of `note_follower` ends

    @property
    def is_active(self) -> bool:
        """Whether routine rows have arrived often enough for this node to batch them."""
        return self._arrivals > BURST_MAX and self.ctx.now_ms - self.last_row_ms < PAUSE_MS

    def hurry(self) -> None:
        """Forward the unsent rows at the end of this event, and later ones without a pause."""
        self._hurry_until_ms = self.ctx.now_ms + HURRY_MS

    def note_reader(self) -> None:
        self._reader_until_ms = self.ctx.now_ms + READER_MS

    def note_follower(self) -> None:
        """Note that a guest gets other nodes' routine rows here. It may read them at any time, so none is delayed."""
        self._follower_until_ms = self.ctx.now_ms + READER_MS

    @property
    def has_follower(self) -> bool:
        return self.ctx.now_ms < self._follower_until_ms

    # --- forwarding ---

    def forward(self, rows: Rows, source: NodeId) -> None:
        """Queue new routine rows for the ring neighbours."""
        if self.ctx.now_ms - self.last_row_ms >= PAUSE_MS:
            self._arrivals = 0
        self._arrivals += 1
        self.last_row_ms = self.ctx.now_ms
        if not self._unsent and self._is_pausing():
            self.ctx.emit(SetTimer(FORWARD, self._forward_due_ms))
        self._unsent.append((rows, source))

    def end_pause(self) -> None:
        self._forward_due_ms = 0

    def take_unsent(self) -> list[tuple[Rows, NodeId]]:
        """Return the queued rows if they are due, and start the next pause."""
        if not self._unsent or self._is_pausing():
            return []
        hops = (len(self.members.alive) + 1).bit_length()
        self._forward_due_ms = self.ctx.now_ms + CROSSING_MS // hops
        unsent = self._unsent
        self._unsent = []
        return unsent

    def _is_pausing(self) -> bool:
        return self.is_active and self._hurry_until_ms <= self.ctx.now_ms < self._forward_due_ms

    # --- committing ---

    def without_deferred(self, rows: Rows) -> Rows:
        """Leave out the rows that are deferred already. Each row arrives from two neighbours."""
        if not (self._records or self._holdings):
            return rows
        records = [record for record in rows.records if self._records.get(record.key) != record]
        holdings = [holding for holding in rows.holdings if newer(self._holdings.get(holding.key), holding)]
        return Rows(tuple(records), tuple(holdings), rows.members)

    def defer(self, rows: Rows) -> None:
        """Keep a peer's new routine rows for the next commit. A retraction replaces its deferred holding."""
        if not (self._records or self._holdings):
            self._first_deferred_ms = self.ctx.now_ms
        for record in rows.records:
            self._records[record.key] = record
        for holding in rows.holdings:
            if newer(self._holdings.get(holding.key), holding):
                self._holdings[holding.key] = holding

    def has_record_among(self, digests: Iterable[Digest]) -> bool:
        """Whether a deferred record has one of these digests."""
        return not {record.digest for record in self._records.values()}.isdisjoint(digests)

    def is_commit_due(self) -> bool:
        if self.has_follower or len(self._records) + len(self._holdings) >= DEFERRED_ROWS_MAX:
            return True
        delay_ms = min(DEFERRED_MS_MAX, INTERVAL_SHARE * 1000 * self.ctx.routing.gossip_interval_seconds)
        is_needed = self.is_wanted or self.ctx.now_ms < self._reader_until_ms
        if not self.is_active:
            delay_ms = 0 if is_needed else BURST_MS
        elif is_needed:
            delay_ms = min(delay_ms, WANTED_MS)
        return self.ctx.now_ms - self._first_deferred_ms >= delay_ms

    def take_deferred(self) -> Rows:
        rows = Rows(tuple(self._records.values()), tuple(self._holdings.values()))
        self._records = {}
        self._holdings = {}
        self.is_wanted = False
        return rows
