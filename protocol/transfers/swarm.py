"""Chooses which piece of an artifact to request from which source, while several nodes download it at once.

Each downloader (*fetcher*) reports the pieces that it has and has requested. A *seed* has the whole artifact. Every
node decides from these reports alone, without a leader:

| a piece that | is requested from | by |
|---|---|---|
| a fetcher in our domain has | that fetcher, rarest pieces first | every node |
| only seeds have | a seed | its owner, so the source sends each piece about once |
| only other domains have | a fetcher there, else a seed | its owner here, so it enters each domain once |

All nodes derive the same owners from the sorted fetcher names (`PieceOwners`). An owner fetches new pieces only while
it is the sole fetcher of less than a sixteenth of the artifact, so other nodes take over the share of one with a slow
uplink. The source's uplink thus stays busy, and a node's death loses at most a sixteenth. Mutualcast (Li, Chou and
Zhang, 2005) reaches the same optimum with known rates, and rarest-first is from BitTorrent (Cohen, 2003).

A long link needs more data in flight. It gets more requests at once, longer requests, and a larger unshared part: other
nodes learn of a piece, copy it and report that only several round trips later. If a node downloads nothing
else, it has up to twice as many requests while that raises its throughput (`Widening`).

Sources only serve ranges. A holder of any release can therefore help, and a source's death invalidates no plan.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random

from protocol.backoff import backoff
from protocol.chunks import CHUNK_BYTES
from protocol.links.parallelism import FAR_MS, NEAR_CONNECTIONS, WIDE_REQUESTS_MAX, Widening, connections_for
from protocol.transfers.pieces import PIECE_CHUNKS_MAX, Layout, PieceCounts, PieceOwners, ring_neighbours, stripe_pieces
from protocol.values import ChunkRange, NodeId

ALONE_SHARE = 16  # fetch new pieces while less than this fraction is only with us: the most that a death loses
ASKS_MAX = 12  # concurrent requests without `Widening`: enough to fill most links, few enough for a thread each
RUN_MS = 200  # a fetcher requests as many pieces at once as arrive in this time, to save overhead
RUN_ROUND_TRIPS = 6  # added to that time on a long link, because a connection is idle for one round trip per request
SHARING_ROUND_TRIPS = 8  # the unshared part grows by what arrives in this time: twice the delay of sharing a piece
FAR_ALONE_SHARE = 4  # but only up to this fraction of the artifact
SLOW_ROUND_TRIPS = RUN_ROUND_TRIPS + 3  # added to the time of a slow request; a new connection needs three
MEASURED_BYTES_MIN = 32 << 20  # a nearby source that delivers less per request is not limited by its connections
SOURCES_FEW = 4  # with more sources than this, one request per source is enough
REST_MS = 1_000  # the first backoff after a source fails
REST_MS_MAX = 30_000
FAILURES_MAX = 6  # consecutive failures, over half a minute, after which a source is considered useless
UNREACHED_FAILURES = 3  # a failed dial counts as this many failures, since it has already waited for a timeout
SLOW_MS_MIN = 500  # a request is slow after this time and three times the usual time
SILENT_MS_MIN = 2_000  # a fetcher that is silent for longer is not relied on; it reports at least every 1.5 s
STALL_MS = 3_000  # after this long without a request that the rules allow, any piece from any source is allowed
ANNOUNCE_MS_MIN = 200  # the interval between regular reports, and so the longest that a new piece goes unannounced
ANNOUNCE_MS_MAX = 10_000
ANNOUNCE_SHARE = 50  # a long download is reported less often: at this fraction of its duration so far
NEWS_PER_SHARE = 4  # early reports per `ALONE_SHARE` of the artifact, so about 64 for a whole download
NEIGHBOURS_MAX = 16  # up to this many fetchers all exchange reports; more use `ring_neighbours`
SEEDS_MAX = 8  # in our domain, and as many elsewhere; more would only share the same link


@dataclass(slots=True)
class Source:
    """A node to download pieces from: one with the whole artifact (a seed), or another downloader."""

    node: NodeId
    domain: str
    serves: bool = True  # it can be dialled
    seed: bool = False
    have: int = 0
    asked: int = 0
    heard_ms: int = 0
    running: int = 0  # open requests to it
    piece_ms: int = 0  # its recent time per piece; 0 before the first
    reach: int = 1  # pieces that it delivers within `RUN_MS`
    connections: int = NEAR_CONNECTIONS  # requests at once that fill the link
    far_ms: int = 0  # the round trip, if the link is long
    failures: int = 0
    rests_until_ms: int = 0
    barred: bool = False  # it sent wrong bytes, and gets no more requests for this artifact

    def is_usable(self, now_ms: int) -> bool:
        return self.serves and not self.barred and self.rests_until_ms <= now_ms


@dataclass(slots=True)
class PieceRequest:
    """A request for one piece, or for several consecutive ones if the source is fast."""

    number: int
    piece: int  # the first
    source: NodeId
    since_ms: int
    count: int = 1

    @property
    def pieces(self) -> int:
        return (1 << self.count) - 1 << self.piece

    def is_slow(self, now_ms: int, usual_ms: int, far_ms: int) -> bool:
        """Whether this request has taken three times as long as expected at `usual_ms` per piece."""
        return now_ms - self.since_ms >= max(SLOW_MS_MIN, 3 * usual_ms * self.count) + SLOW_ROUND_TRIPS * far_ms


class Swarm:
    """Schedules the download of one artifact. Times are milliseconds of any monotonic clock."""

    def __init__(
        self,
        own: NodeId,
        domain: str,
        serves: bool,
        size: int,
        missing: Sequence[ChunkRange],
        random: Random,
        numbers: Iterator[int],
        now_ms: int,
    ) -> None:
        """Start a download of the `missing` chunk ranges (empty: all). `serves` means that peers can dial us.

        `numbers` yields request numbers, and is shared by all downloads of a node.
        """
        self.own = own
        self.domain = domain
        self.serves = serves
        self.layout = Layout(size)
        self.random = random
        self.have = 0
        self.sources: dict[NodeId, Source] = {}
        self.fetchers: dict[NodeId, tuple[str, bool]] = {}  # all other fetchers: their domain and whether they serve
        self.asks: dict[int, PieceRequest] = {}
        self.asked = 0  # the pieces of all open requests
        self.listed = False  # we have the chunk list; until then, one piece is requested at a time
        self.is_urgent = False  # pieces have no owners, because the source has paused the other fetchers
        self.may_widen = True  # this node has no other download that needs the threads
        self.why = ""  # the last failure
        self._widening = Widening(ASKS_MAX, WIDE_REQUESTS_MAX)
        self._brought = 0  # pieces that no comparable fetcher had when they arrived
        self._far_ms = 0  # the longest round trip to a source, if any link is long
        self._in_transit = 0  # pieces that a seed delivers in `SHARING_ROUND_TRIPS`
        self._numbers = numbers
        self._since_ms = self._idle_since_ms = now_ms
        self._shares: PieceOwners | None = None
        self._start = 0  # where the search for a piece begins
        self.holds(missing or (ChunkRange(0, self.layout.chunks),))

    # --- local pieces ---

    def holds(self, missing: Sequence[ChunkRange]) -> None:
        """Set our pieces from the chunk ranges that are missing in staging."""
        self.have = self.layout.without(missing)

    @property
    def complete(self) -> bool:
        return self.have == self.layout.full

    # --- sources ---

    def seed(self, node: NodeId, domain: str, serves: bool) -> None:
        if self.fetchers.pop(node, None) is not None:
            self._shares = None
        source = self.sources.get(node)
        near = domain == self.domain
        alike = sum(s.seed and (s.domain == self.domain) == near for s in self.sources.values())
        if source is None and alike < SEEDS_MAX:
            source = self.sources[node] = Source(node, domain, serves)
        if source is not None and not source.seed:
            source.seed, source.have, source.asked = True, self.layout.full, 0
            self._shares = None

    def fetcher(self, node: NodeId, domain: str, serves: bool) -> bool:
        """Register another node that is downloading this artifact. Returns whether it was unknown."""
        if node == self.own or node in self.fetchers or (node in self.sources and self.sources[node].seed):
            return False
        self.fetchers[node] = (domain, serves)
        self._shares = None
        return True

    def on_pieces(self, node: NodeId, have: int, asked: int, now_ms: int) -> bool:
        """Record which pieces another downloader has and has requested. Returns whether it gained any that we lack."""
        if node not in self.fetchers:
            return False
        domain, serves = self.fetchers[node]
        source = self.sources.setdefault(node, Source(node, domain, serves))
        fresh = have & ~source.have & ~self.have
        source.have, source.asked, source.heard_ms = have & self.layout.full, asked & self.layout.full, now_ms
        if source.have == self.layout.full:
            self.seed(node, domain, serves)
        return bool(fresh)

    def on_gone(self, node: NodeId) -> None:
        """Remove a node that died or no longer has the data."""
        if self.sources.pop(node, None) is not None or node in self.fetchers:
            self.fetchers.pop(node, None)
            self._shares = None

    def neighbours(self) -> list[NodeId]:
        """Return the downloaders that get our progress reports: all, or a symmetric subset if there are many."""
        if len(self.fetchers) <= NEIGHBOURS_MAX:
            return sorted(self.fetchers)
        near = [node for node, (domain, _) in self.fetchers.items() if domain == self.domain]
        return sorted({*ring_neighbours(self.own, near), *ring_neighbours(self.own, list(self.fetchers))})

    def announce_ms(self, now_ms: int) -> int:
        return min(ANNOUNCE_MS_MAX, max(ANNOUNCE_MS_MIN, (now_ms - self._since_ms) // ANNOUNCE_SHARE))

    def has_news(self, announced: int) -> bool:
        """Whether to report at once. On fast links, few downloaders would otherwise wait for each other's reports."""
        gained = (self.have & ~max(0, announced)).bit_count()
        return 0 < len(self.fetchers) < SOURCES_FEW and gained >= max(1, self._alone_near() // NEWS_PER_SHARE)

    def _lately_ms(self, now_ms: int) -> int:
        """Return the cutoff time: a downloader whose last progress report is older counts as unresponsive."""
        return now_ms - 3 * self.announce_ms(now_ms) - SILENT_MS_MIN

    # --- results of requests ---

    def got(self, number: int, now_ms: int, round_trip_ms: int = 0) -> list[int]:
        """Record a completed request. Returns the open requests that have become redundant."""
        ask = self.cut(number)
        if ask is None:
            return []
        source, spent_ms = self.sources.get(ask.source), max(1, now_ms - ask.since_ms)
        if source is not None:
            source.failures = 0
            self._measure(source, ask.count, spent_ms, round_trip_ms)
        if self._far_ms and self.may_widen:
            self._widening.moved(self.layout.run(ask.piece, ask.count).count * CHUNK_BYTES, now_ms / 1000)
        spread = self._spread(now_ms)
        self.have |= ask.pieces
        self._brought |= ask.pieces & ~self._beside_us(spread)
        return [other.number for other in self.asks.values() if not other.pieces & ~self.have]

    def _measure(self, source: Source, count: int, spent_ms: int, round_trip_ms: int) -> None:
        """Size the next requests to a source, after it has delivered `count` pieces in `spent_ms`."""
        piece_ms = max(1, spent_ms // count)
        source.piece_ms = (source.piece_ms * 3 + piece_ms) // 4 if source.piece_ms else piece_ms
        source.far_ms = round_trip_ms if round_trip_ms >= FAR_MS else 0
        run_ms = RUN_MS + RUN_ROUND_TRIPS * source.far_ms
        source.reach = count * 2 if spent_ms * 2 <= run_ms else max(1, count * run_ms // spent_ms)
        run_bytes = count * self.layout.piece_chunks * CHUNK_BYTES
        if run_bytes >= MEASURED_BYTES_MIN or source.far_ms:
            source.connections = connections_for(round_trip_ms, run_bytes * 1000 // spent_ms)
        self._far_ms = max(self._far_ms, source.far_ms)
        if source.seed:
            self._in_transit = self._widened(source.connections) * SHARING_ROUND_TRIPS * self._far_ms // source.piece_ms

    def on_failure(self, number: int, why: str, now_ms: int, forever: bool = False, unreached: bool = False) -> None:
        """Record a failed request, and back off from its source, or ban it if it sent wrong bytes (`forever`).

        An unreachable source is given up sooner, because other transports may reach it.
        """
        ask = self.cut(number)
        source = self.sources.get(ask.source) if ask else None
        self.why = why
        if source is not None:
            source.failures += UNREACHED_FAILURES if unreached else 1
            source.barred = source.barred or forever
            source.rests_until_ms = now_ms + backoff(REST_MS, REST_MS_MAX, source.failures - 1)
            source.have = source.have if source.seed else 0  # until its next report

    def cut(self, number: int) -> PieceRequest | None:
        """Close a request, and return it unless it was closed already."""
        ask, self.asked = self.asks.pop(number, None), 0
        for other in self.asks.values():
            self.asked |= other.pieces
        source = self.sources.get(ask.source) if ask else None
        if source is not None:
            source.running = max(0, source.running - 1)
        return ask

    # --- scheduling ---

    def next(self, now_ms: int) -> list[PieceRequest]:
        """Return the requests to start now. Each stays open until `got`, `on_failure` or `cut`."""
        if not self.asks and self._is_slow(now_ms):
            self._forget_silent_neighbours()
        asks: list[PieceRequest] = []
        usable = self._usable(now_ms)
        per_source = self._per_source(usable)
        spread: PieceCounts | None = None
        for running in range(per_source):
            free = [each for each in usable if each.running <= running < self._widened(each.connections)]
            for source in self._in_order(free):
                if len(self.asks) >= self._asks_max(now_ms):
                    break
                spread = spread or self._spread(now_ms)
                if pieces := self._choose(source, spread, now_ms):
                    asks.append(self._ask(source, pieces, now_ms))
        if self.asks or not usable:
            self._idle_since_ms = now_ms
        return asks

    def _per_source(self, usable: list[Source]) -> int:
        """Return the most requests to one source. All downloaders share a seed's connections."""
        if len(usable) > SOURCES_FEW:
            return 1
        wanted = max([source.connections for source in usable], default=0)
        share = self._widened(ASKS_MAX) // (len(self.fetchers) + 1)
        return min(self._widened(wanted), max(NEAR_CONNECTIONS, share))

    def _widened(self, requests: int) -> int:
        """Scale a number of concurrent requests by the factor that has raised the throughput."""
        return requests * self._widening.limit // ASKS_MAX if self.may_widen else requests

    def _forget_silent_neighbours(self) -> None:
        """Drop downloaders that never reported progress. They may have finished, leaving their pieces unfetched."""
        for node in self.neighbours():
            if node not in self.sources:
                self.on_gone(node)

    def _asks_max(self, now_ms: int) -> int:
        """Return the limit of open requests. Without the chunk list it is one, or one more if the others are slow."""
        if self.listed:
            return self._widened(ASKS_MAX)
        return len(self.asks) + 1 if self._is_slow(now_ms) or not self.asks else 1

    def _ask(self, source: Source, pieces: int, now_ms: int) -> PieceRequest:
        """Request one of these pieces, and some of those that directly follow it."""
        piece = self._pick(pieces)
        ask = PieceRequest(next(self._numbers), piece, source.node, now_ms, self._count(source, pieces >> piece))
        self.asks[ask.number] = ask
        self.asked |= ask.pieces
        source.running += 1
        return ask

    def _count(self, source: Source, following: int) -> int:
        """Return how many consecutive pieces to request: at most a stripe if other nodes are downloading too."""
        if not self.listed:
            return 1
        most = min(source.reach, PIECE_CHUNKS_MAX // self.layout.piece_chunks)
        most = min(most, self._stripe()) if self.fetchers else most
        return next((count for count in range(1, most) if not following >> count & 1), max(1, most))

    def _stripe(self) -> int:
        return stripe_pieces(self.layout.pieces, len(self.fetchers) + 1)

    def _usable(self, now_ms: int) -> list[Source]:
        return [s for s in self.sources.values() if s.have and s.is_usable(now_ms)]

    def hopeless(self, now_ms: int) -> bool:
        """Whether no request is open and no working source has a piece that we lack."""
        sources = [s for s in self.sources.values() if s.serves and not s.barred and s.failures < FAILURES_MAX]
        return not self.asks and not any(source.have & ~self.have for source in sources)

    def _in_order(self, usable: list[Source]) -> list[Source]:
        """Sort sources: downloaders before complete copies (reversed until we have the chunk list), our domain first.

        Ties are broken at random, so that nodes do not all begin with the same source.
        """
        shuffled = self.random.sample(usable, len(usable))
        return sorted(shuffled, key=lambda s: (s.seed is self.listed, s.domain != self.domain, s.running))

    def _choose(self, source: Source, spread: PieceCounts, now_ms: int) -> int:
        """Return the set of the best pieces to request from a source."""
        lacking = self.layout.full & ~self.have & ~self.asked
        if open_now := source.have & lacking:
            for allowed in self._allowed(source, spread, lacking, now_ms):
                if open_now & allowed:
                    return spread.rarest(open_now & allowed)
            if self._is_slow(now_ms, one_counts=not lacking & ~spread.near):
                return spread.rarest(open_now)
        return 0 if lacking else self._once_more(source, now_ms)

    def _allowed(self, source: Source, spread: PieceCounts, lacking: int, now_ms: int) -> Sequence[int]:
        """Return the sets of pieces that may be requested from a source, best first."""
        near = source.domain == self.domain
        if self.is_urgent or (near and not source.seed):
            return (lacking,)
        full = self._is_full(spread, now_ms)
        if spread.near_seed and not near and not full:
            return ()  # a near seed can provide it
        new_here = lacking & ~(spread.near | spread.near_asked)
        new = new_here if near else new_here & ~(spread.far | spread.far_asked)
        if near and not new:
            return (lacking,)  # a near seed that is not needed for new pieces fills gaps
        if not source.have & new_here:
            return ()
        if not source.seed or not new:
            own, others = self._parts(self._share().owned, spread, now_ms)
            return (new_here & own, new_here & others)
        if full:
            return ()
        own, others = self._parts(self._share().owned if near else self._share().first, spread, now_ms)
        return (new & own, new & others)

    def _parts(self, shares: dict[NodeId, int], spread: PieceCounts, now_ms: int) -> tuple[int, int]:
        """Return our assigned pieces, and those we may take over: from stalled nodes, or any once ours are done."""
        own = shares.get(self.own, 0)
        done = bool(own) and not own & ~self.have & ~self.asked & ~(spread.near | spread.near_asked)
        others = 0
        for owner in self.sources if done else self._stuck(spread, now_ms):
            others |= shares.get(owner, 0)
        return own, others

    def _stuck(self, spread: PieceCounts, now_ms: int) -> list[NodeId]:
        """Return the downloaders whose assigned pieces may never arrive: they are banned, silent or too slow."""
        if spread.stuck is None:
            once = (spread.near_once if self._counts_near_only(spread) else spread.once()) & ~self.have
            alone_max, lately_ms = self._alone_max(), self._lately_ms(now_ms)
            spread.stuck = [
                owner.node
                for owner in self.sources.values()
                if owner.barred or (owner.have & once).bit_count() * 2 >= alone_max or owner.heard_ms < lately_ms
            ]
        return spread.stuck

    def _is_full(self, spread: PieceCounts, now_ms: int) -> bool:
        """Whether to stop fetching new pieces, because other downloaders have yet to copy too many of ours."""
        if spread.full is None:
            spread.full = self._counts_full(spread, now_ms)
        return spread.full

    def _counts_full(self, spread: PieceCounts, now_ms: int) -> bool:
        others = [s for s in self.sources.values() if not (s.seed or s.barred)]
        if not self.serves or not any(source.heard_ms >= self._lately_ms(now_ms) for source in others):
            return False  # there is nobody to forward them to
        beside_us = self._beside_us(spread)
        coming = sum((ask.pieces & ~beside_us).bit_count() for ask in self.asks.values())
        return (self._brought & ~beside_us).bit_count() + coming >= self._alone_max()

    def _beside_us(self, spread: PieceCounts) -> int:
        """Return the pieces that other downloaders have: only those in our domain if it has any and no full copy."""
        return spread.near_got if self._counts_near_only(spread) else spread.near_got | spread.far_got

    def _counts_near_only(self, spread: PieceCounts) -> bool:
        return spread.near_fetcher and not spread.near_seed

    def _alone_max(self) -> int:
        """Return how many pieces may be only with us."""
        return max(2, min(self._alone_near() + self._in_transit, self.layout.pieces // FAR_ALONE_SHARE))

    def _alone_near(self) -> int:
        return max(2, self.layout.pieces // ALONE_SHARE)

    def _is_slow(self, now_ms: int, one_counts: bool = False) -> bool:
        """Whether all open requests are slow, or none has been open for a while.

        With `one_counts`, one slow request is enough. It is set once all missing pieces are in our domain.
        """
        if not self.asks:
            return now_ms - self._idle_since_ms >= STALL_MS
        asks = self.asks.values()
        oldest = next(iter(asks))
        newest = next(reversed(asks))
        if now_ms - (oldest if one_counts else newest).since_ms < SLOW_MS_MIN:
            return False  # the usual case, which avoids iterating over all sources
        usual_ms = self._usual_ms()
        return (any if one_counts else all)(ask.is_slow(now_ms, usual_ms, self._far_ms) for ask in asks)

    def _usual_ms(self) -> int:
        """Return the fastest source's time per piece."""
        return min((s.piece_ms for s in self.sources.values() if s.piece_ms), default=0)

    def _once_more(self, source: Source, now_ms: int) -> int:
        """Near the end of a download, choose a slow piece to request from a second source. The first response wins."""
        usual_ms, once, several = self._usual_ms(), 0, 0
        for ask in self.asks.values():
            once, several = once | ask.pieces, several | (once & ask.pieces)
        for ask in self.asks.values():
            pieces = ask.pieces & source.have & ~self.have & ~several
            if pieces and ask.source != source.node and ask.is_slow(now_ms, usual_ms, self._far_ms):
                return pieces & -pieces
        return 0

    def _pick(self, pieces: int) -> int:
        """Choose the first of these pieces at or after a random offset.

        If no other node is downloading, the offset stays fixed, because sequential writes are faster.
        """
        if self.fetchers or not self._start:
            self._start = self.random.randrange(self.layout.pieces)
            self._start -= self._start % self._stripe() if self.fetchers else 0
        return _lowest(pieces >> self._start << self._start or pieces)

    def _share(self) -> PieceOwners:
        if self._shares is None:
            known = {**self.fetchers, self.own: (self.domain, self.serves)}
            owners = {node: domain for node, (domain, serves) in known.items() if serves}
            seeded = [source.domain for source in self.sources.values() if source.seed]
            first = PieceOwners.of(owners or {self.own: self.domain}, seeded, self.layout.pieces).first
            if self.domain not in owners.values():  # no node here can forward, so each fetches for itself
                owners[self.own] = self.domain
            self._shares = PieceOwners(PieceOwners.of(owners, seeded, self.layout.pieces).owned, first)
        return self._shares

    def _spread(self, now_ms: int) -> PieceCounts:
        spread, lately_ms = PieceCounts(), self._lately_ms(now_ms)
        for source in self.sources.values():
            near = source.domain == self.domain
            if near and not source.seed:
                spread.near_got |= source.have
                spread.near_fetcher = True
            elif not source.seed:
                spread.far_got |= source.have
            if not source.is_usable(now_ms):
                continue
            if source.seed:
                spread.near_seed |= near
                continue
            asked = source.asked if source.heard_ms >= lately_ms else 0
            spread.count(source.have)
            if near:
                spread.near_once = (spread.near_once & ~source.have) | (source.have & ~spread.near)
                spread.near, spread.near_asked = spread.near | source.have, spread.near_asked | asked
            else:
                spread.far, spread.far_asked = spread.far | source.have, spread.far_asked | asked
        return spread


def _lowest(pieces: int) -> int:
    return (pieces & -pieces).bit_length() - 1
