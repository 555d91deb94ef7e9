"""Decides who sends the chunks of a speculative upload to each receiver, so that the origin sends them once.

The receivers form a chain. The origin sends to the first, and each forwards to the next. A receiver joins when it has
accepted the upload, so one that is unreachable or full delays nobody. If a receiver cannot be fed by its predecessor,
the origin sends to it directly, unless it is only a *follower*: a node that wants the artifact but is not needed for
its durability. Followers come last.
"""

from collections.abc import Sequence

from protocol.values import NodeId


class Chain:
    """The receivers of one upload. Each receiver's sender thread reports on that receiver, and any thread may ask.

    There is no lock: each update is one operation on a dictionary or set, and a stale answer costs a few chunks.
    """

    def __init__(self) -> None:
        self.followers: Sequence[NodeId] = ()
        self._joined: dict[NodeId, None] = {}  # in order of arrival
        self._left: set[NodeId] = set()
        self._broken: set[tuple[NodeId, NodeId]] = set()

    def join(self, node: NodeId) -> None:
        self._joined[node] = None

    def leave(self, node: NodeId) -> None:
        """Record that a receiver has rejected, dropped or used the upload. It never joins again."""
        self._left.add(node)

    def has_left(self, node: NodeId) -> bool:
        return node in self._left

    def cut(self, node: NodeId, successor: NodeId) -> None:
        """Record that a receiver has failed to forward to its successor."""
        self._broken.add((node, successor))

    def successor(self, node: NodeId) -> NodeId:
        """Return the receiver to which `node` should forward, or ""."""
        links = self._links()
        following = links[links.index(node) + 1 :] if node in links else []
        return following[0] if following and (node, following[0]) not in self._broken else ""

    def is_direct(self, node: NodeId) -> bool:
        """Whether this node must send the chunks to a receiver itself."""
        return node not in self.followers and all(self.successor(other) != node for other in self._links())

    def _links(self) -> list[NodeId]:
        joined, followers = dict(self._joined), self.followers
        ordered = [*(node for node in joined if node not in followers), *followers]
        return [node for node in ordered if node in joined and node not in self._left]
