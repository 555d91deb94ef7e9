"""Assembles an agent's issuer, join endpoint, shared tokens and configuration.

Every agent has all of them, because it may receive the CA key later.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from node.agent.enrollment.configuration import Configuration
from node.agent.enrollment.downloads import Downloads
from node.agent.enrollment.host_entry import entry_for
from node.agent.enrollment.issuer import REQUEST_SECONDS, Issuer, JoinRejectedError, JoinRequest, JoinServer, NodeStatus
from node.agent.enrollment.shared_tokens import SharedTokens
from node.base.host.unix_time import unix_ms
from node.base.ipc.errors import ApiError
from node.config import HOSTS_FILE_NAME
from protocol.events import Declare
from protocol.gossip.documents import CONFIGS
from protocol.gossip.removed_nodes import removed_name
from protocol.guests import clocks

if TYPE_CHECKING:
    from node.base.host.cloud_detection import Machine
    from node.context.context import AgentContext
    from node.peers.pki.tokens import TokenGrant
    from protocol.fleet import Fleet

REVOKED_SECONDS = 120  # for a revocation to spread, and for every node to count the revoked one as down


class Enrollment:
    """The parts of an agent that admit nodes and share settings. `reload` makes the agent use a new hosts file."""

    def __init__(self, context: AgentContext, machine: Machine, reload: Callable[[Fleet], None]) -> None:
        self._context = context
        self.configuration = Configuration(context, machine, reload)
        self.tokens = SharedTokens(context)
        self.issuer = Issuer(
            lambda: context.contexts.identity,
            context.token_store,
            status_of=self._status_of,
            revocations=context.revocations,
            exposures=context.exposures,
            clock=time.time,
            prepare=self._prepare_from_thread,
        )

    def join_server(self) -> JoinServer:
        context = self._context
        return JoinServer(
            self.issuer,
            hosts_file=(context.directory / HOSTS_FILE_NAME).read_bytes,
            report=context.report,
            refusals=context.refusals,
            admitted=self._admitted,
            before_join=self.tokens.exchange,
            installed=lambda: self.configuration.history.installed,
            downloads=Downloads(context),
        )

    def start(self) -> None:
        """Begin to follow the signed documents. Call this once the agent can change its hosts file."""
        context = self._context
        context.spawn_persistent(self.configuration.follow_configuration, permanent="the configuration")
        context.spawn_persistent(self.tokens.follow_tokens, permanent="the shared tokens")

    def on_document(self, folder: str, name: str) -> None:
        if folder == CONFIGS:
            self.configuration.wake()
        else:
            self.tokens.on_document(name)

    def _status_of(self, node: str) -> NodeStatus:
        """Return a node's status. A name that was just revoked is free, even before the failure detector notices."""
        context = self._context
        is_just_revoked = time.time() < context.revocations.get(node, 0) + REVOKED_SECONDS
        alive = context.core.members.is_alive(node) and not is_just_revoked
        return NodeStatus(node in context.fleet.hosts, context.fleet.host(node).ephemeral, alive)

    def _prepare_from_thread(self, request: JoinRequest, grant: TokenGrant) -> None:
        asyncio.run_coroutine_threadsafe(self._prepare(request, grant), self._context.loop).result(REQUEST_SECONDS)

    async def _prepare(self, request: JoinRequest, grant: TokenGrant) -> None:
        """Check a guest's name and clock, or add a persistent joiner to the hosts file. Raises JoinRejectedError."""
        context = self._context
        former = request.former
        claimed = "" if former and not former.has_lapsed else request.node  # its certificate proves a node's name
        earlier = former.rights.scope.token_id if former and former.rights.scope else request.token_id
        if grant.scope and (refusal := context.core.guests.refusal(claimed, request.token_id, earlier)):
            raise JoinRejectedError("guest", refusal)
        if grant.scope and (why := clocks.join_refusal(request.node, request.clock_ms - unix_ms())):
            raise JoinRejectedError("clock", why)
        if grant.ephemeral or request.node in context.fleet.hosts:
            return
        entry = entry_for(request.whereabouts, {host.dial_address for host in context.fleet.hosts.values()}, grant.role)
        try:
            await self.configuration.add_host(request.node, entry)
        except ApiError as error:
            why = f"{request.node} cannot be added to the issuer's hosts file: {' '.join(error.message.split())}"
            raise JoinRejectedError("config", why) from error

    async def _admitted(self, node: str) -> None:
        """Clear the "removed" mark of a node that has rejoined, and tell the other issuers about the token's use."""
        if node in self._context.core.members.removed:
            self._context.post(Declare(0, removed_name(node), (("removed", 0),)))
        await self.tokens.exchange()
