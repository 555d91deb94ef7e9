"""The default transport: spore's bulk protocol over mutual TLS (`node.bulk.fetcher`). It needs only the peer's port."""

from __future__ import annotations

from node.transports.base import Order, TransportContext
from protocol.values import NodeId


class P2pHttp:
    def __init__(self, kit: TransportContext) -> None:
        self._kit = kit

    def missing(self) -> str:
        return ""

    def fetch(self, order: Order, nodes: tuple[NodeId, ...]) -> str:
        return self._kit.fetcher(order, nodes).run()
