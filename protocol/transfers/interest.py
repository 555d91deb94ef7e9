"""Tells gossip how soon this node needs the routine rows that it could batch. Implements `gossip.rumors.Interest`."""

from protocol.transfers.inbound import Inbound
from protocol.values import Holding, Rows


class RowInterest:
    def __init__(self, inbound: Inbound) -> None:
        self._inbound = inbound

    def awaits(self, holding: Holding) -> bool:
        return self._inbound.policy.backlog.awaits(holding.digest) or self._inbound.swarms.awaits(holding.digest)

    def wants(self, rows: Rows) -> bool:
        inbound = self._inbound
        if any(map(inbound.policy.wants, rows.records)):
            return True
        return any(holding.digest in inbound.wanted for holding in rows.holdings)
