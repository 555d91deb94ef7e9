"""Simulated uplinks, which use the agent's egress scheduler with its rate limits and priorities.

A sender requests its next piece when the previous one has left, as the agent's threads do. An independent counter
checks that no five-second window exceeds the rate limit.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from protocol.fleet import Fleet
from protocol.links.egress import RATE_BYTES_PER_SECOND_MIN, Budgets, Egress, Flow, budgets_of
from protocol.values import NodeId
from simulations.checks.oracle import Oracle
from simulations.engine.schedule import Schedule

LINK_BYTES_PER_SECOND = 125_000_000  # 1 Gbit/s, the link speed of a host without a limit
PIECES = 16  # per step at most: enough for a more urgent transfer to overtake
PAUSED_MS = 20  # between checks whether a paused send may resume
WINDOW_MS = 5_000
EXCESS = 1.05  # the allowed ratio to the limit in any window, not counting the current piece


@dataclass(slots=True)
class Send:
    flow: Flow
    left_bytes: int
    piece_bytes: int
    then: Callable[..., None]
    arguments: tuple[Any, ...]
    allow: Callable[[int], bool]  # asked before each piece; False while the send is paused


@dataclass(slots=True)
class Uplink:
    egress: Egress
    asked: dict[int, tuple[Send, int]] = field(default_factory=dict)  # by ticket: (send, piece size)
    sends: int = 0  # in progress
    sent_bytes: int = 0
    wakes_ms: int = -1
    window: deque[tuple[int, int]] = field(default_factory=deque)  # (time, bytes) of the last five seconds
    window_bytes: int = 0


class Uplinks:
    def __init__(
        self, schedule: Schedule, fleet: Fleet, oracle: Oracle, link_bytes_per_second: int = LINK_BYTES_PER_SECOND
    ) -> None:
        self.link_bytes_per_second = link_bytes_per_second
        self.schedule = schedule
        self.fleet = fleet
        self.oracle = oracle
        self.is_exact = False  # use the agent's small pieces; larger ones are faster, but overdraw a slow uplink
        self.slow_links: dict[NodeId, int] = {}  # bytes per second, which the nodes themselves do not know
        self._known: dict[NodeId, Uplink] = {}
        self._sends = 0

    def send(
        self,
        sender: NodeId,
        peer: NodeId,
        size_bytes: int,
        then: Callable[..., None],
        *arguments: Any,
        allow: Callable[[int], bool] = bool,
    ) -> Send:
        host = self.fleet.host(peer)
        self._sends += 1
        flow = Flow(peer, host.provider or "", host.sync_priority, self._sends)
        egress = self._of(sender).egress
        self._of(sender).sends += 1
        piece_bytes = max(egress.piece_bytes(flow), 0 if self.is_exact else -(-size_bytes // PIECES))
        send = Send(flow, max(1, size_bytes), piece_bytes, then, arguments, allow)
        self._ask(sender, send)
        return send

    def under_way(self, sender: NodeId) -> int:
        return self._of(sender).sends

    def sent_bytes(self, sender: NodeId) -> int:
        return self._of(sender).sent_bytes

    def _of(self, sender: NodeId) -> Uplink:
        if sender not in self._known:
            budgets = budgets_of(self.fleet, sender)
            link = self.slow_links.get(sender, self.link_bytes_per_second)
            node = min(budgets.node or link, link)
            self._known[sender] = Uplink(Egress(replace(budgets, node=float(node))))
        return self._known[sender]

    def _ask(self, sender: NodeId, send: Send) -> None:
        uplink = self._of(sender)
        piece_bytes = min(send.left_bytes, send.piece_bytes)
        if not send.allow(piece_bytes):
            self.schedule.after(PAUSED_MS, self._left, sender, send, 0)
            return
        uplink.asked[uplink.egress.ask(send.flow, piece_bytes)] = (send, piece_bytes)
        self._grant(sender)

    def _grant(self, sender: NodeId) -> None:
        uplink, now_ms = self._of(sender), self.schedule.now_ms
        for ticket in uplink.egress.grant(now_ms / 1000):
            send, piece_bytes = uplink.asked.pop(ticket)
            self._account(sender, uplink, piece_bytes)
            # 1 ms early, to request the next piece in time
            leaves_ms = int(piece_bytes * 1000 / self._rate(uplink.egress.budgets, send.flow)) - 1
            self.schedule.after(leaves_ms, self._left, sender, send, piece_bytes)
        wake = uplink.egress.wake_at(now_ms / 1000)
        if wake is not None and uplink.wakes_ms <= now_ms:
            uplink.wakes_ms = max(int(wake * 1000) + 1, now_ms + 1)
            self.schedule.after(uplink.wakes_ms - now_ms, self._grant, sender)

    def _rate(self, budgets: Budgets, flow: Flow) -> float:
        return min(rate for _, rate in budgets.of(flow))

    def _left(self, sender: NodeId, send: Send, piece_bytes: int) -> None:
        send.left_bytes -= piece_bytes
        if send.left_bytes > 0:
            self._ask(sender, send)
        else:
            self._of(sender).sends -= 1
            send.then(*send.arguments)

    def _account(self, sender: NodeId, uplink: Uplink, piece_bytes: int) -> None:
        now_ms = self.schedule.now_ms
        allowed = max(uplink.egress.budgets.node or 0, RATE_BYTES_PER_SECOND_MIN) * WINDOW_MS / 1000 * EXCESS
        while uplink.window and uplink.window[0][0] <= now_ms - WINDOW_MS:
            uplink.window_bytes -= uplink.window.popleft()[1]
        if uplink.window_bytes > allowed:
            self.oracle.violation(f"{sender} sent {uplink.window_bytes} bytes within 5 s, which exceeds its rate limit")
        uplink.window.append((now_ms, piece_bytes))
        uplink.window_bytes += piece_bytes
        uplink.sent_bytes += piece_bytes
