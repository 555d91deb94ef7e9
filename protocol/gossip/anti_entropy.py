"""Anti-entropy: two nodes compare sketches of their rows and exchange the difference.

A rumor is sent only once, so a node that was down or cut off misses rows. Listing all rows to find those would cost too
much. A sketch (`protocol.sketch`) is a sequence of cells, of which a comparison needs only a few per differing row.

| node A | node B |
|---|---|
| each interval, and soon after a change: its first 64 cells → | subtracts its own cells and decodes |
| | decoded: ← the rows that A lacks, and `Lacking` with the fingerprints that B lacks |
| the rows that B lacks → | not decoded: ← `CellsWanted` with the estimated count, and the exchange restarts |
| | difference too large: ← all its fingerprints in sorted pages (`Prints`) |
| per page: the rows that B lacks, and `Lacking` → | |

The exchange is stateless, so either side may change, crash or serve other peers between steps. Duplicate rows are
filtered as usual. A nearly empty node immediately asks its first peer for every row.

A node that lacks very many rows uses snapshot sync instead (snapshot_sync.py). While a node receives a backlog, it
sends no sketch and ignores large differences, because every peer would send it the rest of the backlog again.

If one side rejects a row, for example by a retention rule that the other does not apply yet, the row would differ
forever. Repeated exchanges of a row therefore back off, and are logged after minutes, which no slow peer needs.
"""

from collections.abc import Collection, Iterable
from random import Random
from typing import NamedTuple

from protocol import messages as m
from protocol.context import Context
from protocol.effects import ComparePrints, StreamPrints, StreamRows
from protocol.gossip.members import Membership
from protocol.gossip.snapshot_sync import MANY_ROWS, SnapshotReader
from protocol.gossip.sync_progress import SyncProgress, keep_only
from protocol.sketch.cells import CELLS_MAX, PREFIX_CELLS
from protocol.sketch.differences import DIFFERENCES_MAX, cells_for, decode, estimate
from protocol.values import NodeId, Record

QUIET_MS = 1_000  # compare only after this long without changes, so that rows in flight are no difference
GOSSIP_INTERVALS_MAX = 3  # under constant load, a difference is exchanged anyway after this many intervals
STREAM_MS_MIN = 10_000  # between two full exchanges with one peer
NEARLY_NONE = 20  # a node with this many times fewer rows than its peer is sent all: comparing would cost more
RETRY_MS_MIN = 2_000  # the first wait between two exchanges of the same row with a peer
RETRY_MS_MAX = 600_000  # the longest such wait
RETRY_FACTOR = 4  # 2 s, 8, 32, 128, 512: five exchanges in eleven minutes
RELAPSE_MS = 30_000  # a backoff outlasts its wait by this long, in case the peer stores the row and drops it again
POISON_TRIES = 4  # unsuccessful exchanges of a row before a warning is logged
BACKLOG_GAP_MS = 5_000  # the longest wait for the next page of a backlog from a busy peer
CATCH_UP_MS = 2_000  # after `catch_up`, differences are exchanged at once, even if rows may be in flight
TRIED_MAX = 100_000  # fingerprints with a backoff; above this, all backoffs are reset


class RowRetry(NamedTuple):
    """The backoff for exchanging one row with one peer."""

    tries: int  # the number of exchanges so far
    due_ms: int  # the earliest time for the next exchange


NEVER_TRIED = RowRetry(tries=0, due_ms=0)


