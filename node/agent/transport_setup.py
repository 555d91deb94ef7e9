"""How an agent's bytes travel, composed: the transports it fetches by, what it carries and lends for others."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import TYPE_CHECKING

from node.bulk.breakers import P2P_HTTP
from node.bulk.client import Connections
from node.ipc.interface import DoorError
from node.transports.base import Kit
from node.transports.failover import Carrier
from node.transports.relay_server import RelayDesk
from node.transports.rsync_export import Lender
from node.transports.scratch import sweep
from protocol.events import Want
from protocol.values import Digest, NodeId, Record, State

if TYPE_CHECKING:
    from node.runtime.context import Core

SCRATCH = -1  # the number under which room for what programs write is reserved: the core's transfers count from 1


class Carriage:
    """Of one agent."""

    def __init__(self, core: Core, connections: Connections) -> None:
        self._core = core
        workshop = core.store.own / "transports" / core.node
        sweep(workshop)
        kit = Kit(
            core.node,
            core.depot,
            connections,
            workshop,
            lambda key, size: core.room.reserve(SCRATCH, key, size),
            lambda key: core.room.release(SCRATCH, key),
            core.directory / "identity",
            lambda: core.fleet,
            core.address_of,
            core.on_wrong_bytes,
        )
        self.carrier = Carrier(kit, self._relays, self._refused, core.report_from_thread)
        core.transfers.pulling.on_ended = self.carrier.pulled
        core.transfers.pulling.is_spare = lambda record: not core.replica.policy.wants(record)
        self.desk = RelayDesk(
            core.node, core.depot, self._bring, self._progress, self._relays_max, core.report_from_thread
        )
        self.lender = Lender(core.depot, core.throttle)

    def _relays_max(self) -> int:
        return self._core.fleet.routing_for(self._core.node).max_relays

    def _relays(self) -> tuple[NodeId, ...]:
        """Nodes that may carry for us: a session stands, so they are there now, and they can be dialled."""
        return tuple(node for node in list(self._core.replica.members.sessions) if self._core.address_of(node))

    def _refused(self, node: NodeId) -> str:
        return self._core.guards.shut(node, P2P_HTTP)

    def _progress(self, digest: Digest) -> int:
        return self._core.transfers.bytes_done(digest)

    def _bring(self, digest: Digest) -> Future[Record]:
        return asyncio.run_coroutine_threadsafe(self._brought(digest), self._core.loop)

    async def _brought(self, digest: Digest) -> Record:
        """Fetch what somebody wants carried into staging; on the loop. Raises DoorError."""
        core = self._core
        record = next((r for r in core.replica.ctx.catalogue.sharers(digest) if r.state is State.LIVE), None)
        if record is None:
            raise DoorError(f"{core.node} knows no artifact with these bytes")
        if core.replica.ctx.holds(digest):
            return record
        answer = await core.ask(lambda number: Want(number, record, direct=True))
        if answer.error:
            raise DoorError(answer.error)
        return record
