"""Where the chunks of a file go while it is still being written, which count, and how many may be sent in vain.

Placement ranks stores by the content's digest, which a growing file does not have. So a *stand-in*, made of its name,
ranks them instead: for the guess, and for the artifact that it became, whose record says so. All must rank alike, for a
store that takes itself for one of the first K fetches unasked. Nothing else changes: who is eligible, domains and roles
are as ever, and a guess is no copy, counts for nothing and is never logged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from protocol.context import Context
from protocol.fleet import GIB, Kind
from protocol.gossip.members import Membership
from protocol.placement.ranking import pool, targets
from protocol.values import Digest, NodeId

LEASE_SECONDS = 60.0  # for which a guess is kept without a word of its origin; a chunk takes 16 s at the lowest budget
SAMPLE_CHUNKS = 32  # tell which file of an artifact a guess is, if any
SAMPLE_BYTES = 4096  # from the middle of a chunk
ALIKE_SHARE = 0.75  # of equal bytes; weights that were all trained on keep about half, their exponents
WASTE_BYTES_MAX = GIB  # sent in vain and not yet forgiven; from here on no guess begins
FORGIVEN_BYTES_PER_SECOND = GIB / 3600  # so a program that never finishes a file costs a gibibyte an hour


def stand_in(name: str) -> str:
    return blake2b(name.encode(), digest_size=8, person=b"spore stand-in").hexdigest()


def are_alike(before: bytes, now: bytes) -> bool:
    """Whether two samples, of the same places of two saves, say that the difference will travel for far less."""
    equal = sum(old == new for old, new in zip(before, now, strict=False))
    return bool(now) and equal >= ALIKE_SHARE * len(now)


def is_like(guessed: Mapping[int, Digest], leaves: Sequence[Digest]) -> bool:
    """Whether most of a guess, given by the digests of its chunks at their places, is in a file with this list."""
    sample = list(guessed)[:: len(guessed) // SAMPLE_CHUNKS + 1]
    return 2 * sum(index < len(leaves) and leaves[index] == guessed[index] for index in sample) > len(sample)


def proved(guessed: Mapping[int, Digest], leaves: Sequence[Digest]) -> list[int]:
    """The chunks of a guess that count: its writer may have gone back to any of them."""
    return [index for index, leaf in enumerate(leaves) if guessed.get(index) == leaf]


def receivers(ctx: Context, members: Membership, kind: Kind, name: str) -> list[NodeId]:
    """Who would be offered now what is guessed under this name. Nobody where it would be pushed whole all the same:
    only a receiver that fetches has the chunk list before it says what it lacks."""
    if not members.own.address:
        return []
    copies = ctx.fleet.min_copies(kind, ctx.node)
    around = pool(stand_in(name).encode(), members.candidates(ctx.store, kind.name), copies, 0, kind)
    return [candidate.node for candidate in targets(around.candidates, copies, around.domains)]


@dataclass(slots=True)
class Waste:
    """The bytes that were guessed and became part of no artifact. Time is steady, in seconds."""

    _bytes: float = 0.0
    _at_seconds: float = 0.0

    def add(self, size_bytes: int, now_seconds: float) -> None:
        self._bytes, self._at_seconds = self._left(now_seconds) + size_bytes, now_seconds

    def allows_more(self, now_seconds: float) -> bool:
        return self._left(now_seconds) < WASTE_BYTES_MAX

    def _left(self, now_seconds: float) -> float:
        return max(0.0, self._bytes - (now_seconds - self._at_seconds) * FORGIVEN_BYTES_PER_SECOND)
