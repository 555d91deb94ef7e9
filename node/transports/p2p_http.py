"""Our own bulk protocol: chunk lists and ranges over mutual TLS, each chunk verified (`node.bulk.fetcher`)."""

from __future__ import annotations

from node.bulk.fetcher import Fetcher
from node.transports.base import Order, TransportContext
from protocol.values import NodeId


class P2pHttp:
    """The transport that needs nothing but the peer's port."""

    def __init__(self, kit: TransportContext) -> None:
        self._kit = kit

    def missing(self) -> str:
        return ""

    def fetch(self, order: Order, nodes: tuple[NodeId, ...]) -> str:
        kit = self._kit
        shared = (kit.blobstore, kit.connections, order.meter, order.job, kit.on_wrong_bytes)
        return Fetcher(order.record, nodes, *shared, order.headers).run()
