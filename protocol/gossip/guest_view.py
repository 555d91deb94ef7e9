"""A guest's view of which members are alive: it believes what members report, and never probes or accuses.

Members ignore a guest's SWIM messages, so a node that a guest had declared dead could never refute that.
"""

from collections.abc import Iterable

from protocol.swim.claims import Changed, Claim, Claims, Message, Output, Standing, Verdict
from protocol.swim.machine import Swim
from protocol.values import NodeId


class GuestView(Swim):
    """Replaces `Swim` on a guest. It has no position on the rings, and sends no SWIM message."""

    __slots__ = ()

    def session_peers(self) -> tuple[NodeId, ...]:
        return ()

    def neighbours(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self.state.sessions))

    def second_neighbours(self) -> tuple[NodeId, ...]:
        return ()

    def tick(self, now_ms: int) -> list[Output]:
        return []

    def leave(self, now_ms: int) -> list[Output]:
        return []

    def on_dial_failed(self, peer: NodeId, now_ms: int) -> list[Output]:
        return []

    def session_up(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        self.state.session_up(peer, instance)
        return self.on_claims((Claim(peer, Standing.ALIVE, incarnation, instance),), now_ms)

    def session_down(self, peer: NodeId, now_ms: int) -> list[Output]:
        """After the last session, no member is known to be alive. The next session reports them all again."""
        self.state.session_down(peer)
        if self.state.sessions:
            return []
        living = [node for node in self.view.nodes() if self.view.is_alive(node)]
        outputs = self.on_claims((self._death_claim(node) for node in living), now_ms)
        for node in living:
            self.view.forget(node)
        return outputs

    def _death_claim(self, node: NodeId) -> Claim:
        belief = self.view.get(node)
        return Claim(node, Standing.DEAD, belief.incarnation if belief else 0)

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        return [Verdict(peer, instance, admitted=True)]

    def on_message(self, peer: NodeId, message: Message, now_ms: int) -> list[Output]:
        return self.on_claims(message.claims, now_ms) if isinstance(message, Claims) else []

    def on_claims(self, claims: Iterable[Claim], now_ms: int) -> list[Output]:
        outputs: list[Output] = []
        why = "reported by a member" if self.state.sessions else "this guest is connected to no member"
        for claim in claims:
            if claim.node == self.state.node:
                continue
            transition = self.view.merge(claim, now_ms)
            if transition is not None:
                new = transition.new
                outputs.append(Changed(claim.node, transition.old_standing, new.standing, new.incarnation, why))
        return outputs
