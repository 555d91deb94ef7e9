"""What an agent that holds the authority's key does for others: its issuer and its join endpoint, composed.

Every agent has both, since the key may come or go while it runs; without it, others are turned away at the door.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from node.config import HOSTS_FILE_NAME
from node.enrollment.issuer import Issuer, JoinServer, Standing
from protocol.events import Declare
from protocol.gossip.removed_nodes import removed_name

if TYPE_CHECKING:
    from node.runtime.context import Core


def issuer_of(core: Core) -> Issuer:
    """The issuer of a running agent."""
    return Issuer(
        lambda: core.contexts.identity,
        core.token_book,
        standing=lambda node: _standing(core, node),
        revocations=core.revocations,
        clock=time.time,
    )


def join_server_of(core: Core, issuer: Issuer) -> JoinServer:
    return JoinServer(
        issuer,
        hosts_file=(core.directory / HOSTS_FILE_NAME).read_bytes,
        seeds=lambda: [m.address for m in core.replica.members.alive.values() if m.address],
        report=core.report,
        refusals=core.refusals,
        admitted=lambda node: _readmit(core, node),
    )


def _standing(core: Core, node: str) -> Standing:
    """Whoever was revoked is out, though it may count as alive until nobody has reached it for a while."""
    listed = node in core.fleet.hosts
    alive = core.replica.members.is_alive(node) and node not in core.revocations
    return Standing(listed, core.fleet.host(node).ephemeral, alive)


def _readmit(core: Core, node: str) -> None:
    """A node that was gone for good has joined anew."""
    if node in core.replica.members.removed:
        core.post(Declare(0, removed_name(node), (("removed", 0),)))
