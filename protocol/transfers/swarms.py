"""Runs all of a node's piecewise downloads, and exchanges their progress reports.

`swarm` schedules each download. This module sends our progress (`Pieces`) to neighbouring fetchers and to holders. As a
holder, it introduces fetchers to each other (`Fetchers`). No state is persisted except the verified chunks in staging.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count
from random import Random

from protocol.context import Context
from protocol.effects import CutPull, Pull, SetTimer
from protocol.events import Pulled
from protocol.gossip.members import Membership
from protocol.links.tables import forget_oldest
from protocol.messages import Fetchers, Pieces
from protocol.transfers.pieces import Layout
from protocol.transfers.swarm import Swarm
from protocol.values import ChunkRange, Digest, Holding, NodeId, Record
from protocol.wire.codec import FETCHERS_MAX

TIMER = "swarm"
HOLDERS_TOLD_MS = 1_000  # the minimum interval between reports to a holder, for its timeout and progress displays
UNCHANGED_MS = 1_500  # an unchanged report is repeated after this time, or other fetchers stop relying on us
HOPELESS_MS = 10_000  # if no source has the missing pieces for this long, the download fails and is retried later
HOPELESS_ALONE_MS = 1_000  # the same for a lone fetcher, which can fall back to a plain fetch at no extra cost
HOLDERS_TOLD_MAX = 3  # holders that get our reports
TRACKED_DOWNLOADS_MAX = 256  # artifacts whose fetchers are tracked
SILENT_MS = 40_000  # fetchers report at least every ten seconds; one that is silent this long has stopped


@dataclass(slots=True)
class UnderWay:
    """The state of one artifact that this node is downloading in pieces."""

    transfer: int
    record: Record
    swarm: Swarm
    holders: dict[NodeId, int] = field(default_factory=dict)  # holders, and when each got our last report
    announced_ms: int = 0
    announced: int = -1  # the pieces in our last report
    told: dict[NodeId, None] = field(default_factory=dict)  # the fetchers that got that report
    hopeless_since_ms: int = 0


@dataclass(slots=True)
class Seen:
    """The reported progress of a node that downloads an artifact that we hold or download too."""

    have: int
    heard_ms: int


class Swarms:
    def __init__(
        self,
        ctx: Context,
        members: Membership,
        random: Random,
        ended: Callable[[int, Record, str], None],
        tell_pieces: Callable[[NodeId, Pieces], None],
    ) -> None:
        """`ended(transfer, record, error)` is called once when a download finishes or fails, unless it is cancelled."""
        self.ctx = ctx
        self.members = members
        self.random = random
        self.ended = ended
        self.under_way: dict[Digest, UnderWay] = {}
        self.downloaders: dict[Digest, dict[NodeId, Seen]] = {}
        self.tell_pieces = tell_pieces  # see `Outbound.on_pieces`
        self._numbers = count(1)
        self._urgent: deque[Digest] = deque(maxlen=TRACKED_DOWNLOADS_MAX)
        self._timed = False

    # --- start and end ---

    def begin(self, transfer: int, record: Record, missing: tuple[ChunkRange, ...], seeds: Iterable[NodeId]) -> None:
        """Start downloading the missing chunks. Space is already reserved under `transfer`."""
        own, now = self.members.own, self.ctx.now_ms
        swarm = Swarm(
            self.ctx.node, own.domain, bool(own.address), record.size, missing, self.random, self._numbers, now
        )
        under_way = self.under_way[record.digest] = UnderWay(transfer, record, swarm)
        for node in seeds:
            self._add_seed(under_way, node)
        for node in self.downloaders.get(record.digest, {}):
            self._add_fetcher(under_way, node)
        if swarm.complete:
            self._end(under_way, "")
            return
        self._announce(under_way)
        self._pump(under_way)
        if self.under_way and not self._timed:
            self._set_timer()

    def hurry(self, digest: Digest) -> None:
        """Let a download wait for no other fetcher, because its leaving source serves only this node."""
        self._urgent.append(digest)
        if digest in self.under_way:
            self._pump(self.under_way[digest])

    def stop(self, record: Record, transfer: int) -> None:
        """Stop a download that is complete or no longer wanted."""
        under_way = self.under_way.get(record.digest)
        if under_way is not None and under_way.transfer == transfer:
            self._forget(under_way)

    def _end(self, under_way: UnderWay, error: str) -> None:
        if not error:
            self._announce(under_way)  # other fetchers can now use us as a seed
        self._forget(under_way)
        self.ended(under_way.transfer, under_way.record, error)

    def _forget(self, under_way: UnderWay) -> None:
        del self.under_way[under_way.record.digest]
        for number in under_way.swarm.asks:
            self.ctx.emit(CutPull(number))

    # --- pulling ---

    def on_pulled(self, event: Pulled) -> None:
        under_way = next((each for each in self.under_way.values() if event.number in each.swarm.asks), None)
        if under_way is None:
            return
        swarm = under_way.swarm
        if event.missing is not None:
            swarm.holds(event.missing)
            swarm.listed = True
        if event.error:
            swarm.on_failure(event.number, event.error, self.ctx.now_ms, event.lied, event.unreached)
        else:
            swarm.listed = True
            for number in swarm.got(event.number, self.ctx.now_ms, event.round_trip_ms):
                self.ctx.emit(CutPull(number))
                swarm.cut(number)
        if swarm.complete:
            self._end(under_way, "")
        else:
            self._pump(under_way)
            if swarm.has_news(under_way.announced):
                self._announce(under_way)

    def _pump(self, under_way: UnderWay) -> None:
        swarm = under_way.swarm
        swarm.is_urgent = under_way.record.digest in self._urgent
        swarm.may_widen = len(self.under_way) == 1
        for ask in swarm.next(self.ctx.now_ms):
            run = swarm.layout.run(ask.piece, ask.count)
            self.ctx.emit(Pull(ask.number, under_way.transfer, under_way.record, ask.source, run))

    # --- sources ---

    def on_seed(self, digest: Digest, node: NodeId) -> None:
        if digest in self.under_way:
            self._add_seed(self.under_way[digest], node)

    def awaits(self, digest: Digest) -> bool:
        """Whether we are downloading a digest or tracking its downloaders."""
        return digest in self.under_way or digest in self.downloaders

    def on_holding(self, holding: Holding) -> None:
        """Add or remove a download source when a node announces that it has, or no longer has, the whole artifact."""
        downloading = self.downloaders.get(holding.digest, {})
        downloading.pop(holding.node, None)
        under_way = self.under_way.get(holding.digest)
        if under_way is None or holding.node == self.ctx.node:
            return
        if holding.present:
            self._add_seed(under_way, holding.node)
            self._pump(under_way)
        else:
            under_way.swarm.on_gone(holding.node)

    def on_gone(self, node: NodeId) -> None:
        """Stop using a node that died or disconnected, and request its pieces from other sources."""
        for under_way in list(self.under_way.values()):
            under_way.told.pop(node, None)
            source = under_way.swarm.sources.get(node)
            if source is None or not source.seed or not self.members.is_alive(node):
                under_way.swarm.on_gone(node)
                self._pump(under_way)
        for downloading in self.downloaders.values():
            downloading.pop(node, None)

    def _add_seed(self, under_way: UnderWay, node: NodeId) -> None:
        row = self.members.row(node)
        if node == self.ctx.node or row is None or not self.members.is_alive(node):
            return
        under_way.swarm.seed(node, row.domain, bool(row.address))
        under_way.holders.setdefault(node, 0)

    def _add_fetcher(self, under_way: UnderWay, node: NodeId) -> bool:
        row = self.members.row(node)
        if row is None or not self.members.is_alive(node):
            return False
        return under_way.swarm.fetcher(node, row.domain, bool(row.address))

    # --- reports ---

    def _announce(self, under_way: UnderWay, to_all: bool = True) -> None:
        """Send our progress to other downloaders and to holders. Without `to_all`, only new downloaders get it."""
        swarm, now = under_way.swarm, self.ctx.now_ms
        message = Pieces(under_way.record.digest, swarm.have, swarm.asked)
        if to_all:
            under_way.announced_ms, under_way.announced, under_way.told = now, swarm.have, {}
        for node in swarm.neighbours():
            if node not in under_way.told and self.members.connect(node):
                under_way.told[node] = None
                self.ctx.send(node, message)
        due_ms = now - max(HOLDERS_TOLD_MS, swarm.announce_ms(now))
        for node, told_ms in list(under_way.holders.items())[:HOLDERS_TOLD_MAX]:
            if (told_ms <= due_ms or swarm.complete) and self.members.connect(node):
                under_way.holders[node] = now
                self.ctx.send(node, message)

    def on_pieces(self, peer: NodeId, message: Pieces) -> None:
        self.tell_pieces(peer, message)
        under_way = self.under_way.get(message.digest)
        if under_way is not None:
            self._add_fetcher(under_way, peer)
            swarm = under_way.swarm
            fresh = swarm.on_pieces(peer, message.have, message.asked, self.ctx.now_ms)
            if fresh or not swarm.asks:  # an idle download may be waiting for the peer to copy its pieces
                self._pump(under_way)
        if under_way is not None or self._serves(message.digest):
            self._note(peer, message, introduce=under_way is None)

    def _serves(self, digest: Digest) -> bool:
        """Whether we have the whole artifact. An excluded node states no holdings, but is the source of its own."""
        return bool(self.ctx.places(digest)) if self.ctx.excluded else self.ctx.holds(digest)

    def _note(self, peer: NodeId, message: Pieces, introduce: bool) -> None:
        downloading = self.downloaders.setdefault(message.digest, {})
        forget_oldest(self.downloaders, TRACKED_DOWNLOADS_MAX)
        seen = downloading.get(peer)
        if seen is not None:
            seen.have, seen.heard_ms = message.have, self.ctx.now_ms
        elif len(downloading) < FETCHERS_MAX:
            downloading[peer] = Seen(message.have, self.ctx.now_ms)
            if introduce:
                self._introduce(peer, message.digest)

    def _introduce(self, newcomer: NodeId, digest: Digest) -> None:
        others = tuple(sorted(node for node in self.downloaders[digest] if node != newcomer))
        if others:
            self.ctx.send(newcomer, Fetchers(digest, others))
        for node in others:
            self.ctx.send(node, Fetchers(digest, (newcomer,)))

    def on_fetchers(self, peer: NodeId, message: Fetchers) -> None:
        under_way = self.under_way.get(message.digest)
        if under_way is not None and sum(self._add_fetcher(under_way, node) for node in message.nodes):
            self._announce(under_way, to_all=False)
            self._pump(under_way)

    # --- time ---

    def wake(self) -> None:
        """On a timer, send the progress reports that are due and reissue slow piece requests."""
        self._timed = False
        for under_way in list(self.under_way.values()):
            swarm, silent_ms = under_way.swarm, self.ctx.now_ms - under_way.announced_ms
            changed = swarm.have != under_way.announced
            if silent_ms >= swarm.announce_ms(self.ctx.now_ms) + (0 if changed else UNCHANGED_MS):
                self._announce(under_way)
            self._pump(under_way)
        if self.under_way:
            self._set_timer()

    def tick(self) -> None:
        now = self.ctx.now_ms
        for under_way in list(self.under_way.values()):
            self._pump(under_way)
            if not under_way.swarm.hopeless(now):
                under_way.hopeless_since_ms = now
            elif now - under_way.hopeless_since_ms >= (HOPELESS_MS if under_way.swarm.fetchers else HOPELESS_ALONE_MS):
                self._end(under_way, under_way.swarm.why or "no reachable node has the missing pieces")
        for digest, downloading in list(self.downloaders.items()):
            for node in [node for node, seen in downloading.items() if now - seen.heard_ms >= SILENT_MS]:
                del downloading[node]
            if not downloading:
                del self.downloaders[digest]

    def _set_timer(self) -> None:
        self._timed = True
        now = self.ctx.now_ms
        self.ctx.emit(SetTimer(TIMER, now + min(x.swarm.announce_ms(now) for x in self.under_way.values())))

    def bytes_of(self, digest: Digest, node: NodeId, size: int) -> int:
        """Return how many bytes of an artifact a node has reported as downloaded, or 0 without a report."""
        seen = self.downloaders.get(digest, {}).get(node)
        layout = Layout(size)
        return size * min(seen.have.bit_count(), layout.pieces) // layout.pieces if seen else 0
