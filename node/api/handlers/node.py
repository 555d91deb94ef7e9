"""Renews this node's certificate, and revokes or removes other nodes."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from node.agent.agent import Agent
from node.api.lookup import ask_core
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject
from node.pki.identity import IdentityError
from node.pki.rotation import state
from protocol import events as e
from protocol.errors import Code, reason_of
from protocol.fleet import RESERVED_KIND
from protocol.gossip.removed_nodes import removed_name
from protocol.names import check_node


@dataclass(frozen=True)
class NodeHandler:
    """Handles the requests that renew the certificate, and revoke or remove nodes."""

    agent: Agent

    async def revoke(self, node: str) -> JsonObject:
        self._check_other(node)
        since = int(time.time())
        await self._declare(f"{RESERVED_KIND}/revoked/{node}", "since", since)
        return {"node": node, "revoked_at": since}

    async def renew(self) -> JsonObject:
        """Reload the identity, which `spore rotate` may have changed, then renew the certificate."""
        agent = self.agent
        try:
            await asyncio.to_thread(agent.contexts.reload)
        except IdentityError as error:
            raise ApiError(reason_of(error)) from error
        if failure := await agent.renew():
            raise ApiError(failure)
        identity = agent.contexts.identity
        return {"node": agent.node, "not_after": identity.facts.not_after} | state(identity)

    async def remove(self, node: str) -> JsonObject:
        """Remove a node permanently. It is revoked first, so that an agent that still runs there cannot reconnect."""
        self._check_other(node)
        if self.agent.core.members.is_alive(node):
            raise ApiError(
                f"{node} is alive; drain and stop it first, or revoke it with `spore revoke {node}`",
                code=Code.CONFLICT,
            )
        revoked = await self.revoke(node)
        await self._declare(removed_name(node), "removed", 1)
        listed = not await self.agent.enrollment.configuration.drop_host(node)
        return {"node": node, "removed": True, "revoked_at": revoked["revoked_at"], "listed": listed}

    def _check_other(self, node: str) -> None:
        check_node(node)
        if node == self.agent.node:
            raise ApiError("a node cannot revoke or remove itself; run it on another node", EXIT_USAGE)

    async def _declare(self, name: str, key: str, value: int) -> None:
        await ask_core(self.agent, lambda number: e.Declare(number, name, ((key, value),)))
