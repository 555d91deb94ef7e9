"""Claims (SWIM's membership updates), the messages that carry them, and the outputs of `Swim`.

Claims arrive late, repeatedly and out of order, and all nodes must still agree. Claims about one node are therefore
ordered by (incarnation, state, instance), and the greater claim wins regardless of its sender.

An *incarnation* is a counter that only the node itself raises, to override earlier claims about it. An *instance* is
the random id of one run of the agent. It distinguishes two machines that run under one name.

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

import enum
from dataclasses import dataclass

from protocol.values import NodeId

REFUTATION_BITS = 20  # low bits of an incarnation: a million refutations per run, 2^43 runs in SQLite's integers
PIGGYBACK_MAX = 8  # claims carried by a probe: with 50 bytes each they fit the packet that goes anyway
PROBE_CLAIMS_MAX: int = PIGGYBACK_MAX + 1  # one more, about the receiver or the sender itself
PAGE_CLAIMS_MAX = 500  # claims per message: about 25 kB, under a millisecond of CPU on either side
BUCKETS = 64  # a single difference among 10,000 nodes exchanges 156 claims a side, not 10,000
NO_PEER: NodeId = ""  # the sender of a claim that this node has concluded itself


class Standing(enum.IntEnum):
    """A node's SWIM state. At the same incarnation, a greater value overrides a smaller one."""

    ALIVE = 0
    SUSPECT = 1  # it did not answer, but counts as alive until the suspicion times out
    DEAD = 2
    LEFT = 3  # it said goodbye


@dataclass(frozen=True, slots=True)
class Claim:
    """A membership update: the statement that a node had a state at an incarnation."""

    node: NodeId  # the subject of the claim
    standing: Standing  # the subject's state
    incarnation: int  # the subject's incarnation to which the state applies
    instance: int = 0  # the subject's instance, or 0 if it is unknown
    by: NodeId = ""  # the accuser in a suspicion, else empty; different accusers confirm each other


@dataclass(frozen=True, slots=True)
class Ping:
    """A direct probe."""

    number: int  # the sender's sequence number, which the `Ack` repeats
    claims: tuple[Claim, ...] = ()  # any accusation against the receiver, and piggybacked updates


@dataclass(frozen=True, slots=True)
class Ack:
    """Confirms that the probed node is alive."""

    number: int  # the sequence number of the `Ping` or `PingRequest`
    claims: tuple[Claim, ...] = ()  # any refutation by the probed node, and piggybacked updates


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks a helper to probe a node that has not answered the sender."""

    number: int  # the sender's sequence number, which the `Ack` or `Nack` repeats
    target: NodeId  # the node to probe
    claims: tuple[Claim, ...] = ()  # any accusation against the target, which the helper adds to its `Ping`


@dataclass(frozen=True, slots=True)
class Nack:
    """A node asked to probe indirectly got no answer either, which shows that the requester is not cut off."""

    number: int  # the sequence number of the `PingRequest`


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
    """Begins a comparison of two views."""

    fold: int  # the XOR of 64-bit hashes of all nodes that the sender believes to be alive


@dataclass(frozen=True, slots=True)
class ViewBuckets:
    """Answers a `ViewChecksum` that differs from the sender's."""

    folds: tuple[int, ...]  # the checksum of each hash bucket of the sender's view


@dataclass(frozen=True, slots=True)
class ViewPage:
    """Carries the part of the sender's view in which two views differ."""

    claims: tuple[Claim, ...]  # the claims about the nodes in the differing buckets
    wanted: tuple[int, ...] = ()  # the buckets that the receiver should send in return


Message = Ping | Ack | PingRequest | Nack | Claims | Questions | ViewChecksum | ViewBuckets | ViewPage


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send a message over the open session with `peer`."""

    peer: NodeId
    message: Message


@dataclass(frozen=True, slots=True)
class NeedSession:
    """Dial `node`. This is repeated each tick while the session is missing, so the dialler needs its own backoff."""

    node: NodeId
    why: str  # the purpose of the session


@dataclass(frozen=True, slots=True)
class Changed:
    """A node's state has changed in our view."""

    node: NodeId
    old: Standing | None  # None if the node was unknown
    new: Standing | None  # None if the node was reaped from the view
    incarnation: int  # the node's incarnation after the change
    why: str  # the cause, for the log


@dataclass(frozen=True, slots=True)
class Twin:
    """Another machine runs with this node's identity."""

    instance: int  # the other machine's instance
    yields: bool  # whether this machine must stop now
    why: str  # the error message, with a remedy


@dataclass(frozen=True, slots=True)
class Verdict:
    """The decision whether a second instance of a connected peer is admitted, and if not, why."""

    peer: NodeId
    instance: int  # the instance that wants to connect
    admitted: bool
    why: str = ""  # the reason for a rejection; empty if the instance is admitted


@dataclass(frozen=True, slots=True)
class Wake:
    """Asks the caller to call `Swim.wake` at this time, to send the next batch of membership updates."""

    at_ms: int


Output = SendMessage | NeedSession | Changed | Twin | Verdict | Wake


def first_incarnation(boot: int) -> int:
    """Return a run's first incarnation, which is above those of all runs with smaller boot numbers."""
    return boot << REFUTATION_BITS
