"""A guest's view of which members are alive: it believes what members report, and never probes or accuses.

Members ignore a guest's SWIM messages, so a node that a guest had declared dead could never refute that.
"""

from __future__ import annotations

from collections.abc import Iterable

from protocol.swim.claims import Changed, Claim, Claims, Message, Output, Standing, Verdict
from protocol.swim.machine import Swim
from protocol.values import NodeId


class GuestView(Swim):
    __slots__ = ()

    def kept(self) -> tuple[NodeId, ...]:
        return ()

    def neighbours(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self.swim_state.sessions))

    def beyond(self) -> tuple[NodeId, ...]:
        return ()

    def tick(self, now_ms: int, lag_ms: int = 0) -> list[Output]:
        return []

    def leave(self, now_ms: int) -> list[Output]:
        return []

    def on_dial_failed(self, peer: NodeId, now_ms: int) -> list[Output]:
        return []

    def session_up(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        self.swim_state.opened(peer, instance)
        return self.on_claims((Claim(peer, Standing.ALIVE, incarnation, instance),), now_ms)

    def session_down(self, peer: NodeId, now_ms: int) -> list[Output]:
        """After the last session, no member is known to be alive. The next session reports them all again."""
        self.swim_state.closed(peer)
        living = [] if self.swim_state.sessions else [node for node in self.view.nodes() if self.view.lives(node)]
        outputs = self.on_claims((self._dead(node) for node in living), now_ms)
        for node in living:
            self.view.forget(node)
        return outputs

    def _dead(self, node: NodeId) -> Claim:
        belief = self.view.get(node)
        return Claim(node, Standing.DEAD, belief.incarnation if belief else 0)

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        return [Verdict(peer, instance, True)]

    def on_message(self, peer: NodeId, message: Message, now_ms: int) -> list[Output]:
        return self.on_claims(message.claims, now_ms) if isinstance(message, Claims) else []

    def on_claims(self, claims: Iterable[Claim], now_ms: int) -> list[Output]:
        outputs: list[Output] = []
        why = "reported by a member" if self.swim_state.sessions else "this guest is connected to no member"
        for claim in claims:
            changed = None if claim.node == self.swim_state.node else self.view.merge(claim, now_ms)
            if changed is not None:
                old, new = changed
                outputs.append(Changed(claim.node, old.standing if old else None, new.standing, new.incarnation, why))
        return outputs
