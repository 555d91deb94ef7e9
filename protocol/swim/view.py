"""One node's view of the others, stored as differences from a base that views in one process may share.

In a simulation, ten thousand views share one base. In an agent, every listed host starts as dead at incarnation 0,
which means that it has never connected and must be dialled.

A view's checksum (*fold*) is the XOR of keyed hashes of (node, incarnation) over all live nodes, kept per bucket. Dead
and unknown nodes are equivalent, so reaping does not change it. Neither does a suspicion, which lasts only seconds and
is not flooded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b

from protocol.swim.claims import BUCKETS, Claim, Standing
from protocol.values import NodeId

NODES_MAX = 20_000  # twice the largest fleet simulated; claims about more are ignored and counted

Order = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class Belief:
    """The believed state of one node. `since_ms` is when that state last changed, by our clock."""

    standing: Standing
    incarnation: int
    instance: int = 0
    since_ms: int = 0

    @property
    def order(self) -> Order:
        return (self.incarnation, self.standing, self.instance)

    @property
    def lives(self) -> bool:
        return self.standing <= Standing.SUSPECT


UNHEARD = Belief(Standing.DEAD, 0)  # a listed host that has never connected; any alive claim overrides it


@dataclass(frozen=True, slots=True)
class Base:
    """The immutable initial state of a view, which any number of views can share."""

    entries: Mapping[NodeId, Belief]
    buckets: tuple[tuple[NodeId, ...], ...]
    folds: tuple[int, ...]
    alive: int
    absent: tuple[NodeId, ...]

    @classmethod
    def build(cls, entries: Mapping[NodeId, Belief]) -> Base:
        buckets: list[list[NodeId]] = [[] for _ in range(BUCKETS)]
        folds = [0] * BUCKETS
        for node in sorted(entries):
            buckets[bucket_of(node)].append(node)
            if entries[node].lives:
                folds[bucket_of(node)] ^= _mark(node, entries[node].incarnation)
        absent = tuple(node for node in sorted(entries) if not entries[node].lives)
        return cls(entries, tuple(map(tuple, buckets)), tuple(folds), len(entries) - len(absent), absent)


NOTHING = Base.build({})


class View:
    """The state of every known node. Only `merge`, `list_host` and `forget` change it."""

    __slots__ = ("_absent", "_base", "_entries", "_folds", "_forgotten", "alive", "ignored", "version")

    def __init__(self, base: Base = NOTHING, viewer: NodeId = "") -> None:
        self._base = base
        self._entries: dict[NodeId, Belief] = {}  # differences from the base
        self._forgotten: dict[NodeId, None] = {}  # nodes of the base that were reaped
        self._absent: dict[NodeId, None] = dict.fromkeys(base.absent)
        self._folds = list(base.folds)
        self.alive = base.alive
        self.ignored = 0  # claims about nodes beyond the bound
        self.version = 0  # incremented when the set of live nodes changes
        self._leave_out(viewer)

    def _leave_out(self, viewer: NodeId) -> None:
        """Remove this node from its own membership view, since the shared initial state includes it."""
        entry = self._base.entries.get(viewer)
        if entry is not None:
            self.alive -= entry.lives
            if entry.lives:
                self._folds[bucket_of(viewer)] ^= _mark(viewer, entry.incarnation)
            self.forget(viewer)

    def get(self, node: NodeId) -> Belief | None:
        entry = self._entries.get(node)
        if entry is None and node not in self._forgotten:
            entry = self._base.entries.get(node)
        return entry

    def lives(self, node: NodeId) -> bool:
        entry = self._entries.get(node)  # `get`, inlined because ring walks call this most often
        if entry is None and node not in self._forgotten:
            entry = self._base.entries.get(node)
        return entry is not None and entry.standing <= Standing.SUSPECT

    def says(self, claim: Claim) -> bool:
        """Whether a membership update matches our view already. A suspicion never does: it may add an accuser."""
        entry = self.get(claim.node)
        return (
            entry is not None
            and claim.standing is not Standing.SUSPECT
            and entry.incarnation == claim.incarnation
            and entry.standing is claim.standing
            and entry.instance == claim.instance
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
        entry = self.get(node)
        if entry is None or entry.incarnation == 0:
            return None
        standing = Standing.ALIVE if entry.standing is Standing.SUSPECT else entry.standing
        return Claim(node, standing, entry.incarnation, entry.instance)

    def merge(self, claim: Claim, now_ms: int) -> tuple[Belief | None, Belief] | None:
        """Apply a membership update if it overrides our entry, and return (before, after), or else None.

        Only an "alive" update adds an unknown node, so that forgotten nodes do not return as dead entries.
        """
        old = self.get(claim.node)
        if old is not None and old.order >= (claim.incarnation, claim.standing, claim.instance):
            return None
        if old is None and (claim.standing is not Standing.ALIVE or not self._has_space()):
            return None
        since_ms = old.since_ms if old is not None and old.standing is claim.standing else now_ms
        new = Belief(claim.standing, claim.incarnation, claim.instance, since_ms)
        self._set(claim.node, old, new)
        return old, new

    def list_host(self, node: NodeId) -> None:
        """Add a host from the hosts file as dead if it is unknown, so that it is dialled."""
        if self.get(node) is None and self._has_space():
            self._set(node, None, UNHEARD)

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
        self._entries[node] = new
        self._forgotten.pop(node, None)
        lived = old is not None and old.lives
        if old is not None and lived:
            self._folds[bucket_of(node)] ^= _mark(node, old.incarnation)
        if new.lives:
            self._folds[bucket_of(node)] ^= _mark(node, new.incarnation)
        if lived == new.lives and old is not None:
            return
        self.version += 1
        self.alive += new.lives - lived
        if new.lives:
            self._absent.pop(node, None)
        else:
            self._absent[node] = None

    def folds(self, own: Claim) -> tuple[int, ...]:
        """Return the membership checksum of each hash bucket, including this node's own entry."""
        folds = list(self._folds)
        if own.standing is Standing.ALIVE:
            folds[bucket_of(own.node)] ^= _mark(own.node, own.incarnation)
        return tuple(folds)

    def bucket(self, bucket: int) -> list[Claim]:
        """Return the claims about all nodes in a bucket, including dead ones."""
        nodes = [node for node in self._base.buckets[bucket] if node not in self._forgotten]
        nodes += [n for n in self._entries if n not in self._base.entries and bucket_of(n) == bucket]
        claims = (self.claim(node) for node in nodes)
        return [claim for claim in claims if claim is not None]


def folded(folds: tuple[int, ...]) -> int:
    """Combine the checksums of all buckets."""
    total = 0
    for fold in folds:
        total ^= fold
    return total


@lru_cache(maxsize=1 << 16)  # several times a simulated fleet, whose views all look up the same nodes
def bucket_of(node: NodeId) -> int:
    return blake2b(node.encode(), digest_size=8, person=b"spore.bucket").digest()[0] % BUCKETS


@lru_cache(maxsize=1 << 16)
def _mark(node: NodeId, incarnation: int) -> int:
    content = f"{node}\0{incarnation}".encode()
    return int.from_bytes(blake2b(content, digest_size=8, person=b"spore.alive").digest(), "big")
