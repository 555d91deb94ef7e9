"""One node's view of the others: the state and incarnation that it believes each of them to have.

Two nodes must be able to compare their views without sending them. A view therefore keeps a checksum for each hash
bucket of nodes: the XOR of the hashes of (node, incarnation) over the live nodes. Dead and unknown nodes are both left
out, so reaping does not change a checksum. Neither does a suspicion, which lasts only seconds and is not flooded.

A simulation has up to ten thousand views in one process, so each view stores only its differences from a shared base.
In an agent the base is empty, and every listed host starts as `NEVER_CONNECTED`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from protocol.swim.claims import BUCKETS, Claim, Standing
from protocol.values import NodeId

NODES_MAX = 20_000  # twice the largest fleet simulated; claims about more are ignored and counted


@dataclass(frozen=True, slots=True)
class Belief:
    """The believed state of one node."""

    standing: Standing
    incarnation: int  # the highest known incarnation, or 0 if the node has never connected
    instance: int = 0  # the id of the node's run, or 0 if it is unknown
    since_ms: int = 0  # when `standing` last changed, by our clock

    def is_overridden_by(self, claim: Claim) -> bool:
        ours = (self.incarnation, self.standing, self.instance)
        theirs = (claim.incarnation, claim.standing, claim.instance)
        return theirs > ours

    @property
    def is_alive(self) -> bool:
        """Whether the node counts as alive, which a suspect still does."""
        return self.standing <= Standing.SUSPECT


NEVER_CONNECTED = Belief(Standing.DEAD, 0)  # a listed host that has never connected; any alive claim overrides it


class Transition(NamedTuple):
    """The effect of a claim on the belief about one node."""

    old: Belief | None  # None if the node was unknown
    new: Belief

    @property
    def old_standing(self) -> Standing | None:
        return self.old.standing if self.old is not None else None


@dataclass(frozen=True, slots=True)
class Base:
    """The immutable initial state of a view, which any number of views can share."""

    entries: Mapping[NodeId, Belief]  # the belief about each node
    buckets: tuple[tuple[NodeId, ...], ...]  # the nodes in each hash bucket, in name order
    folds: tuple[int, ...]  # the checksum of each hash bucket
    alive: int  # the number of live nodes
    absent: tuple[NodeId, ...]  # the nodes that are dead or have left, in name order

    @classmethod
    def build(cls, entries: Mapping[NodeId, Belief]) -> Base:
        buckets: list[list[NodeId]] = [[] for _ in range(BUCKETS)]
        checksums = [0] * BUCKETS
        absent: list[NodeId] = []
        for node in sorted(entries):
            belief = entries[node]
            bucket = bucket_of(node)
            buckets[bucket].append(node)
            if belief.is_alive:
                checksums[bucket] ^= _node_hash(node, belief.incarnation)
            else:
                absent.append(node)
        alive = len(entries) - len(absent)
        return cls(entries, tuple(map(tuple, buckets)), tuple(checksums), alive, tuple(absent))


NOTHING = Base.build({})


class View:
    """The state of every known node. Only `merge`, `list_host` and `forget` change it."""

    __slots__ = ("_absent", "_base", "_checksums", "_entries", "_forgotten", "alive", "ignored", "version")

    def __init__(self, base: Base = NOTHING, viewer: NodeId = "") -> None:
        self._base = base
        self._entries: dict[NodeId, Belief] = {}  # the beliefs that differ from the base
        self._forgotten: dict[NodeId, None] = {}  # nodes of the base that were reaped
        self._absent: dict[NodeId, None] = dict.fromkeys(base.absent)  # the nodes that are dead or have left
        self._checksums = list(base.folds)  # by hash bucket, without this node
        self.alive = base.alive  # the number of other live nodes
        self.ignored = 0  # the number of claims that were dropped because of `NODES_MAX`
        self.version = 0  # incremented when the set of live nodes changes
        self._remove_viewer(viewer)

    def _remove_viewer(self, viewer: NodeId) -> None:
        """Remove this node from its own view, since a shared base includes it."""
        belief = self._base.entries.get(viewer)
        if belief is None:
            return
        if belief.is_alive:
            self.alive -= 1
        self._toggle_in_checksum(viewer, belief)
        self.forget(viewer)

    def get(self, node: NodeId) -> Belief | None:
        belief = self._entries.get(node)
        if belief is None and node not in self._forgotten:
            belief = self._base.entries.get(node)
        return belief

    def is_alive(self, node: NodeId) -> bool:
        belief = self._entries.get(node)  # `get`, inlined because ring walks call this most often
        if belief is None and node not in self._forgotten:
            belief = self._base.entries.get(node)
        return belief is not None and belief.standing <= Standing.SUSPECT

    def matches(self, claim: Claim) -> bool:
        """Whether a membership update matches our view already. A suspicion never does: it may add an accuser."""
        belief = self.get(claim.node)
        return (
            belief is not None
            and claim.standing is not Standing.SUSPECT
            and belief.incarnation == claim.incarnation
            and belief.standing is claim.standing
            and belief.instance == claim.instance
        )

    def absent(self) -> dict[NodeId, None]:
        """Return the known nodes that are not alive, in the order in which they went down. Do not modify the result."""
        return self._absent

    def differences(self) -> int:
        """Return the number of entries that this view stores in addition to the shared base."""
        return len(self._entries)

    def nodes(self) -> Iterator[NodeId]:
        yield from (node for node in self._base.entries if node not in self._forgotten)
        yield from (node for node in self._entries if node not in self._base.entries)

    def claim(self, node: NodeId) -> Claim | None:
        """Return the claim that we gossip about a node. A suspect is reported as alive."""
        belief = self.get(node)
        if belief is None or belief.incarnation == 0:
            return None
        standing = Standing.ALIVE if belief.standing is Standing.SUSPECT else belief.standing
        return Claim(node, standing, belief.incarnation, belief.instance)

    def merge(self, claim: Claim, now_ms: int) -> Transition | None:
        """Apply a claim if it overrides our belief. Returns None if the view has not changed."""
        old = self.get(claim.node)
        since_ms = now_ms
        if old is None:
            # Only a live node is added, so that reaped nodes do not return as dead entries.
            if claim.standing is not Standing.ALIVE or not self._has_space():
                return None
        elif not old.is_overridden_by(claim):
            return None
        elif old.standing is claim.standing:
            since_ms = old.since_ms
        new = Belief(claim.standing, claim.incarnation, claim.instance, since_ms)
        self._set(claim.node, old, new)
        return Transition(old, new)

    def list_host(self, node: NodeId) -> None:
        """Add a host from the hosts file as dead if it is unknown, so that it is dialled."""
        if self.get(node) is None and self._has_space():
            self._set(node, None, NEVER_CONNECTED)

    def forget(self, node: NodeId) -> None:
        """Remove a dead node from the view."""
        self._entries.pop(node, None)
        self._absent.pop(node, None)
        if node in self._base.entries:
            self._forgotten[node] = None

    def _has_space(self) -> bool:
        if len(self._base.entries) + len(self._entries) < NODES_MAX:
            return True
        self.ignored += 1
        return False

    def _set(self, node: NodeId, old: Belief | None, new: Belief) -> None:
        """Store a belief, and update the checksums and counts that depend on it."""
        self._entries[node] = new
        self._forgotten.pop(node, None)
        self._toggle_in_checksum(node, new)
        if old is not None:
            self._toggle_in_checksum(node, old)
            if old.is_alive == new.is_alive:
                return
            if old.is_alive:
                self.alive -= 1
        self.version += 1
        if new.is_alive:
            self.alive += 1
            self._absent.pop(node, None)
        else:
            self._absent[node] = None

    def _toggle_in_checksum(self, node: NodeId, belief: Belief) -> None:
        """Add a live node to its bucket's checksum, or remove it. With XOR, both are the same operation."""
        if belief.is_alive:
            self._checksums[bucket_of(node)] ^= _node_hash(node, belief.incarnation)

    def checksums(self, own: Claim) -> tuple[int, ...]:
        """Return the membership checksum of each hash bucket, including this node's own entry."""
        checksums = list(self._checksums)
        if own.standing is Standing.ALIVE:
            checksums[bucket_of(own.node)] ^= _node_hash(own.node, own.incarnation)
        return tuple(checksums)

    def bucket(self, bucket: int) -> list[Claim]:
        """Return the claims about all nodes in a bucket, including dead ones."""
        nodes = [node for node in self._base.buckets[bucket] if node not in self._forgotten]
        nodes += [node for node in self._entries if node not in self._base.entries and bucket_of(node) == bucket]
        claims = (self.claim(node) for node in nodes)
        return [claim for claim in claims if claim is not None]


def combined_checksum(checksums: tuple[int, ...]) -> int:
    """Combine the checksums of all buckets."""
    total = 0
    for checksum in checksums:
        total ^= checksum
    return total


@lru_cache(maxsize=1 << 16)  # several times a simulated fleet, whose views all look up the same nodes
def bucket_of(node: NodeId) -> int:
    return blake2b(node.encode(), digest_size=8, person=b"spore.bucket").digest()[0] % BUCKETS


@lru_cache(maxsize=1 << 16)
def _node_hash(node: NodeId, incarnation: int) -> int:
    content = f"{node}\0{incarnation}".encode()
    return int.from_bytes(blake2b(content, digest_size=8, person=b"spore.alive").digest(), "big")
