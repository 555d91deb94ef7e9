"""Whether the other nodes let this one in, and the commands that bring it back where they do not."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from node.runtime.context import AgentContext


def shut_out(context: AgentContext) -> str:
    """For `spore status`: why nobody talks to this node, and what to do; nothing while it is a member like others."""
    facts, now = context.contexts.identity.facts, time.time()
    refusing = _refusing(context)
    if facts.joined_at <= context.revocations.get(context.node, -1):
        why = f"{context.node} was revoked"
    elif now > facts.not_after:
        why = f"the certificate of {context.node} has expired"
    elif refusing:
        why = (
            f"{', '.join(refusing)} closed the connection, as nodes do that refuse a certificate: {context.node} was "
            "revoked, or was away while the cluster's authority was replaced"
        )
    else:
        return ""
    join = f"`spore join TOKEN {context.directory} --anew`"
    return f"{why}. To come back: `spore token` on an issuer; here stop the agent, {join}, and start it again"


def _refusing(context: AgentContext) -> list[str]:
    """Who refuses this node, unless that is their own trouble: the others let it in, or it has the authority's key."""
    peers, refusing = context.sessions.peers(), context.sessions.unreached.refusing()
    issuers = {name for name, host in context.fleet.hosts.items() if host.issuer}
    by_issuer = not context.contexts.identity.issuer and issuers.intersection(refusing) and issuers.isdisjoint(peers)
    return refusing if by_issuer or not peers else []
