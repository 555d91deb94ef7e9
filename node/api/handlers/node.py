"""The answers about nodes: who may enter, who is shut out, who is gone for good, and what depends on this one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from node.config import few_issuers
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject
from node.pki.identity import IdentityError
from node.pki.rotation import renewed_name, state
from node.pki.tokens import TokenError
from protocol import effects as f
from protocol import events as e
from protocol.fleet import RESERVED_KIND
from protocol.gossip.removed_nodes import removed_name
from protocol.names import InvalidNameError, check_node

if TYPE_CHECKING:
    from node.agent.agent import Agent


class NodeAnswers:
    """The part of `node.ipc.interface.AgentApi` that speaks of nodes, for one running agent."""

    agent: Agent
    asked: Callable[[Callable[[int], e.Event]], Awaitable[f.Answer]]  # see `PolicyAnswers`

    async def token(self, ttl_seconds: float, uses: int, ephemeral: bool) -> JsonObject:
        agent = self.agent
        if not agent.contexts.identity.issuer:
            issuers = [name for name, host in sorted(agent.fleet.hosts.items()) if host.issuer]
            where = f"; run this on {', '.join(issuers)}" if issuers else ""
            raise ApiError(f"{agent.node} does not hold the cluster's key{where}", EXIT_USAGE)
        address = agent.fleet.host(agent.node).dial_address or f"127.0.0.1:{agent.listener.port}"
        now = time.time()
        try:
            token = await asyncio.to_thread(
                lambda: agent.token_book.create(
                    ttl_seconds=ttl_seconds,
                    uses=uses,
                    ephemeral=ephemeral,
                    addresses=[address],
                    ca_pin=agent.contexts.identity.ca_pin,
                    cluster=agent.fleet.cluster,
                    issuer=agent.node,
                    now=now,
                )
            )
        except TokenError as error:
            raise ApiError(str(error), EXIT_USAGE) from error
        return {"token": token, "expires_at": now + ttl_seconds, "uses": uses, "ephemeral": ephemeral}

    def issuers(self) -> str:
        """What is wrong with who can issue certificates, and what to do; "" when nothing is."""
        agent = self.agent
        marked = sorted(name for name, host in agent.fleet.hosts.items() if host.issuer)
        others = [name for name in marked if name != agent.node]
        if agent.node in marked and others and not agent.contexts.identity.issuer:
            message = f"{agent.node} is marked as an issuer and has no key yet"
            return f"{message}. Run `spore issuer {agent.node}` on {' or '.join(others)}."
        return ". ".join(few_issuers(agent.fleet) or ())

    def authorities_of(self, node: str) -> str:
        """Which authorities of the cluster a node has, by its own word at its last renewal; "" if it gave none."""
        said = self.agent.core.ctx.current(renewed_name(node))
        return str(dict(said.meta).get("authorities", "")) if said is not None else ""

    async def revoke(self, node: str) -> JsonObject:
        self._check_other(node)
        since = int(time.time())
        await self._declare(f"{RESERVED_KIND}/revoked/{node}", "since", since)
        return {"node": node, "revoked_at": since}

    async def renew(self) -> JsonObject:
        """Take up what `spore rotate` has changed on the disk of an issuer, then get the next certificate."""
        agent = self.agent
        try:
            await asyncio.to_thread(agent.contexts.reload)
        except IdentityError as error:
            raise ApiError(str(error)) from error
        problem_found = await agent.renew()
        if problem_found:
            raise ApiError(problem_found)
        return {"node": agent.node, "not_after": agent.contexts.identity.facts.not_after} | state(
            agent.contexts.identity
        )

    async def remove(self, node: str) -> JsonObject:
        """Its certificates are refused first: whoever still runs there must not go on as if nothing had happened."""
        self._check_other(node)
        if self.agent.core.members.is_alive(node):
            raise ApiError(f"{node} is alive; drain and stop it first, or shut it out with `spore revoke {node}`")
        revoked = await self.revoke(node)
        await self._declare(removed_name(node), "removed", 1)
        return {"node": node, "removed": True, "revoked_at": revoked["revoked_at"]}

    def _check_other(self, node: str) -> None:
        try:
            check_node(node)
        except InvalidNameError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused
        if node == self.agent.node:
            raise ApiError("a node cannot do this to itself; run it on another node", EXIT_USAGE)

    async def _declare(self, name: str, key: str, value: int) -> None:
        await self.asked(lambda number: e.Declare(number, name, ((key, value),)))
