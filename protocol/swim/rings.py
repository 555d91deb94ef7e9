"""Two rings over the nodes, which determine gossip neighbours, probe targets and persistent sessions.

Ring A is ordered by a keyed hash of the node ids. Ring B uses an independent hash and interleaves failure domains, so
that the loss of one domain does not cut a segment out of both. If each node forwards an update once to its next live
node on A and on B, every node receives it twice within about log2 n hops. Two random picks would reach only about 80%.

`Rings` is an immutable function of the member list, shared by all views with the same members. Each walk skips dead
nodes, so a death requires no rebuild.

A node keeps sessions with its k next and k previous live nodes on each ring, where k = log2(n) / 2: about 2 log2 n in
total. Both ends of a pair derive the same answer from the same view. The node with the smaller id dials (`dials`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b

from protocol.values import NodeId

PROBERS = 3  # ring predecessors that probe a node: two can be dead or stalled at once, and the third still does
REACH_MIN = PROBERS  # a prober keeps a session with its targets, however small the fleet
PERSON_A, PERSON_B = b"spore.ring.a", b"spore.ring.b"

Place = tuple[NodeId, str]  # a node and its failure domain
IsAlive = Callable[[NodeId], bool]


@dataclass(frozen=True, slots=True)
class Ring:
    """A cyclic order of nodes. `at` is the inverse of `order`."""

    order: tuple[NodeId, ...]
    at: dict[NodeId, int]

    def walk(self, node: NodeId, count: int, is_alive: IsAlive, step: int = 1) -> list[NodeId]:
        """Return up to `count` live nodes that follow `node` on the ring, or precede it if `step` is -1."""
        start, length = self.at.get(node), len(self.order)
        found: list[NodeId] = []
        if start is None:
            return found
        for distance in range(1, length):
            if len(found) == count:
                break
            other = self.order[(start + step * distance) % length]
            if is_alive(other):
                found.append(other)
        return found


@dataclass(frozen=True, slots=True, eq=False)
class Rings:
    """Both rings of one member list, and how far along them a node keeps sessions."""

    a: Ring
    b: Ring
    reach: int

    @classmethod
    def build(cls, members: Sequence[Place]) -> Rings:
        """The rings of these members, whatever their order; the same object for the same members."""
        return _build(tuple(sorted(dict(members).items())))

    def __len__(self) -> int:
        return len(self.a.order)

    def __contains__(self, node: object) -> bool:
        return node in self.a.at

    def neighbours(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return a node's gossip targets: the next live node on ring A, and the next different one on ring B."""
        first = self.a.walk(node, 1, is_alive)
        second = [other for other in self.b.walk(node, 2, is_alive) if other not in first]
        return (*first, *second[:1])

    def beyond(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the second live node on each ring, which misses an update if the first has just died."""
        following = (*self.a.walk(node, 2, is_alive)[1:], *self.b.walk(node, 2, is_alive)[1:])
        return tuple(dict.fromkeys(following))

    def probed_by(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the nodes that `node` probes: its next live nodes on ring A."""
        return tuple(self.a.walk(node, PROBERS, is_alive))

    def probers(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the nodes that probe `node`: its previous live nodes on ring A."""
        return tuple(self.a.walk(node, PROBERS, is_alive, step=-1))

    def session_peers(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the peers with which `node` keeps sessions, in name order. Symmetric if both have the same view."""
        peers: dict[NodeId, None] = {}
        for ring in (self.a, self.b):
            for step in (1, -1):
                peers.update(dict.fromkeys(ring.walk(node, self.reach, is_alive, step)))
        return tuple(sorted(peers))


def dials(own: NodeId, peer: NodeId) -> bool:
    """Whether this node should dial first. The peer dials too if no session appears."""
    return own < peer


def reach_of(members: int) -> int:
    """Return how many sessions a node keeps per direction on each of the two rings: about 2 log2 n in total."""
    return max(REACH_MIN, members.bit_length() // 2)


@lru_cache(maxsize=64)  # views in one process: one in an agent; in a simulation, as many as differ at a time
def _build(members: tuple[Place, ...]) -> Rings:
    domains = dict(members)
    order_a = sorted(domains, key=lambda node: _position(node, PERSON_A))
    order_b = _interleave(sorted(domains, key=lambda node: _position(node, PERSON_B)), domains)
    return Rings(_ring(order_a), _ring(order_b), reach_of(len(domains)))


def _ring(order: Sequence[NodeId]) -> Ring:
    return Ring(tuple(order), {node: at for at, node in enumerate(order)})


def _position(node: NodeId, person: bytes) -> bytes:
    return blake2b(node.encode(), digest_size=16, person=person).digest()


def _interleave(order: Sequence[NodeId], domains: dict[NodeId, str]) -> list[NodeId]:
    """Reorder nodes so that neighbours on the ring are in different domains where possible.

    A node in the domain just used waits until another domain has been placed, so all waiting nodes share one domain.
    Those still waiting at the end fill earlier gaps. Only a domain with more than half of all nodes ends up adjacent to
    itself, which is unavoidable. The last node to wait is placed first, so adding or removing a node moves few others.
    """
    laid: list[NodeId] = []
    waiting: list[NodeId] = []
    for node in order:
        if laid and domains[laid[-1]] == domains[node]:
            waiting.append(node)
            continue
        laid.append(node)
        if waiting and domains[waiting[-1]] != domains[node]:
            laid.append(waiting.pop())
    if len(laid) > 2 and domains[laid[0]] == domains[laid[-1]]:
        last = laid.pop()  # it has the first node's domain, and may differ from the waiting ones
        laid = _into_gaps(laid, [last], domains)
    return _into_gaps(laid, waiting, domains)


def _into_gaps(laid: list[NodeId], waiting: list[NodeId], domains: dict[NodeId, str]) -> list[NodeId]:
    """Insert nodes of one failure domain into the ring between nodes of other domains; spread the rest evenly."""
    if not waiting:
        return laid
    domain, left = domains[waiting[0]], deque(reversed(waiting))
    spread: list[NodeId] = []
    for at, node in enumerate(laid):
        spread.append(node)
        following = laid[(at + 1) % len(laid)]
        if left and domains[node] != domain and domains[following] != domain:
            spread.append(left.popleft())
    if not left:
        return spread
    beside = sum(domains[node] == domain for node in spread)
    share, extra = divmod(len(left), max(1, beside))
    result: list[NodeId] = []
    for node in spread:
        result.append(node)
        if domains[node] == domain:
            result.extend(left.popleft() for _ in range(share + (extra > 0)))
            extra -= 1
    return [*result, *left]
