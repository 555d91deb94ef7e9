"""Rules for speculative uploads, which send the chunks of a file while it is still being written.

Placement ranks stores by digest, which a growing file lacks. A hash of the name ranks them instead, both for the
speculative upload and for the finished artifact, whose record contains that hash. All nodes must rank alike, because a
store that considers itself selected fetches unasked. Eligibility, domains and roles apply as usual. A speculative
upload never counts as a copy and is never written to the WAL.

The origin hashes the whole file again after its close, because writers patch headers and no stat says where.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from protocol.context import Context
from protocol.fleet import GIB, Kind
from protocol.gossip.members import Membership
from protocol.placement.ranking import pool, targets, wanted_by_role
from protocol.values import Digest, NodeId

LEASE_SECONDS = 60.0  # a receiver keeps the chunks this long without contact; one takes 16 s at the lowest limit
SAMPLE_CHUNKS = 32  # compared to match a speculative upload to a file of an artifact
SAMPLE_BYTES = 4096  # from the middle of a chunk
ALIKE_SHARE = 0.75  # share of equal bytes; fully retrained weights keep about half (their exponents)
FOLLOWERS_MAX = (
    6  # each costs the origin a connection; further nodes fetch from nine holders, so little from the origin
)
WASTE_BYTES_MAX = GIB  # no speculative upload starts while this many wasted bytes are outstanding
FORGIVEN_BYTES_PER_SECOND = GIB / 3600  # so a program that never finishes a file wastes 1 GiB per hour


def rank_alias(name: str) -> str:
    return blake2b(name.encode(), digest_size=8, person=b"spore stand-in").hexdigest()


def are_alike(before: bytes, now: bytes) -> bool:
    """Whether samples from the same offsets of two saves are so similar that a delta will be much smaller."""
    equal = sum(old == new for old, new in zip(before, now, strict=False))
    return bool(now) and equal >= ALIKE_SHARE * len(now)


def is_like(sent: Mapping[int, Digest], leaves: Sequence[Digest]) -> bool:
    """Whether most of a sample of the chunks sent in advance match the finished file's chunk digests, `leaves`."""
    sample = list(sent)[:: len(sent) // SAMPLE_CHUNKS + 1]
    return 2 * sum(index < len(leaves) and leaves[index] == sent[index] for index in sample) > len(sample)


def proved(sent: Mapping[int, Digest], leaves: Sequence[Digest]) -> list[int]:
    """Return the indexes of the sent chunks that match the final file. Its writer may have rewritten any of them."""
    return [index for index, leaf in enumerate(leaves) if sent.get(index) == leaf]


def receivers(ctx: Context, members: Membership, kind: Kind, name: str) -> list[NodeId]:
    """Return the nodes that should receive this file's chunks while it is still being written.

    Returns none if peers cannot dial us: a receiver can reuse those chunks only if it fetches the finished file.
    """
    if not members.own.address:
        return []
    copies = ctx.policy_copies(kind, ctx.node)
    around = pool(rank_alias(name).encode(), members.candidates(ctx.store, kind.name), copies, 0, kind)
    return [candidate.node for candidate in targets(around.candidates, copies, around.domains)]


def followers(ctx: Context, members: Membership, kind: Kind, needed: Sequence[NodeId]) -> list[NodeId]:
    """Return other nodes that will fetch the file because of their role, and to which `needed` receivers may forward.

    They are sorted by domain, so that the chunks enter each domain once.
    """
    if not needed or not (kind.roles or kind.strategy == "broadcast"):
        return []
    others = (each for each in members.candidates(ctx.store, kind.name) if each.node not in needed)
    wanting = sorted((each.domain, each.node) for each in others if wanted_by_role(kind, each.role))
    return [node for _, node in wanting[:FOLLOWERS_MAX]]


@dataclass(slots=True)
class Waste:
    """A leaky bucket of speculatively sent bytes that became part of no artifact. Times are monotonic seconds."""

    _bytes: float = 0.0
    _at_seconds: float = 0.0

    def add(self, size_bytes: int, now_seconds: float) -> None:
        self._bytes, self._at_seconds = self._left(now_seconds) + size_bytes, now_seconds

    def allows_more(self, now_seconds: float) -> bool:
        return self._left(now_seconds) < WASTE_BYTES_MAX

    def _left(self, now_seconds: float) -> float:
        return max(0.0, self._bytes - (now_seconds - self._at_seconds) * FORGIVEN_BYTES_PER_SECOND)
