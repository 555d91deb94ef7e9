"""The default transport: spore's bulk protocol over mutual TLS (`node.peers.content.fetcher`).

It needs only the peer's port.
"""

from node.peers.transports.base import FetchRequest, Transport
from protocol.values import NodeId


class P2pHttp(Transport):
    def fetch(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> str:
        return self._context.fetcher(request, nodes).run()
