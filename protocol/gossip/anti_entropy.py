"""Anti-entropy: two nodes compare sketches of their rows and exchange the difference.

| node A | node B |
|---|---|
| each interval, and soon after a change: its first 64 cells → | subtracts its own cells and decodes |
| | decoded: ← the rows that A lacks, and `Lacking` with the fingerprints that B lacks |
| the rows that B lacks → | not decoded: ← `CellsWanted` with the estimated count, and the exchange restarts |
| | difference too large: ← all its fingerprints in sorted pages (`Prints`) |
| per page: the rows that B lacks, and `Lacking` → | |

The exchange is stateless, so either side may change, crash or serve other peers between steps. Duplicate rows are
filtered as usual. A nearly empty node immediately asks its first peer for every row.

A node that lacks very many rows uses snapshot sync instead (snapshot_sync.py); an older release streams them for
minutes. While a node receives such a backlog, it sends no sketch and ignores large differences, because every peer
would send it the rest of the backlog again.

If one side rejects a row, for example by a retention rule that the other does not apply yet, the row would differ
forever. Repeated exchanges of a row therefore back off, and are logged after minutes, which no slow peer needs.

An older release keeps the retired records of streams, so its manifest differs more and more. Comparisons with it are
therefore spaced out in proportion to its surplus rows, and it begins them, because it would answer a sketch with all
those rows. New rows still reach it at once as rumors.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from random import Random

from protocol import messages as m
from protocol.composites import RETIRED
from protocol.context import Context
from protocol.effects import ComparePrints, StreamPrints, StreamRows
from protocol.gossip.members import Membership
from protocol.gossip.snapshot_sync import MANY_ROWS, SnapshotReader
from protocol.sketch.cells import CELLS_MAX, PREFIX_CELLS
from protocol.sketch.differences import DIFFERENCES_MAX, cells_for, decode, estimate
from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, record_fingerprint
from protocol.values import NodeId, Record, Rows

QUIET_MS = 1_000  # compare only after this long without changes, so that rows in flight are no difference
GOSSIP_INTERVALS_MAX = 3  # under constant load, a difference is exchanged anyway after this many intervals
STREAM_MS_MIN = 10_000  # between two full exchanges with one peer
NEARLY_NONE = 20  # a node with this many times fewer rows than its peer is sent all: comparing would cost more
RETRY_MS_MIN, RETRY_MS_MAX = 2_000, 600_000  # between repeated exchanges of one fingerprint with a peer
RETRY_FACTOR = 4  # 2 s, 8, 32, 128, 512: five exchanges in eleven minutes
POISON_TRIES = 4  # unsuccessful exchanges of a row before a warning is logged
BACKLOG_GAP_MS = 5_000  # the longest wait for the next page of a backlog from a busy peer
CATCH_UP_MS = 2_000  # after `catch_up`, differences are exchanged at once, even if rows may be in flight
REST_MS_PER_ROW, REST_MS_MAX = 200, 3_600_000  # between comparisons with a peer that keeps retired records: 1 KB/s
ROUNDS_MS = 3_000  # for the rounds of one such comparison
UP_TO_DATE_MS = 3_600_000  # many gossip intervals, and far less than the age at which incomplete data expires
TRIED_MAX = 100_000  # fingerprints with a backoff; above this, all backoffs are reset


class AntiEntropy:
    def __init__(self, ctx: Context, members: Membership, random: Random, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.random = random
        self.tables = SnapshotReader(ctx, members, many_rows)
        self._sent_cells_to: set[NodeId] = set()  # peers that got our cells in reply, so they can start snapshot sync
        self._changed_ms = 0
        self._due_ms = 0
        self._streamed_ms: dict[NodeId, int] = {}
        self._agreed_ms: dict[NodeId, int] = {}
        self._tried: dict[tuple[NodeId, int], tuple[int, int]] = {}  # attempts, and when the next is due
        self._forget_due_ms = 0
        self._backlog_ms = -BACKLOG_GAP_MS  # when a backlog was requested or last brought new rows
        self.larger_peers: set[NodeId] = set()  # they had 20 times our rows, so no backlog is forwarded to them
        self._hurry_until_ms = 0
        self._rests: dict[NodeId, tuple[int, int]] = {}  # by older peer: when the last comparison began, and the pause
        self._met_ms: dict[NodeId, int] = {}  # when a session began with different rows, until they first agree
        self._level_ms: dict[NodeId, int] = {}  # we have all the rows that the peer had at this time
        self._complete_ms: dict[NodeId, int] = {}  # when a comparison last found no row that only the peer has
        self._behind_ms: dict[NodeId, int] = {}  # when the peer has since seemed to have rows that we lack
        self._missing: dict[NodeId, set[int]] = {}  # the rows of that comparison that the peer has yet to send
        self._awaited: dict[NodeId, tuple[int, frozenset[int]]] = {}  # when a peer had these rows, which we lacked
        self._only_ours: dict[NodeId, tuple[int, Collection[int]]] = {}  # when a peer lacked these rows; see `catch_up`
        self._obsolete: set[int] = set()  # the fingerprints of received records that retention drops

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

    def is_catching_up(self) -> bool:
        """Whether a peer is known to have many rows that we lack."""
        receiving = self.is_receiving_backlog() or self.tables.is_reading()
        return receiving or not self.larger_peers.isdisjoint(self.members.alive)

    def catch_up(self, since_ms: int | None = None, run: str = "") -> None:
        """Request every connected peer's sketch, so that `level_with` has an answer after one round trip."""
        self._hurry_until_ms = self.ctx.now_ms + CATCH_UP_MS
        for peer in self.members.sessions:
            self.ctx.send(peer, m.CellsWanted(PREFIX_CELLS))

    def is_listing(self, since_ms: int, run: str = "") -> bool:
        """Whether a peer that is not yet in `level_with` is still sending a listing. Only a guest receives those."""
        return False

    def is_hurrying(self, now_ms: int) -> bool:
        """Whether a recent `catch_up` still causes extra comparisons."""
        return now_ms < self._hurry_until_ms

    def level_with(self, since_ms: int, run: str = "") -> set[NodeId]:
        """Return the connected peers of which we have every row that they had at some time after `since_ms`."""
        return {peer for peer in self.members.sessions if self._level_ms.get(peer, -1) >= since_ms}

    def peers_with(self, records: Collection[Record], since_ms: int) -> set[NodeId]:
        """Return the peers that had our committed `records` in a comparison that `catch_up` began after `since_ms`."""
        key = cluster_key(self.ctx.fleet.cluster)
        wanted = {record_fingerprint(key, record) for record in records}
        compared = self._only_ours.items()
        return {peer for peer, (at_ms, lacking) in compared if at_ms >= since_ms and wanted.isdisjoint(lacking)}

    def on_records(self, peer: NodeId, records: Iterable[Record]) -> None:
        """Note the records that a peer has sent. Only a guest needs this, because it compares no sketches."""

    def _note_only_ours(self, peer: NodeId, fingerprints: Collection[int]) -> None:
        if self.ctx.now_ms < self._hurry_until_ms:
            self._only_ours[peer] = self.ctx.now_ms, fingerprints

    def is_up_to_date(self) -> bool:
        """Whether we recently had all rows of every connected peer, and no peer has shown us a missing row since."""
        since_ms = self.ctx.now_ms - UP_TO_DATE_MS
        complete_ms = min((self._complete_ms.get(peer, 0) for peer in self.members.sessions), default=0)
        return max(self._behind_ms.values(), default=0) < since_ms < complete_ms and not self.is_catching_up()

    def on_obsolete(self, record: Record) -> None:
        """Note a received record that retention drops. Catching up need not wait until the peer has dropped it too."""
        if len(self._obsolete) >= TRIED_MAX:
            self._obsolete.clear()
        self._obsolete.add(record_fingerprint(cluster_key(self.ctx.fleet.cluster), record))

    def on_routine_rows(self, peer: NodeId, rows: Rows) -> None:
        """Note received rows that were known or routine. In a busy fleet, every comparison finds some of those."""
        missing = self._missing.get(peer)
        if missing is None:
            return
        key = cluster_key(self.ctx.fleet.cluster)
        missing.difference_update(record_fingerprint(key, record) for record in rows.records)
        missing.difference_update(holding_fingerprint(key, holding) for holding in rows.holdings)
        self._note_missing(peer, missing)

    def _note_missing(self, peer: NodeId, missing: set[int]) -> None:
        self._missing[peer] = missing
        if not missing:
            del self._missing[peer]
            self._complete_ms[peer] = self.ctx.now_ms
            self._behind_ms.pop(peer, None)

    def _note_lacking(self, peer: NodeId, fingerprints: Collection[int]) -> None:
        """Record which of a peer's rows we lack. Its later rows do not count, nor rows that we reject."""
        now, before = self.ctx.now_ms, self._awaited.pop(peer, None)
        self._note_missing(peer, set(fingerprints) - self._obsolete)
        if now >= self._hurry_until_ms:
            return
        tries_max = 1 if self._keeps_retired(peer) else POISON_TRIES
        wanted = (each for each in fingerprints if each not in self._obsolete)
        lacking = frozenset(each for each in wanted if self._tried.get((peer, each), (0, 0))[0] <= tries_max)
        if not lacking:
            self._level_ms[peer] = now
        elif before is not None and not lacking.isdisjoint(before[1]):
            self._awaited[peer] = before
        else:
            self._awaited[peer] = (now, lacking)
            if before is not None:
                self._level_ms[peer] = before[0]

    def _keeps_retired(self, peer: NodeId) -> bool:
        return self.members.lacks_streams(peer) and bool(self.ctx.catalog.below(RETIRED, 1))

    def _worth_asking_for(self, peer: NodeId, fingerprints: Iterable[int]) -> Iterable[int]:
        """Leave out the retired records that one older peer has just sent, because all of them have the same."""
        if not self._keeps_retired(peer):
            return fingerprints
        return (each for each in fingerprints if each not in self._obsolete)

    def _is_resting(self, peer: NodeId, surplus_rows: int | None = None) -> bool:
        """Whether to skip a comparison with a peer that keeps retired records. If not, one counts as begun."""
        if not self._keeps_retired(peer):
            self._rests.pop(peer, None)
            return False
        now = self.ctx.now_ms
        began_ms, rest_ms = self._rests.get(peer, (now, 0))
        if surplus_rows is not None:
            rest_ms = min(REST_MS_MAX, max(0, surplus_rows) * REST_MS_PER_ROW)
        if now >= began_ms + ROUNDS_MS + rest_ms:
            began_ms = now
        self._rests[peer] = began_ms, rest_ms
        return now >= max(began_ms + ROUNDS_MS, self._hurry_until_ms)

    def session_up(self, peer: NodeId, fold: tuple[int, int]) -> None:
        """Compare metadata with a new peer. A nearly empty node requests all rows; otherwise the smaller id begins."""
        own = self.ctx.catalog.sketch().fold()
        self._sent_cells_to.discard(peer)
        self._rests.pop(peer, None)
        if own[0] * NEARLY_NONE < fold[0] and not self._keeps_retired(peer):
            self.larger_peers.add(peer)
            self._behind_ms[peer] = self.ctx.now_ms
        if fold == own:
            self._agree(peer)
            return
        reading = not self.is_receiving_backlog() and self.tables.read(peer, own[0], fold[0], fold[0] - own[0])
        if reading or self._handle_newcomer(peer, own[0], fold[0]):
            return
        self._met_ms[peer] = self.ctx.now_ms
        if self.ctx.node < peer and not self.is_receiving_backlog():
            self._send_cells(peer, PREFIX_CELLS)

    def tick(self) -> None:
        """Send our metadata sketch to a random peer each interval and, after a change, to nodes two ring hops away."""
        now = self.ctx.now_ms
        if now >= self._hurry_until_ms + CATCH_UP_MS:
            self._only_ours.clear()
        if now >= self._forget_due_ms:
            self._forget_due_ms = now + RETRY_MS_MAX
            self._obsolete.clear()
            self._missing.clear()
            self._tried = {key: tried for key, tried in self._tried.items() if now < tried[1] + RETRY_MS_MAX}
        if self.tables.is_reading():
            self._due_ms = now  # compare as soon as the snapshot sync ends
            self.tables.tick()
        if self.is_receiving_backlog() or self.tables.is_reading() or not self.members.sessions:
            return
        peers: list[NodeId] = []
        if self._changed_ms and now - self._changed_ms >= QUIET_MS:
            self._changed_ms = 0
            peers += self.members.beyond()
        if now >= self._due_ms:
            self._due_ms = now + int(self.ctx.routing.gossip_interval_seconds * 1000)
            peers.append(self.random.choice(sorted(self.members.sessions)))
        for peer in dict.fromkeys(peers):
            if not self._keeps_retired(peer):
                self._send_cells(peer, PREFIX_CELLS)

    def on_cells(self, peer: NodeId, message: m.CellsMessage) -> None:
        """Decode a peer's sketch, then exchange the differing rows or start a larger round."""
        own, theirs = self.ctx.catalog.sketch(), message.cells
        if theirs.fold == own.fold():
            self._agree(peer)
            return
        if self._keeps_retired(peer):
            self.larger_peers.discard(peer)
        if self._is_resting(peer, theirs.fold[0] - own.fold()[0]):
            return
        if self._handle_newcomer(peer, own.fold()[0], theirs.fold[0]) or self._still_settling(peer):
            return
        found = decode(own, theirs)
        self._behind_ms[peer] = self.ctx.now_ms  # unless `_note_lacking` finds no missing row
        self._missing.pop(peer, None)
        if found.complete:
            self.larger_peers.clear()
            self.tables.level()
            self._note_lacking(peer, found.only_theirs)
            self._note_only_ours(peer, found.only_ours)
            if ours := self._fresh(peer, found.only_ours):
                self.ctx.emit(StreamRows(peer, ours))
            if theirs_alone := self._fresh(peer, self._worth_asking_for(peer, found.only_theirs)):
                self.ctx.send(peer, m.Lacking(theirs_alone))
            return
        if self.is_receiving_backlog():
            return
        differing = estimate(own, theirs)
        wanted = cells_for(differing, theirs.end)
        if differing <= DIFFERENCES_MAX and theirs.end == PREFIX_CELLS < min(wanted, len(own)):
            self.ctx.send(peer, m.CellsWanted(wanted))
        elif self._uses_snapshot_sync(peer, own.fold()[0], theirs.fold[0], differing):
            return
        elif theirs.fold[0] * NEARLY_NONE < own.fold()[0]:
            self._stream(StreamRows(peer, backlog=True))
        else:
            self._stream(StreamPrints(peer))

    def _uses_snapshot_sync(self, peer: NodeId, ours: int, theirs: int, differing: int) -> bool:
        """Start a bulk read of the peer's tables, or send our sketch so that it can read ours. True if either happened.

        Only the node that lacks rows knows since when. The peer gets our sketch once, or the two would answer each
        other forever. A nearly empty peer gets it every time, because it always responds with a request.
        """
        if self.tables.read(peer, ours, theirs, differing):
            return True
        if not self.tables.are_known_to(peer) or min(ours, differing) < self.tables.many_rows:
            return False
        if peer in self._sent_cells_to and theirs * NEARLY_NONE >= ours:
            return False
        self._sent_cells_to.add(peer)
        self._send_cells(peer, PREFIX_CELLS)
        return True

    def _handle_newcomer(self, peer: NodeId, ours: int, theirs: int) -> bool:
        """If either node has almost no rows, have that node request all rows from one peer. Returns whether handled."""
        if self.is_receiving_backlog():
            return False
        if ours * NEARLY_NONE < theirs and not self._keeps_retired(peer):
            self._behind_ms[peer] = self.ctx.now_ms
            if not self.tables.read(peer, ours, theirs, theirs - ours):
                self.ctx.send(peer, m.Lacking(()))
                self.on_backlog_page()
            return True
        if theirs * NEARLY_NONE < ours and self._still_settling(peer):
            self._send_cells(peer, PREFIX_CELLS)
            return True
        return False

    def on_cells_wanted(self, peer: NodeId, message: m.CellsWanted) -> None:
        """Send a peer a longer sketch, again from cell 0, because our rows may have changed since the last one."""
        if not self._is_resting(peer):
            self._send_cells(peer, message.count)

    def on_lacking(self, peer: NodeId, message: m.Lacking) -> None:
        """Send the rows with the requested fingerprints, or all rows if none is named."""
        if message.fingerprints:
            self.ctx.emit(StreamRows(peer, message.fingerprints, message.backlog))
        else:
            self._stream(StreamRows(peer, backlog=True))

    def on_prints(self, peer: NodeId, message: m.Prints) -> None:
        self.on_backlog_page()
        self.ctx.emit(ComparePrints(peer, message))

    def _agree(self, peer: NodeId) -> None:
        self._agreed_ms[peer] = self.ctx.now_ms
        self._met_ms.pop(peer, None)
        self._note_lacking(peer, ())
        self._note_only_ours(peer, ())
        self._sent_cells_to.discard(peer)
        self.tables.level()
        self.larger_peers.clear()

    def _still_settling(self, peer: NodeId) -> bool:
        """Whether our metadata may differ from a peer's only by rows in flight. Assumed for a few intervals at most."""
        now = self.ctx.now_ms
        if now - self._met_ms.get(peer, -CATCH_UP_MS) < CATCH_UP_MS:
            return False  # with a live database the fleet is never quiet, and a node that returns has missed rows
        agreed_ms = self._agreed_ms.setdefault(peer, now)  # or when they began to differ
        timeout_ms = GOSSIP_INTERVALS_MAX * int(self.ctx.routing.gossip_interval_seconds * 1000)
        differing_ms = now - max(agreed_ms, self._streamed_ms.get(peer, 0))
        return now >= self._hurry_until_ms and now - self._changed_ms < QUIET_MS and differing_ms < timeout_ms

    def _send_cells(self, peer: NodeId, count: int) -> None:
        self.ctx.send(peer, m.CellsMessage(self.ctx.catalog.sketch().cells(0, min(count, CELLS_MAX))))

    def _fresh(self, peer: NodeId, fingerprints: Iterable[int]) -> tuple[int, ...]:
        """Return the row fingerprints that may be exchanged with a peer again, and lengthen their backoff."""
        if len(self._tried) > TRIED_MAX:
            self._tried.clear()
        now, fresh, poison = self.ctx.now_ms, [], 0
        for fingerprint in fingerprints:
            tries, due_ms = self._tried.get((peer, fingerprint), (0, now))
            if now >= due_ms:
                fresh.append(fingerprint)
                wait_ms = min(RETRY_MS_MAX, RETRY_MS_MIN * RETRY_FACTOR**tries)
                self._tried[peer, fingerprint] = (tries + 1, now + wait_ms)
                poison += tries == POISON_TRIES
        if poison and not self._keeps_retired(peer):
            why = f"{poison} rows still differ at {peer}: check that it has the same hosts file"
            self.ctx.report("warning", "row_not_taken", why)
        return tuple(fresh)

    def _stream(self, effect: StreamRows | StreamPrints) -> None:
        """Send a peer all our rows or all their fingerprints, at most once per `STREAM_MS_MIN`."""
        last = self._streamed_ms.get(effect.peer)
        if last is None or self.ctx.now_ms - last >= STREAM_MS_MIN:
            self._streamed_ms[effect.peer] = self.ctx.now_ms
            self.ctx.emit(effect)
