"""Divides a large artifact into pieces, and computes piece ownership and availability as bit sets.

A piece is a run of chunks. Downloaders report their progress in pieces, which takes a few hundred bytes at most sizes.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from protocol.chunks import chunk_count
from protocol.multimap import grouped
from protocol.values import ChunkRange, NodeId

PIECES = 512  # the maximum for an artifact of up to 32 GiB, so a bit set has 64 bytes
PIECE_CHUNKS_MAX = 64  # larger artifacts have pieces of 64 MiB, which a slow uplink forwards within seconds
STRIPES_PER_OWNER = 32  # a stripe is at most 1/64 of the artifact, so four fit into a downloader's unshared sixteenth


@dataclass(frozen=True, slots=True)
class Layout:
    """The division of an artifact into pieces, all of one length except the last. The size determines all fields."""

    size: int
    chunks: int = field(init=False)
    piece_chunks: int = field(init=False)
    pieces: int = field(init=False)
    full: int = field(init=False)  # the set of all pieces

    def __post_init__(self) -> None:
        chunks = chunk_count(self.size)
        piece_chunks = min(PIECE_CHUNKS_MAX, max(1, -(-chunks // PIECES)))
        pieces = -(-chunks // piece_chunks)
        for name, value in (("chunks", chunks), ("piece_chunks", piece_chunks), ("pieces", pieces)):
            object.__setattr__(self, name, value)
        object.__setattr__(self, "full", (1 << pieces) - 1)

    def run(self, piece: int, count: int = 1) -> ChunkRange:
        """Return the chunks of `count` pieces from `piece` on."""
        first = piece * self.piece_chunks
        return ChunkRange(first, min(count * self.piece_chunks, self.chunks - first))

    def without(self, missing: Iterable[ChunkRange]) -> int:
        """Return the pieces that have no missing chunk."""
        gone = 0
        for stripe in missing:
            if stripe.count:
                first, last = (at // self.piece_chunks for at in (stripe.first, stripe.first + stripe.count - 1))
                gone |= (1 << last + 1) - (1 << first)
        return self.full & ~gone


@dataclass(frozen=True, slots=True)
class PieceOwners:
    """Assigns each piece to one downloader per failure domain (`owned`), and to one that fetches it `first`.

    Only dialable downloaders get pieces. Those in the domain of a seed (a node with the whole artifact) fetch first,
    and other domains download from them, which spares the seed's uplink. Few downloaders own stripes of consecutive
    pieces, so that one request can cover several.
    """

    owned: dict[NodeId, int]
    first: dict[NodeId, int]

    @classmethod
    def of(cls, domains: dict[NodeId, str], seeded: Iterable[str], pieces: int) -> PieceOwners:
        """Divide the pieces among the downloaders in `domains`. `seeded` lists the domains with a complete copy."""
        by_domain = grouped(sorted(domains), lambda node: domains[node])
        first_in = sorted({*seeded} & by_domain.keys()) or sorted(by_domain)
        owned, first = dict.fromkeys(domains, 0), dict.fromkeys(domains, 0)
        width = stripe_pieces(pieces, len(domains))
        for domain, nodes in by_domain.items():
            period = len(first_in) * len(nodes)
            for at in range(period):
                pieces_of_one = _every(period, at, pieces, width)
                owner = nodes[at // len(first_in)]
                owned[owner] |= pieces_of_one
                if first_in[at % len(first_in)] == domain:
                    first[owner] |= pieces_of_one
        return cls(owned, first)


@dataclass(slots=True)
class PieceCounts:
    """Which pieces other downloaders have or have requested. "Near" means in our failure domain."""

    near: int = 0  # pieces that a near downloader has
    near_once: int = 0  # pieces that exactly one near downloader has
    near_asked: int = 0
    far: int = 0
    far_asked: int = 0
    near_got: int = 0  # like `near`, but including downloaders that cannot serve
    far_got: int = 0
    near_seed: bool = False
    near_fetcher: bool = False
    stuck: list[NodeId] | None = None  # owners whose share may never arrive; None: not computed yet
    full: bool | None = None  # whether we must not fetch more new pieces; None: not computed yet
    _uncounted: list[int] = field(default_factory=list)
    _planes: list[int] = field(default_factory=list)

    def count(self, have: int) -> None:
        """Add one downloader's pieces. The sum is computed lazily, since most rounds do not need it."""
        self._uncounted.append(have)

    @property
    def planes(self) -> list[int]:
        """Bit-sliced counters: plane k has bit k of every piece's holder count."""
        planes = self._planes
        while self._uncounted:
            have = self._uncounted.pop()
            for at, plane in enumerate(planes):
                planes[at], have = plane ^ have, plane & have
            if have:
                planes.append(have)
        return planes

    def once(self) -> int:
        """Return the bit set of the pieces that exactly one other downloader has."""
        several = 0
        for plane in self.planes[1:]:
            several |= plane
        return self.planes[0] & ~several if self.planes else 0

    def rarest(self, pieces: int) -> int:
        """Return those of `pieces` that the fewest downloaders have."""
        for plane in reversed(self.planes):
            pieces = pieces & ~plane or pieces
        return pieces


def stripe_pieces(pieces: int, downloaders: int) -> int:
    """Return how many consecutive pieces have the same owner."""
    return max(1, pieces // (STRIPES_PER_OWNER * max(2, downloaders)))


def _every(period: int, at: int, pieces: int, width: int) -> int:
    """The pieces of the stripes whose number is `at` modulo `period`. A stripe has `width` pieces."""
    step = period * width
    firsts = ((1 << step * (pieces // step + 1)) - 1) // ((1 << step) - 1)
    return (firsts * ((1 << width) - 1) << at * width) & (1 << pieces) - 1


def ring_neighbours(own: NodeId, others: list[NodeId]) -> list[NodeId]:
    """Return the nodes at distances 1, 2, 4, … from us in both directions, on a ring in name order."""
    ring = sorted({own, *others})
    at = ring.index(own)
    steps = (1 << power for power in range((len(ring) // 2).bit_length()))
    return [ring[(at + way * step) % len(ring)] for step in steps for way in (1, -1) if len(ring) > 1]
