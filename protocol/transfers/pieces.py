"""Pieces of a large artifact, as sets of bits: how it is cut, who brings which piece first, who has how much.

A piece is a run of chunks. What several nodes fetch at once is spoken of in pieces, so that what one says of itself is
a few hundred bytes for any size.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from protocol.chunks import chunk_count
from protocol.values import ChunkRange, NodeId

PIECES = 512  # an artifact of up to 32 GiB has at most so many: a set of them is 64 bytes
PIECE_CHUNKS_MAX = 64  # above, pieces stay at 64 MiB, which a slow uplink passes on within seconds


@dataclass(frozen=True, slots=True)
class Layout:
    """How an artifact of so many bytes is cut into pieces: runs of chunks, all of one length but the last.

    All else follows from the size, and is worked out once: whoever fetches asks for it at every step.
    """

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
        """The chunks of so many pieces from this one on."""
        first = piece * self.piece_chunks
        return ChunkRange(first, min(count * self.piece_chunks, self.chunks - first))

    def without(self, missing: Iterable[ChunkRange]) -> int:
        """The pieces of which no chunk is missing."""
        gone = 0
        for stripe in missing:
            if stripe.count:
                first, last = (at // self.piece_chunks for at in (stripe.first, stripe.first + stripe.count - 1))
                gone |= (1 << last + 1) - (1 << first)
        return self.full & ~gone


@dataclass(frozen=True, slots=True)
class PieceOwners:
    """Which fetcher brings a new piece first: into its own domain (`owned`), and from a seed to all (`first`).

    Only fetchers that others can dial are owners. Where a seed's own domain has such, every piece comes there first:
    the rest of the world then asks them, and the source's uplink is left alone.
    """

    owned: dict[NodeId, int]
    first: dict[NodeId, int]

    @classmethod
    def of(cls, domains: dict[NodeId, str], seeded: Iterable[str], pieces: int) -> PieceOwners:
        """`domains` has every owner with its domain; `seeded` are the domains of seeds."""
        root_peers: dict[str, list[NodeId]] = {}
        for node in sorted(domains):
            root_peers.setdefault(domains[node], []).append(node)
        first_in = sorted({*seeded} & root_peers.keys()) or sorted(root_peers)
        owned, first = dict.fromkeys(domains, 0), dict.fromkeys(domains, 0)
        for domain, nodes in root_peers.items():
            period = len(first_in) * len(nodes)
            for at in range(period):
                pieces_of_one = _every(period, at, pieces)
                owned[nodes[at // len(first_in)]] |= pieces_of_one
                if first_in[at % len(first_in)] == domain:
                    first[nodes[at // len(first_in)]] |= pieces_of_one
        return cls(owned, first)


@dataclass(slots=True)
class PieceCounts:
    """Who has how much, counted anew for each round of choices."""

    near: int = 0  # pieces that a fetcher of our domain has
    near_once: int = 0  # those that one of them has
    near_asked: int = 0
    far: int = 0
    far_asked: int = 0
    near_got: int = 0  # as `near`, those who cannot be asked for them included: they were passed on all the same
    far_got: int = 0
    near_seed: bool = False
    near_fetcher: bool = False
    stuck: list[NodeId] | None = None  # owners whose share may never come; None: not looked for yet
    full: bool | None = None  # whether we may bring nothing new; None: not counted yet
    _uncounted: list[int] = field(default_factory=list)
    _planes: list[int] = field(default_factory=list)

    def count(self, have: int) -> None:
        """Add one holder of these pieces. Most rounds never ask for the sum."""
        self._uncounted.append(have)

    @property
    def planes(self) -> list[int]:
        """Bit k of each piece's count of holders: a binary counter for each piece, all of them at once."""
        planes = self._planes
        while self._uncounted:
            have = self._uncounted.pop()
            for at, plane in enumerate(planes):
                planes[at], have = plane ^ have, plane & have
            if have:
                planes.append(have)
        return planes

    def once(self) -> int:
        """Pieces that exactly one other fetcher has."""
        several = 0
        for plane in self.planes[1:]:
            several |= plane
        return self.planes[0] & ~several if self.planes else 0

    def rarest(self, pieces: int) -> int:
        """Of these, those that the fewest fetchers have."""
        for plane in reversed(self.planes):
            pieces = pieces & ~plane or pieces
        return pieces


def _every(period: int, at: int, pieces: int) -> int:
    """The pieces whose number is `at` modulo `period`."""
    times = max(0, -(-(pieces - at) // period))
    return (((1 << period * times) - 1) // ((1 << period) - 1)) << at if times else 0


def swim_state_of(own: NodeId, others: list[NodeId]) -> list[NodeId]:
    """Those at distances 1, 2, 4, … from us, both ways, on a circle in the order of names."""
    swim_state = sorted({own, *others})
    at = swim_state.index(own)
    steps = (1 << power for power in range((len(swim_state) // 2).bit_length()))
    return [swim_state[(at + way * step) % len(swim_state)] for step in steps for way in (1, -1) if len(swim_state) > 1]