class AntiEntropy:
    """Begins and answers comparisons. On a guest, `GuestLink` overrides it, and uses the arguments named `run`."""

    def __init__(self, ctx: Context, members: Membership, random: Random, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.random = random
        self.tables = SnapshotReader(ctx, members, many_rows)  # snapshot sync, for very large differences
        self.progress = SyncProgress(ctx)  # the results of the comparisons

        # These fields decide when to compare.
        self._due_ms = 0  # the time of the next periodic comparison
        self._changed_ms = 0  # when our rows last changed; 0 once a comparison has followed
        self._hurry_until_ms = 0  # when the latest `catch_up` ends
        self._agreed_ms: dict[NodeId, int] = {}  # when a peer last had the same rows, or else first had different ones
        self._connected_ms: dict[NodeId, int] = {}  # when a session or a poll began, until the rows first agree

        # These fields prevent repeated transfers of the same rows.
        self.larger_peers: set[NodeId] = set()  # they had 20 times our rows, so no backlog is forwarded to them
        self._backlog_ms = -BACKLOG_GAP_MS  # when a backlog was requested or last brought new rows
        self._streamed_ms: dict[NodeId, int] = {}  # when a peer was last sent all our rows or fingerprints
        self._sent_cells_to: set[NodeId] = set()  # peers that got our cells in reply, so they can start snapshot sync
        self._tried: dict[tuple[NodeId, int], RowRetry] = {}  # by peer and fingerprint
        self._forget_due_ms = 0  # when old fingerprints are next freed

    def changed(self) -> None:
        """Delay the next comparison, because rows were just received or committed."""
        self._changed_ms = self.ctx.now_ms

    def on_backlog_page(self) -> None:
        """Note that a bulk metadata catch-up from a peer is in progress, which suspends comparisons."""
        self._backlog_ms = self.ctx.now_ms

    def is_receiving_backlog(self) -> bool:
        """Whether a peer is sending us all missing rows."""
        reading = self.tables.is_reading() and not self.tables.is_paused()
        return reading or self.ctx.now_ms - self._backlog_ms < BACKLOG_GAP_MS

    def _is_bulk_reading(self) -> bool:
        """Like `is_receiving_backlog`, but a snapshot sync also counts while it is paused."""
        return self.is_receiving_backlog() or self.tables.is_reading()

    def is_catching_up(self) -> bool:
        """Whether a peer is known to have many rows that we lack."""
        return self._is_bulk_reading() or not self.larger_peers.isdisjoint(self.members.alive)

    def catch_up(self, since_ms: int | None = None, run: str = "") -> None:
        """Request every connected peer's sketch, so that `level_with` has an answer after one round trip."""
        self._hurry_until_ms = self.ctx.now_ms + CATCH_UP_MS
        for peer in self.members.sessions:
            self.ctx.send(peer, m.CATCH_UP_REQUEST)

    def poll(self, peer: NodeId) -> None:
        """Fetch the rows that a peer has not pushed to us, even if rows keep changing."""
        if not self._is_bulk_reading():
            self._connected_ms[peer] = self.ctx.now_ms
            self.ctx.send(peer, m.CATCH_UP_REQUEST)

    def is_listing(self, since_ms: int, run: str = "") -> bool:
        """Whether a peer that is not yet in `level_with` is still sending a listing. Only a guest receives those."""
        return False

    def is_hurrying(self, now_ms: int) -> bool:
        """Whether a recent `catch_up` still causes extra comparisons."""
        return now_ms < self._hurry_until_ms

    def level_with(self, since_ms: int, run: str = "") -> set[NodeId]:
        """Return the connected peers of which we have every row that they had at some time after `since_ms`."""
        return {peer for peer in self.members.sessions if self.progress.level_ms.get(peer, -1) >= since_ms}

    def peers_with(self, records: Collection[Record], since_ms: int) -> set[NodeId]:
        """Return the peers that had our committed `records` in a comparison that `catch_up` began after `since_ms`."""
        return self.progress.peers_with(records, since_ms)

    def on_records(self, peer: NodeId, records: Iterable[Record]) -> None:
        """Note the records that a peer has sent. Only a guest needs this, because it compares no sketches."""

    def is_up_to_date(self) -> bool:
        """Whether we recently had all rows of every connected peer, and no peer has shown us a missing row since."""
        return self.progress.is_up_to_date(self.members.sessions, self._is_lost) and not self.is_catching_up()

    def _is_lost(self, peer: NodeId) -> bool:
        return self.members.is_ephemeral(peer) and not self.members.is_alive(peer)

    def _record_result(self, peer: NodeId, only_ours: Collection[int], only_theirs: Collection[int]) -> None:
        """Record a comparison that has identified every differing row, which ends any bulk catch-up."""
        self.larger_peers.clear()
        self.tables.mark_in_sync()
        self._forget_delivered(peer, {*only_ours, *only_theirs})
        missing = set(only_theirs) - self.progress.obsolete
        self.progress.set_missing(peer, missing)
        if self.ctx.now_ms >= self._hurry_until_ms:
            self.progress.stop_awaiting(peer)
            return
        # A row that is still missing after several exchanges is one that we reject, so a catch-up does not wait for it.
        lacking = {row for row in missing if self._tried.get((peer, row), NEVER_TRIED).tries <= POISON_TRIES}
        self.progress.on_catch_up_result(peer, lacking, only_ours)

    def _forget_delivered(self, peer: NodeId, differing: set[int]) -> None:
        """Drop the backoffs of rows that no longer differ. In a busy fleet, hundreds are always in flight."""
        delivered = [(node, row) for node, row in self._tried if node == peer and row not in differing]
        for key in delivered:
            if self.ctx.now_ms >= self._tried[key].due_ms + RELAPSE_MS:
                del self._tried[key]

    def session_up(self, peer: NodeId, fold: tuple[int, int]) -> None:
        """Compare metadata with a new peer. A nearly empty node requests all rows; otherwise the smaller id begins."""
        own = self.ctx.catalog.sketch().fold()
        our_rows, _ = own
        their_rows, _ = fold
        self._sent_cells_to.discard(peer)
        if our_rows * NEARLY_NONE < their_rows:
            self.larger_peers.add(peer)
            self.progress.mark_behind(peer)
        if fold == own:
            self._on_equal_rows(peer)
            return
        if not self.is_receiving_backlog() and self.tables.read(peer, our_rows, their_rows, their_rows - our_rows):
            return
        if self._handle_newcomer(peer, our_rows, their_rows):
            return
        self._connected_ms[peer] = self.ctx.now_ms
        if self.ctx.node < peer and not self.is_receiving_backlog():
            self._send_cells(peer, PREFIX_CELLS)

    def tick(self) -> None:
        """Send our metadata sketch to a random peer each interval and, after a change, to nodes two ring hops away."""
        now_ms = self.ctx.now_ms
        if now_ms >= self._hurry_until_ms + CATCH_UP_MS:
            self.progress.forget_catch_up()
        if now_ms >= self._forget_due_ms:
            self._forget_due_ms = now_ms + RETRY_MS_MAX
            self.progress.forget_fingerprints()
            self._forget_gone_peers()
            self._tried = {key: retry for key, retry in self._tried.items() if now_ms < retry.due_ms + RETRY_MS_MAX}
        if self.tables.is_reading():
            self._due_ms = now_ms  # compare as soon as the snapshot sync ends
            self.tables.tick()
        if self._is_bulk_reading() or not self.members.sessions:
            return
        peers: list[NodeId] = []
        if self._changed_ms and now_ms - self._changed_ms >= QUIET_MS:
            self._changed_ms = 0
            peers += self.members.swim.second_neighbours()
        if now_ms >= self._due_ms:
            self._due_ms = now_ms + self._interval_ms
            peers.append(self.random.choice(sorted(self.members.sessions)))
            self._poll_rentals()
        for peer in dict.fromkeys(peers):
            self._send_cells(peer, PREFIX_CELLS)

    def _poll_rentals(self) -> None:
        """Compare with the new rentals. They may be replaced sooner than they choose us at random."""
        hosts = self.ctx.fleet.hosts
        for peer in self.members.sessions if self.ctx.node in hosts else ():
            if peer not in hosts and self.progress.is_unconfirmed(peer):
                self.poll(peer)

    def _forget_gone_peers(self) -> None:
        peers = self.members.peers
        self.progress.forget_peers(peers)
        self.tables.forget_peers(peers)
        keep_only(peers, self._agreed_ms, self._connected_ms, self._streamed_ms)
        self._sent_cells_to.intersection_update(peers)

    @property
    def _interval_ms(self) -> int:
        return int(self.ctx.routing.gossip_interval_seconds * 1000)

    def on_cells(self, peer: NodeId, message: m.CellsMessage) -> None:
        """Decode a peer's sketch, then exchange the differing rows or start a larger round."""
        ours = self.ctx.catalog.sketch()
        theirs = message.cells
        our_checksum = ours.fold()
        if theirs.fold == our_checksum:
            self._on_equal_rows(peer)
            return
        our_rows, _ = our_checksum
        their_rows, _ = theirs.fold
        if self._handle_newcomer(peer, our_rows, their_rows) or self._may_differ_in_flight(peer):
            return

        self.progress.on_sketches_differ(peer)
        difference = decode(ours, theirs)
        if difference.complete:
            self._record_result(peer, difference.only_ours, difference.only_theirs)
            self._exchange(peer, difference.only_ours, difference.only_theirs)
            return
        if self.is_receiving_backlog():
            return

        # The cells were too few for the difference. Use the cheapest method that can handle its estimated size.
        differing = estimate(ours, theirs)
        wanted_cells = cells_for(differing, theirs.end)
        is_first_round = theirs.end == PREFIX_CELLS
        more_cells_help = min(wanted_cells, len(ours)) > PREFIX_CELLS
        if is_first_round and more_cells_help and differing <= DIFFERENCES_MAX:
            self.ctx.send(peer, m.CellsWanted(wanted_cells))
        elif self._uses_snapshot_sync(peer, our_rows, their_rows, differing):
            return
        elif their_rows * NEARLY_NONE < our_rows:
            self._send_everything(StreamRows(peer, backlog=True))
        else:
            self._send_everything(StreamPrints(peer))

    def _exchange(self, peer: NodeId, only_ours: Iterable[int], only_theirs: Iterable[int]) -> None:
        """Send the rows that a peer lacks, and request those that we lack."""
        to_send = self._take_due_rows(peer, only_ours)
        if to_send:
            self.ctx.emit(StreamRows(peer, to_send))
        to_request = self._take_due_rows(peer, only_theirs)
        if to_request:
            self.ctx.send(peer, m.Lacking(to_request))

    def _uses_snapshot_sync(self, peer: NodeId, our_rows: int, their_rows: int, differing: int) -> bool:
        """Start a bulk read of the peer's tables, or send our sketch so that it can read ours. True if either happened.

        Only the node that lacks rows knows since when. The peer gets our sketch once, or the two would answer each
        other forever. A nearly empty peer gets it every time, because it always responds with a request.
        """
        if self.tables.read(peer, our_rows, their_rows, differing):
            return True
        if min(our_rows, differing) < self.tables.many_rows:
            return False
        if peer in self._sent_cells_to and their_rows * NEARLY_NONE >= our_rows:
            return False
        self._sent_cells_to.add(peer)
        self._send_cells(peer, PREFIX_CELLS)
        return True

    def _handle_newcomer(self, peer: NodeId, our_rows: int, their_rows: int) -> bool:
        """If either node has almost no rows, have that node request all rows from one peer. Returns whether handled."""
        if self.is_receiving_backlog():
            return False
        if our_rows * NEARLY_NONE < their_rows:
            self.progress.mark_behind(peer)
            if not self.tables.read(peer, our_rows, their_rows, their_rows - our_rows):
                self.ctx.send(peer, m.Lacking(()))
                self.on_backlog_page()
            return True
        if their_rows * NEARLY_NONE < our_rows and self._may_differ_in_flight(peer):
            self._send_cells(peer, PREFIX_CELLS)
            return True
        return False

    def on_cells_wanted(self, peer: NodeId, message: m.CellsWanted) -> None:
        """Send a peer a longer sketch, again from cell 0, because our rows may have changed since the last one."""
        self._send_cells(peer, message.count)

    def on_lacking(self, peer: NodeId, message: m.Lacking) -> None:
        """Send the rows with the requested fingerprints, or all rows if none is named."""
        if message.fingerprints:
            self.ctx.emit(StreamRows(peer, message.fingerprints, message.backlog))
        else:
            self._send_everything(StreamRows(peer, backlog=True))

    def on_prints(self, peer: NodeId, message: m.Prints) -> None:
        """Have the driver compare a page of a peer's fingerprints with the manifest."""
        self.on_backlog_page()
        self.ctx.emit(ComparePrints(peer, message))

    def _on_equal_rows(self, peer: NodeId) -> None:
        self._agreed_ms[peer] = self.ctx.now_ms
        self._connected_ms.pop(peer, None)
        self._sent_cells_to.discard(peer)
        self._record_result(peer, only_ours=(), only_theirs=())

    def _may_differ_in_flight(self, peer: NodeId) -> bool:
        """Whether our metadata may differ from a peer's only by rows in flight. Assumed for a few intervals at most."""
        now_ms = self.ctx.now_ms
        if now_ms - self._connected_ms.get(peer, -CATCH_UP_MS) < CATCH_UP_MS:
            return False  # with a live database the fleet is never quiet, and a node that returns has missed rows
        agreed_ms = self._agreed_ms.setdefault(peer, now_ms)
        timeout_ms = GOSSIP_INTERVALS_MAX * self._interval_ms
        differing_ms = now_ms - max(agreed_ms, self._streamed_ms.get(peer, 0))
        changed_recently = now_ms - self._changed_ms < QUIET_MS
        return now_ms >= self._hurry_until_ms and changed_recently and differing_ms < timeout_ms

    def _send_cells(self, peer: NodeId, count: int) -> None:
        cells = self.ctx.catalog.sketch().cells(0, min(count, CELLS_MAX))
        self.ctx.send(peer, m.CellsMessage(cells))

    def _take_due_rows(self, peer: NodeId, fingerprints: Iterable[int]) -> tuple[int, ...]:
        """Return the row fingerprints that may be exchanged with a peer again, and lengthen their backoff."""
        if len(self._tried) > TRIED_MAX:
            self._tried.clear()
        now_ms = self.ctx.now_ms
        due = []
        rejected = 0
        for fingerprint in fingerprints:
            retry = self._tried.get((peer, fingerprint), NEVER_TRIED)
            if now_ms < retry.due_ms:
                continue
            due.append(fingerprint)
            wait_ms = min(RETRY_MS_MAX, RETRY_MS_MIN * RETRY_FACTOR**retry.tries)
            self._tried[peer, fingerprint] = RowRetry(retry.tries + 1, now_ms + wait_ms)
            if retry.tries == POISON_TRIES:
                rejected += 1
        if rejected:
            why = f"{rejected} rows still differ at {peer}: check that it has the same hosts file"
            self.ctx.report("warning", "row_not_taken", why)
        return tuple(due)

    def _send_everything(self, effect: StreamRows | StreamPrints) -> None:
        """Send a peer all our rows or all their fingerprints, at most once per `STREAM_MS_MIN`."""
        last = self._streamed_ms.get(effect.peer)
        if last is None or self.ctx.now_ms - last >= STREAM_MS_MIN:
            self._streamed_ms[effect.peer] = self.ctx.now_ms
            self.ctx.emit(effect)
