"""Two rings over the nodes, which determine gossip neighbours, probe targets and persistent sessions.

A node cannot keep a session with every member of a large cluster, but its updates must reach them all. All nodes
therefore compute the same two cyclic orders of the members, and each node talks to those near it.

Ring A is ordered by a keyed hash of the node ids. Ring B uses an independent hash and interleaves failure domains, so
that the loss of one domain does not cut a segment out of both. If each node forwards an update once to its next live
node on A and on B, every node receives it twice within about log2 n hops. Two random picks would reach only about 80%.

`Rings` is an immutable function of the member list, shared by all views with the same members. Each walk skips dead
nodes, so a death requires no rebuild.

A node keeps sessions with its k next and k previous live nodes on each ring, where k = log2(n) / 2: about 2 log2 n in
total. Both ends of a pair derive the same answer from the same view. The node with the smaller id dials first.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b

from protocol.values import NodeId

PROBERS = 3  # ring predecessors that probe a node: two can be dead or stalled at once, and the third still does
REACH_MIN = PROBERS  # a prober keeps a session with its targets, however small the fleet
PERSON_A = b"spore.ring.a"  # BLAKE2b personalizations, which make the two orders independent
PERSON_B = b"spore.ring.b"

NodeAndDomain = tuple[NodeId, str]  # a node and its failure domain
IsAlive = Callable[[NodeId], bool]


@dataclass(frozen=True, slots=True)
class Ring:
    """A cyclic order of nodes."""

    order: tuple[NodeId, ...]  # the first node follows the last
    index: dict[NodeId, int]  # each node's position in `order`

    def walk(self, node: NodeId, count: int, is_alive: IsAlive, step: int = 1) -> list[NodeId]:
        """Return up to `count` live nodes that follow `node` on the ring, or precede it if `step` is -1."""
        start = self.index.get(node)
        length = len(self.order)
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

    a: Ring  # ordered by hash; it carries probes and gossip
    b: Ring  # interleaves failure domains; it carries gossip
    reach: int  # the number of sessions that a node keeps in each direction of each ring

    @classmethod
    def build(cls, members: Sequence[NodeAndDomain]) -> Rings:
        """Return the rings of these members. The result is cached, and does not depend on the members' order."""
        domains = dict(members)
        return _build(tuple(sorted(domains.items())))

    def __len__(self) -> int:
        return len(self.a.order)

    def __contains__(self, node: object) -> bool:
        return node in self.a.index

    def neighbours(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return a node's gossip targets: the next live node on ring A, and the next different one on ring B."""
        first = self.a.walk(node, 1, is_alive)
        second = [other for other in self.b.walk(node, 2, is_alive) if other not in first]
        return (*first, *second[:1])

    def second_neighbours(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the second live node on each ring, which misses an update if the first has just died."""
        second_on_a = self.a.walk(node, 2, is_alive)[1:]
        second_on_b = self.b.walk(node, 2, is_alive)[1:]
        return tuple(dict.fromkeys(second_on_a + second_on_b))

    def probe_targets(self, node: NodeId, is_alive: IsAlive) -> tuple[NodeId, ...]:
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


def dials_first(own: NodeId, peer: NodeId) -> bool:
    """Whether this node should dial first. The peer dials too if no session appears."""
    return own < peer


def reach_of(members: int) -> int:
    """Return how many sessions a node keeps per direction on each of the two rings: about 2 log2 n in total."""
    return max(REACH_MIN, members.bit_length() // 2)


@lru_cache(maxsize=64)  # views in one process: one in an agent; in a simulation, as many as differ at a time
def _build(members: tuple[NodeAndDomain, ...]) -> Rings:
    domains = dict(members)
    order_a = sorted(domains, key=lambda node: _position(node, PERSON_A))
    hashed_b = sorted(domains, key=lambda node: _position(node, PERSON_B))
    order_b = _interleave(hashed_b, domains)
    return Rings(_ring(order_a), _ring(order_b), reach_of(len(domains)))


def _ring(order: Sequence[NodeId]) -> Ring:
    return Ring(tuple(order), {node: index for index, node in enumerate(order)})


def _position(node: NodeId, person: bytes) -> bytes:
    return blake2b(node.encode(), digest_size=16, person=person).digest()


def _interleave(order: Sequence[NodeId], domains: dict[NodeId, str]) -> list[NodeId]:
    """Reorder nodes so that neighbours on the ring are in different domains where possible.

    A node in the domain just used waits until another domain has been placed, so all waiting nodes share one domain.
    Those still waiting at the end fill earlier gaps. Only a domain with more than half of all nodes ends up adjacent to
    itself, which is unavoidable. The last node to wait is placed first, so adding or removing a node moves few others.
    """
    placed: list[NodeId] = []
    waiting: list[NodeId] = []
    for node in order:
        if placed and domains[placed[-1]] == domains[node]:
            waiting.append(node)
            continue
        placed.append(node)
        if waiting and domains[waiting[-1]] != domains[node]:
            placed.append(waiting.pop())
    if len(placed) > 2 and domains[placed[0]] == domains[placed[-1]]:
        last = placed.pop()  # it has the first node's domain, and may differ from the waiting ones
        placed = _into_gaps(placed, [last], domains)
    return _into_gaps(placed, waiting, domains)


def _into_gaps(placed: list[NodeId], waiting: list[NodeId], domains: dict[NodeId, str]) -> list[NodeId]:
    """Insert nodes of one failure domain into the ring between nodes of other domains; spread the rest evenly."""
    if not waiting:
        return placed
    domain = domains[waiting[0]]
    remaining = deque(reversed(waiting))
    spread: list[NodeId] = []
    for index, node in enumerate(placed):
        spread.append(node)
        following = placed[(index + 1) % len(placed)]
        if remaining and domains[node] != domain and domains[following] != domain:
            spread.append(remaining.popleft())
    if not remaining:
        return spread

    # All gaps are used, so each placed node of the domain is followed by an equal share of the remaining nodes.
    placed_in_domain = sum(domains[node] == domain for node in spread)
    share, extra = divmod(len(remaining), max(1, placed_in_domain))
    result: list[NodeId] = []
    for node in spread:
        result.append(node)
        if domains[node] == domain:
            count = share + 1 if extra > 0 else share
            result.extend(remaining.popleft() for _ in range(count))
            extra -= 1
    return [*result, *remaining]
