"""Why nodes cannot be reached from here, with the address that was dialled: a wrong port, a firewall, a clock."""

from __future__ import annotations

from collections.abc import Callable

from protocol.effects import Report
from protocol.values import NodeId

REFUSALS = frozenset({"closed", "foreign"})


class Unreached:
    """Of the last dial to each node that failed. Reported when it changes: dialling never ends."""

    def __init__(self, report: Callable[[Report], None]) -> None:
        self._report = report
        self.why: dict[NodeId, str] = {}  # one sentence for each member at most
        self._reasons: dict[NodeId, str] = {}

    def failed(self, peer: NodeId, address: str, why: str, reason: str) -> None:
        """`reason`: of `HandshakeFault`, or nothing."""
        self._reasons[peer] = reason
        message = why if address in why else f"{address}: {why}"
        if self.why.get(peer) != message:
            self.why[peer] = message
            self._report(Report("warning", "unreachable", f"{peer} cannot be reached: {message}"))

    def reached(self, peer: NodeId) -> None:
        self.why.pop(peer, None)
        self._reasons.pop(peer, None)

    def refusing(self) -> list[NodeId]:
        """Those that are there, and do not accept our certificate, or have one of an authority that we do not know."""
        return sorted(peer for peer, reason in self._reasons.items() if reason in REFUSALS)
