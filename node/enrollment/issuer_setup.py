"""Creates an agent's certificate issuer and join endpoint. Every agent has both: it may receive the CA key later."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from node.config import HOSTS_FILE_NAME
from node.enrollment.issuer import Issuer, JoinServer, NodeStatus
from protocol.events import Declare
from protocol.gossip.removed_nodes import removed_name

if TYPE_CHECKING:
    from node.runtime.context import AgentContext


def issuer_of(context: AgentContext) -> Issuer:
    return Issuer(
        lambda: context.contexts.identity,
        context.token_store,
        status_of=lambda node: _status_of(context, node),
        revocations=context.revocations,
        clock=time.time,
    )


def join_server_of(context: AgentContext, issuer: Issuer) -> JoinServer:
    return JoinServer(
        issuer,
        hosts_file=(context.directory / HOSTS_FILE_NAME).read_bytes,
        seeds=lambda: [m.address for m in context.core.members.alive.values() if m.address],
        report=context.report,
        refusals=context.refusals,
        admitted=lambda node: _readmit(context, node),
    )


def _status_of(context: AgentContext, node: str) -> NodeStatus:
    """Return a node's status. A revoked node does not count as alive, even before the failure detector notices."""
    listed = node in context.fleet.hosts
    alive = context.core.members.is_alive(node) and node not in context.revocations
    return NodeStatus(listed, context.fleet.host(node).ephemeral, alive)


async def _readmit(context: AgentContext, node: str) -> None:
    """Clear the cluster-wide "removed" mark of a node that has rejoined."""
    if node in context.core.members.removed:
        context.post(Declare(0, removed_name(node), (("removed", 0),)))
