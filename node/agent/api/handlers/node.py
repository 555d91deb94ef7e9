"""Renews this node's certificate, and revokes or removes other nodes."""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.enrollment.invitations import token_rows
from node.base.host.unix_time import unix_seconds
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.routes import command, owner_command, reads_all_names
from node.context import procedures
from node.peers.pki.identity import IdentityError
from node.peers.pki.rotation import state
from node.peers.pki.tokens import TokenStoreDamagedError
from protocol import events as e
from protocol import shell
from protocol.errors import Code
from protocol.gossip.removed_nodes import removal_meta, removed_name, revoked_name
from protocol.names import check_node
from protocol.values import Meta

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import NodeRemoval, Renewal, Revocation


@dataclass(frozen=True)
class NodeHandler:
    """Handles the requests that renew the certificate, and revoke or remove nodes."""

    agent: Agent

    @owner_command  # Revokes a node's certificates.
    async def revoke(self, node: str) -> Revocation:
        self._check_other(node)
        since = unix_seconds()
        return {"node": node, "revoked_at": since, "tokens_ended": await self._revoke(node, (("since", since),))}

    async def _revoke(self, node: str, meta: Meta) -> list[str] | None:
        """Commit a revocation. Returns the ids of the usable tokens that it ended, which only an issuer knows."""
        before = await self._usable_tokens(node)
        await procedures.declare(self.agent, e.Declare(0, revoked_name(node), meta))
        await self.agent.load_revocations()
        after = await self._usable_tokens(node)
        return None if before is None or after is None else sorted(before - after)

    async def _usable_tokens(self, node: str) -> set[str] | None:
        agent = self.agent
        if agent.contexts.identity.issuer:
            with suppress(TokenStoreDamagedError, OSError):  # that must not prevent a revocation
                rows = await asyncio.to_thread(token_rows, agent.token_store, time.time(), agent.exposures)
                return {row["id"] for row in rows if row["state"] == "valid" and node in row["nodes"]}
        return None

    @command  # Renews this node's certificate.
    async def renew(self) -> Renewal:
        """Reload the identity, which `spore rotate` may have changed, then renew the certificate."""
        agent = self.agent
        with as_api_error(IdentityError):
            await asyncio.to_thread(agent.contexts.reload)
        if failure := await agent.renew():
            raise ApiError(failure)
        identity = agent.contexts.identity
        return {"node": agent.node, "not_after": identity.facts.not_after, **state(identity)}

    @owner_command  # Removes a node permanently.
    @reads_all_names
    async def remove(
        self,
        node: str,
        keep_token: bool = False,  # the token that it joined with stays usable
    ) -> NodeRemoval:
        """Remove a node permanently. It is revoked first, so that an agent that still runs there cannot reconnect.

        With `keep_token`, the token that it joined with stays usable.
        """
        self._check_other(node)
        if self.agent.core.members.is_alive(node):
            revoke = shell.command("spore", "revoke", node)
            raise ApiError(
                f"{node} is alive; drain and stop it first, or revoke it with `{revoke}`",
                code=Code.CONFLICT,
            )
        core, since = self.agent.core, unix_seconds()
        earlier, again = core.ctx.current(revoked_name(node)), node in core.members.removed
        ended = await self._revoke(node, removal_meta(earlier, since, again=again, keep_token=keep_token))
        await procedures.declare(self.agent, e.Declare(0, removed_name(node), (("removed", 1),)))
        listed = not await self.agent.enrollment.configuration.drop_host(node)
        return {"node": node, "removed": True, "revoked_at": since, "listed": listed, "tokens_ended": ended}

    def _check_other(self, node: str) -> None:
        check_node(node)
        if node == self.agent.node:
            raise ApiError("a node cannot revoke or remove itself; run it on another node", EXIT_USAGE)
