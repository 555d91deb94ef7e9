"""Finding what two nodes do not both have, and closing the gap: anti-entropy over sketches.

| node A | node B |
|---|---|
| each interval, and soon after news: its first 64 cells → | reads the difference off its own and these |
| | resolved: ← the rows that A lacks, and `Lacking`, the fingerprints of those that B lacks |
| the rows that B lacks → | not resolved: ← `CellsWanted`, as many as the estimate needs, and once more from the top |
| | too many for cells: ← all its fingerprints in sorted pages (`Prints`) |
| per page: the rows that B lacks, and `Lacking` → | |

Nothing is remembered between the steps: either side may change, crash or be asked by others meanwhile. What is
repeated is filtered as any row is. A node with next to nothing asks the first that it meets for every row, at once: no
rows under way explain that.

Who lacks very many reads a peer's tables instead (see tables.py); from an older release millions of rows come for
minutes. As long as such a backlog comes, a node shows nobody its sketch, and lets others pass that differ by much: each
peer would send it all that is still to come.

A row that one side has and the other will not take (a version dropped by a rule that the other does not follow yet)
would differ for ever. What was exchanged without effect waits longer each time before it is exchanged again, and is
reported when it has waited for minutes: a peer that is merely slow has long taken it by then.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from protocol import messages as m
from protocol.context import Context
from protocol.effects import ComparePrints, StreamPrints, StreamRows
from protocol.gossip.members import Membership
from protocol.gossip.snapshot_sync import MANY_ROWS, Tables
from protocol.sketch.cells import CELLS_MAX, PREFIX_CELLS
from protocol.sketch.differences import DIFFERENCES_MAX, cells_for, decode, estimate
from protocol.values import NodeId

QUIET_MS = 1_000  # sketches are compared when neither side changed for so long: rows under way are no difference
GOSSIP_INTERVALS_MAX = 3  # under a load that never rests, what differs for so long is exchanged all the same
STREAM_MS_MIN = 10_000  # between two exchanges of everything with one peer
NEARLY_NONE = 20  # a node with so many times fewer rows than its peer is sent all: to compare them would cost more
RETRY_MS_MIN, RETRY_MS_MAX = 2_000, 600_000  # from one exchange of a fingerprint with a peer to the next, in vain
RETRY_FACTOR = 4  # 2 s, 8, 32, 128, 512: five exchanges in eleven minutes
POISON_TRIES = 4  # exchanges in vain after which it is reported
FED_MS = 5_000  # from one page of a backlog to the next, or to the first: a busy peer takes its time
TRIED_MAX = 100_000  # fingerprints remembered for that; above, all are forgotten and tried again


class AntiEntropy:
    """Sends sketches, answers them, and asks for what is lacking."""

    def __init__(self, ctx: Context, members: Membership, random: Random, many_rows: int = MANY_ROWS) -> None:
        self.ctx = ctx
        self.members = members
        self.random = random
        self.tables = Tables(ctx, members, many_rows)
        self._shown: set[NodeId] = set()  # they got our cells in answer to theirs, to see whether they want our tables
        self._changed_ms = 0
        self._due_ms = 0
        self._streamed_ms: dict[NodeId, int] = {}
        self._agreed_ms: dict[NodeId, int] = {}
        self._tried: dict[tuple[NodeId, int], tuple[int, int]] = {}  # how often, and when next
        self._forget_due_ms = 0
        self._fed_ms = -FED_MS  # when a backlog was asked for, or last brought news
        self.elders: set[NodeId] = set()  # they had 20 times our rows: no backlog is passed on

    def changed(self) -> None:
        """Rows were heard, or committed: a comparison waits until they have settled."""
        self._changed_ms = self.ctx.now_ms

    def fed(self) -> None:
        """A page of a backlog brought news, or will soon."""
        self._fed_ms = self.ctx.now_ms

    def is_fed(self) -> bool:
        """Whether a peer is sending all that we lack."""
        return self.ctx.now_ms - self._fed_ms < FED_MS or (self.tables.is_reading() and not self.tables.is_paused())

    def is_catching_up(self) -> bool:
        """Whether a peer is known to have much that we have not heard yet."""
        return self.is_fed() or self.tables.is_reading() or not self.elders.isdisjoint(self.members.alive)

    def session_up(self, peer: NodeId, fold: tuple[int, int]) -> None:
        """A newcomer asks for everything. Of two others that differ the one with the smaller id begins."""
        own = self.ctx.catalog.sketch().fold()
        self._shown.discard(peer)
        if own[0] * NEARLY_NONE < fold[0]:
            self.elders.add(peer)
        if fold == own:
            self._agree(peer)
        elif not self.is_fed() and self.tables.read(peer, own[0], fold[0], fold[0] - own[0]):
            return
        elif not self._is_beginning(peer, own[0], fold[0]) and self.ctx.node < peer and not self.is_fed():
            self._send_cells(peer, PREFIX_CELLS)

    def tick(self) -> None:
        """Our sketch to a random peer each interval, and, after news, to those whom a death would have cut off."""
        now = self.ctx.now_ms
        if now >= self._forget_due_ms:
            self._forget_due_ms = now + RETRY_MS_MAX
            self._tried = {key: tried for key, tried in self._tried.items() if now < tried[1] + RETRY_MS_MAX}
        if self.tables.is_reading():
            self._due_ms = now  # however it ends, a comparison follows
            self.tables.tick()
        if self.is_fed() or self.tables.is_reading() or not self.members.sessions:
            return
        peers: list[NodeId] = []
        if self._changed_ms and now - self._changed_ms >= QUIET_MS:
            self._changed_ms = 0
            peers += self.members.beyond()
        if now >= self._due_ms:
            self._due_ms = now + int(self.ctx.routing.gossip_interval_seconds * 1000)
            peers.append(self.random.choice(sorted(self.members.sessions)))
        for peer in dict.fromkeys(peers):
            self._send_cells(peer, PREFIX_CELLS)

    # --- what peers send ---

    def on_cells(self, peer: NodeId, message: m.CellsMessage) -> None:
        """A peer's sketch: nothing to do, or rows each way, or another round with more."""
        own, theirs = self.ctx.catalog.sketch(), message.cells
        if theirs.fold == own.fold():
            self._agree(peer)
            return
        if self._is_beginning(peer, own.fold()[0], theirs.fold[0]) or self._still_settling(peer):
            return
        found = decode(own, theirs)
        if found.complete:
            self.elders.clear()
            self.tables.level()
            if ours := self._fresh(peer, found.only_ours):
                self.ctx.emit(StreamRows(peer, ours))
            if theirs_alone := self._fresh(peer, found.only_theirs):
                self.ctx.send(peer, m.Lacking(theirs_alone))
            return
        if self.is_fed():
            return
        differing = estimate(own, theirs)
        wanted = cells_for(differing, theirs.end)
        if differing <= DIFFERENCES_MAX and theirs.end == PREFIX_CELLS < min(wanted, len(own)):
            self.ctx.send(peer, m.CellsWanted(wanted))
        elif self._goes_by_tables(peer, own.fold()[0], theirs.fold[0], differing):
            return
        elif theirs.fold[0] * NEARLY_NONE < own.fold()[0]:
            self._stream(StreamRows(peer, backlog=True))
        else:
            self._stream(StreamPrints(peer))

    def _goes_by_tables(self, peer: NodeId, ours: int, theirs: int, differing: int) -> bool:
        """Whether we read the peer's tables, or let it see whether it wants ours: only who lacks knows since when. It
        is shown our cells once, or the two would answer each other for ever; a newcomer always asks for something."""
        if self.tables.read(peer, ours, theirs, differing):
            return True
        if not self.tables.are_known_to(peer) or min(ours, differing) < self.tables.many_rows:
            return False
        if peer in self._shown and theirs * NEARLY_NONE >= ours:
            return False
        self._shown.add(peer)
        self._send_cells(peer, PREFIX_CELLS)
        return True

    def _is_beginning(self, peer: NodeId, ours: int, theirs: int) -> bool:
        """Whether one of the two has just come to the cluster. It asks the first one alone: all would send all."""
        if self.is_fed():
            return False
        if ours * NEARLY_NONE < theirs:
            if not self.tables.read(peer, ours, theirs, theirs - ours):
                self.ctx.send(peer, m.Lacking(()))
                self.fed()
            return True
        if theirs * NEARLY_NONE < ours and self._still_settling(peer):
            self._send_cells(peer, PREFIX_CELLS)
            return True
        return False

    def on_cells_wanted(self, peer: NodeId, message: m.CellsWanted) -> None:
        """From the first cell on, for our set may have changed since: cells of two states do not subtract."""
        self._send_cells(peer, message.count)

    def on_lacking(self, peer: NodeId, message: m.Lacking) -> None:
        """The peer asks for rows by fingerprint; none named means that it has none."""
        if message.fingerprints:
            self.ctx.emit(StreamRows(peer, message.fingerprints, message.backlog))
        else:
            self._stream(StreamRows(peer, backlog=True))

    def on_prints(self, peer: NodeId, message: m.Prints) -> None:
        """One page of all that the peer has; the driver compares it with ours, and sends and asks."""
        self.fed()
        self.ctx.emit(ComparePrints(peer, message))

    # --- helpers ---

    def _agree(self, peer: NodeId) -> None:
        self._agreed_ms[peer] = self.ctx.now_ms
        self._shown.discard(peer)
        self.tables.level()
        self.elders.clear()

    def _still_settling(self, peer: NodeId) -> bool:
        """Whether rows under way may explain the difference; never for longer than some intervals."""
        now = self.ctx.now_ms
        agreed_ms = self._agreed_ms.setdefault(peer, now)  # or began to differ
        patience_ms = GOSSIP_INTERVALS_MAX * int(self.ctx.routing.gossip_interval_seconds * 1000)
        differing_ms = now - max(agreed_ms, self._streamed_ms.get(peer, 0))
        return now - self._changed_ms < QUIET_MS and differing_ms < patience_ms

    def _send_cells(self, peer: NodeId, count: int) -> None:
        self.ctx.send(peer, m.CellsMessage(self.ctx.catalog.sketch().cells(0, min(count, CELLS_MAX))))

    def _fresh(self, peer: NodeId, fingerprints: Iterable[int]) -> tuple[int, ...]:
        """Those that were not exchanged with this peer just now: what it was sent may lie in its queue."""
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
        if poison:
            self.ctx.report(
                "warning",
                "row_not_taken",
                f"{poison} rows still differ at {peer}: check that it has the same hosts file",
            )
        return tuple(fresh)

    def _stream(self, effect: StreamRows | StreamPrints) -> None:
        """Everything, to one peer: bounded in time."""
        last = self._streamed_ms.get(effect.peer)
        if last is None or self.ctx.now_ms - last >= STREAM_MS_MIN:
            self._streamed_ms[effect.peer] = self.ctx.now_ms
            self.ctx.emit(effect)
