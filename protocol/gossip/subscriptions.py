"""Chooses the hubs from which a node behind NAT gets new rows.

Two nodes without an address cannot connect, so gossip along the rings skips them. A *hub*, which is a node with an
address, instead sends its updates to every such node that connects to it.

A player uploads to many hubs, and would get each row from all of them. It therefore stays subscribed to only two. It
chooses them itself, because no other node knows which hubs it can reach.
"""

from protocol.gossip.anti_entropy import AntiEntropy
from protocol.messages import Hello, Subscribe
from protocol.values import NodeId


class Subscriptions:
    def __init__(self, anti_entropy: AntiEntropy) -> None:
        self.anti_entropy = anti_entropy
        self.ctx = anti_entropy.ctx
        self.members = anti_entropy.members
        self._swim = self.members.swim.state
        self._hubs: dict[NodeId, bool] = {}  # the connected hubs, and whether we are subscribed to each

    def session_up(self, peer: NodeId, hello: Hello) -> None:
        """Start a session, in which an end without an address is subscribed to the other."""
        self._hubs.pop(peer, None)
        self._swim.subscribe(peer, not hello.member.address)
        if self._is_behind_nat() and hello.member.address:
            self._hubs[peer] = True

    def on_subscribe(self, peer: NodeId, message: Subscribe) -> None:
        self._swim.subscribe(peer, message.wanted)

    def _is_behind_nat(self) -> bool:
        return not self.members.own.address and self.ctx.scope is None

    def forwards(self, source: NodeId, peer: NodeId) -> bool:
        """Whether to forward rows from `source` to a neighbour. Hubs must not get them back from every subscriber.

        The few subscribers that precede a hub on ring A do forward them, in case the hubs cannot reach each other.
        """
        if source in self._hubs and peer not in self._swim.probe_targets():
            return False
        return peer != source

    def tick(self) -> None:
        """Subscribe to the next hub on each ring, and cancel the other subscriptions."""
        if not self._is_behind_nat():
            self._hubs.clear()
            return
        self._hubs = {hub: wanted for hub, wanted in self._hubs.items() if hub in self.members.sessions}
        live = self._hubs.keys() & self.members.alive.keys()
        chosen = self._swim.rings.neighbours(self.ctx.node, live.__contains__)
        for hub in sorted(live):
            wanted = hub in chosen and self.members.connect(hub)  # which keeps the session open
            if wanted != self._hubs[hub]:
                self._hubs[hub] = wanted
                self.ctx.send(hub, Subscribe(wanted))
                if wanted:
                    self.anti_entropy.poll(hub)  # the former hub may have been silent for a while
