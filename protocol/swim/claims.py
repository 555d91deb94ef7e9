"""Claims (SWIM's membership updates), the messages that carry them, and the outputs of `Swim`.

Claims about one node are ordered by (incarnation, state, instance). The greater one wins regardless of sender and
arrival order, so all nodes that receive the same claims agree. Only a node itself raises its incarnation.

| message | sent by | answered by |
|---|---|---|
| Ping | a ring predecessor, or a helper on its behalf | Ack |
| Ack | the probed node, or a helper for it | nothing |
| PingRequest | a prober that got no answer, to a few helpers | Ack, or Nack if the helper got no answer either |
| Claims | a node whose view changed, to its ring neighbours | nothing, or newer claims |
| Questions | a node with death reports from a returning node, to its ring neighbours | Claims, from nodes that know |
| ViewChecksum | one side of a new session, and periodically to any peer | ViewBuckets if the checksums differ |
| ViewBuckets | a node that received a different checksum | ViewPage |
| ViewPage | a node that received different buckets; then the other side | ViewPage, if `wanted` is set |
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from protocol.values import NodeId

REFUTATION_BITS = 20  # low bits of an incarnation: a million refutations per run, 2^43 runs in SQLite's integers
PIGGYBACK_MAX = 8  # claims carried by a probe: with 50 bytes each they fit the packet that goes anyway
PROBE_CLAIMS_MAX: int = PIGGYBACK_MAX + 1  # one more, about the receiver or the sender itself
PAGE_CLAIMS_MAX = 500  # claims per message: about 25 kB, under a millisecond of CPU on either side
BUCKETS = 64  # a single difference among 10,000 nodes exchanges 156 claims a side, not 10,000


class Standing(enum.IntEnum):
    """A node's SWIM state. At the same incarnation, a greater value overrides a smaller one."""

    ALIVE = 0
    SUSPECT = 1  # it did not answer, but counts as alive until the suspicion times out
    DEAD = 2
    LEFT = 3  # it said goodbye


@dataclass(frozen=True, slots=True)
class Claim:
    """A membership update. `instance` tells apart two machines with one identity (0: unknown).

    `by` is set only in suspicions, and names the node that got no answer. Different accusers confirm each other.
    """

    node: NodeId
    standing: Standing
    incarnation: int
    instance: int = 0
    by: NodeId = ""


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe. The `Ack` repeats `number`."""

    number: int
    claims: tuple[Claim, ...] = ()


@dataclass(frozen=True, slots=True)
class Ack:
    """Answers the `Ping` or `PingRequest` with this number: the probed node is alive."""

    number: int
    claims: tuple[Claim, ...] = ()


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks a helper to probe `target`, and to include `claims` about the target in its `Ping`."""

    number: int
    target: NodeId
    claims: tuple[Claim, ...] = ()


@dataclass(frozen=True, slots=True)
class Nack:
    """A node asked to probe indirectly got no answer either, which shows that the requester is not cut off."""

    number: int


@dataclass(frozen=True, slots=True)
class Claims:
    """New or corrected claims, at most `PAGE_CLAIMS_MAX`."""

    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class Questions:
    """Asks peers to verify death reports from a node that has just returned. At most `PAGE_CLAIMS_MAX`."""

    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class ViewChecksum:
    """The XOR of 64-bit hashes of all nodes that the sender believes to be alive."""

    fold: int


@dataclass(frozen=True, slots=True)
class ViewBuckets:
    """The checksums of the sender's membership view, one per hash bucket of nodes."""

    folds: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ViewPage:
    """The sender's membership updates for the buckets that differ. `wanted` requests buckets in return."""

    claims: tuple[Claim, ...]
    wanted: tuple[int, ...] = ()


Message = Ping | Ack | PingRequest | Nack | Claims | Questions | ViewChecksum | ViewBuckets | ViewPage


@dataclass(frozen=True, slots=True)
class Say:
    """Send a message over the open session with `peer`."""

    peer: NodeId
    message: Message


@dataclass(frozen=True, slots=True)
class NeedSession:
    """Dial `node`. This is repeated each tick while the session is missing, so the dialler needs its own backoff."""

    node: NodeId
    why: str


@dataclass(frozen=True, slots=True)
class Changed:
    """A node's state has changed. `old` is None for a new node, and `new` is None for a reaped one."""

    node: NodeId
    old: Standing | None
    new: Standing | None
    incarnation: int
    why: str


@dataclass(frozen=True, slots=True)
class Twin:
    """Another machine runs with this node's identity. If `yields` is set, this machine must stop now."""

    instance: int
    yields: bool
    why: str


@dataclass(frozen=True, slots=True)
class Verdict:
    """The decision whether a second instance of a connected peer is admitted, and if not, why."""

    peer: NodeId
    instance: int
    admitted: bool
    why: str = ""


@dataclass(frozen=True, slots=True)
class Wake:
    """Asks the caller to call `Swim.wake` at this time, to send the next batch of membership updates."""

    at_ms: int


Output = Say | NeedSession | Changed | Twin | Verdict | Wake


def first_incarnation(boot: int) -> int:
    """Return a run's first incarnation, which is above those of all runs with smaller boot numbers."""
    return boot << REFUTATION_BITS
