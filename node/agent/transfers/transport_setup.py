"""Builds an agent's transports: failover for downloads, the relay server, and the rsync exporter."""

import asyncio
from typing import TYPE_CHECKING

from node.base.ipc.errors import ApiError
from node.peers.content.breakers import P2P_HTTP
from node.peers.content.client import Connections
from node.peers.transports.base import TransportContext
from node.peers.transports.failover import Failover
from node.peers.transports.relay_server import RelayServer
from node.peers.transports.rsync_export import RsyncExporter
from node.peers.transports.scratch import sweep
from protocol.errors import Code
from protocol.events import Want
from protocol.values import Digest, NodeId, Record, State

if TYPE_CHECKING:
    from node.context.context import AgentContext

SCRATCH = -1  # the reservation number for the files of external programs; the core's transfers start at 1


class TransportSetup:
    """Builds an agent's download failover, relay server and rsync exporter."""

    def __init__(self, context: AgentContext, connections: Connections) -> None:
        self._context = context
        scratch = context.store.own / "transports" / context.node
        sweep(scratch)
        transport_context = TransportContext(
            context.node,
            context.blobstore,
            connections,
            scratch,
            lambda key, size: context.space.reserve(SCRATCH, key, size),
            lambda key: context.space.release(SCRATCH, key),
            context.directory / "identity",
            lambda: context.fleet,
            context.address_of,
            context.on_wrong_bytes,
        )
        self.failover = Failover(transport_context, self._relays, self._refused, context.report_from_thread)
        self.relay_server = RelayServer(
            context.node,
            context.blobstore,
            lambda digest: asyncio.run_coroutine_threadsafe(self._fetch_for_relay(digest), context.loop),
            lambda digest: context.transfers.bytes_done(digest),  # noqa: PLW0108 - it is built later
            lambda: context.routing.max_relays,
            context.report_from_thread,
        )
        self.lender = RsyncExporter(context.blobstore, context.throttle)

    def _relays(self) -> tuple[NodeId, ...]:
        """List the possible relays: the nodes that have a session with this node and can be dialled."""
        return tuple(node for node in list(self._context.core.members.sessions) if self._context.address_of(node))

    def _refused(self, node: NodeId) -> str:
        return self._context.breakers.shut(node, P2P_HTTP)

    async def _fetch_for_relay(self, digest: Digest) -> Record:
        """Fetch an artifact into staging for a relay request. Runs on the event loop. Raises ApiError."""
        context = self._context
        record = next((r for r in context.core.ctx.catalog.sharers(digest) if r.state is State.LIVE), None)
        if record is None:
            raise ApiError(f"{context.node} knows no artifact with this digest", code=Code.NOT_FOUND)
        if context.core.backlog.has_bytes(digest):
            return record
        answer = await context.ask(lambda number: Want(number, record, direct=True))
        if answer.error:
            raise ApiError(answer.error)
        return record
