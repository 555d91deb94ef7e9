"""Erases deleted names from the trash of all nodes and from the backups, for `spore rm --purge`."""

import asyncio
import time
from dataclasses import dataclass
from itertools import batched
from typing import Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.lookup import not_found
from node.agent.api.snapshots import newest_record
from node.agent.dbsearch.queries import QueryFailedError
from node.agent.maintenance import trash
from node.base.ipc.errors import ApiError
from node.base.ipc.routes import owner_command, reads_all_names
from node.context import procedures
from node.streams.writer import ask_all
from protocol.errors import Code, Reason
from protocol.names import folder_name
from protocol.retention import deleting, erasure
from protocol.values import NodeId, Record

CONFIRM_SECONDS = 20.0  # for gossip to reach a node, and for that node to drop the versions
NAMES_AT_ONCE = 5  # of the greatest length fit into one request to a peer
POLL_SECONDS = 0.25
AT_NEXT_BACKUP = Reason(Code.BACKUP_PENDING, "its next scheduled backup erases them")
BY_ANOTHER_NODE = Reason(Code.BACKUP_PENDING, "this node does not use that backup; a node that does erases them")


@dataclass(frozen=True)
class ErasureHandler:
    """Handles the request `erase`."""

    agent: Agent

    # Erases deleted names from every trash and backup, and lists the nodes and backups that may still have copies.
    @owner_command
    @reads_all_names
    async def erase(
        self,
        names: list[Any],  # full names
    ) -> list[r.NameReason]:
        """Erase names that are deleted. Returns the nodes and backups that may still have copies."""
        agent = self.agent
        if agent.core.members.own.ephemeral or agent.core.ctx.scope is not None:
            raise ApiError("only a persistent host may purge; run this there", code=Code.PERMISSION_DENIED)
        events = [erasure.declared(agent.core.streams, self._deleted(str(name))) for name in names]
        records = list(filter(None, await asyncio.gather(*(procedures.declare(agent, each) for each in events))))
        if not records:
            return []
        await ask_all(agent, deleting.purge_erased(agent.core.streams))
        remaining = await trash.ask_each(agent, lambda node: self._confirm(node, records))
        for routing in map(agent.fleet.routing_for, agent.fleet.hosts):
            for storage in set(routing.allowed_external_storage).difference(agent.external.buckets.each):
                remaining[storage.name] = BY_ANOTHER_NODE if storage.url else AT_NEXT_BACKUP
        remaining |= await agent.external.buckets.erase(records)
        return [{"name": name, "why": why} for name, why in sorted(remaining.items())]

    def _deleted(self, name: str) -> str:
        """Return a name that has had versions, and has none now. Raises ApiError."""
        core = self.agent.core
        record_names = (name, folder_name(name))
        if "/" not in name or not (any(map(core.ctx.versions, record_names)) or core.streams.epochs(name)):
            raise not_found(name)
        if any(newest_record(self.agent, each) for each in record_names):
            raise ApiError(f"{name} was written again; stop its writer, and purge it once more", code=Code.CONFLICT)
        if others := deleting.watches_below(core.streams, name):
            message = f"{name} is deleted, but a purge would also erase the history of {min(others)}; delete that first"
            raise ApiError(message, code=Code.CONFLICT)
        return name

    async def _confirm(self, node: NodeId, records: list[Record]) -> None:
        for batch in batched(records, NAMES_AT_ONCE, strict=False):
            erased = {erasure.name_in(record): record.hlc for record in batch}
            await confirm(self.agent, "erased", erased, node)


async def confirm(agent: Agent, key: str, value: object, node: NodeId) -> None:
    """Repeat a request to a node's trash until the node has carried it out. Raises QueryFailedError."""
    until = time.monotonic() + CONFIRM_SECONDS
    while not (await trash.query(agent, node, key, value))[key]:
        if time.monotonic() > until:
            raise QueryFailedError("it has not dropped all versions yet; a run may hold one as its input")
        await asyncio.sleep(POLL_SECONDS)
