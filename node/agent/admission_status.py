"""Whether the other nodes let this one in, and the commands that bring it back where they do not."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from node.runtime.context import Core


def shut_out(core: Core) -> str:
    """For `spore status`: why nobody talks to this node, and what to do; nothing while it is a member like others."""
    facts, now = core.contexts.identity.facts, time.time()
    refusing = _refusing(core)
    if facts.joined_at <= core.revocations.get(core.node, -1):
        why = f"{core.node} was revoked"
    elif now > facts.not_after:
        why = f"the certificate of {core.node} has expired"
    elif refusing:
        why = (
            f"{', '.join(refusing)} closed the connection, as nodes do that refuse a certificate: {core.node} was "
            "revoked, or was away while the cluster's authority was replaced"
        )
    else:
        return ""
    join = f"`spore join TOKEN {core.directory} --anew`"
    return f"{why}. To come back: `spore token` on an issuer; here stop the agent, {join}, and start it again"


def _refusing(core: Core) -> list[str]:
    """Who refuses this node, unless that is their own trouble: the others let it in, or it has the authority's key."""
    peers, refusing = core.sessions.peers(), core.sessions.unreached.refusing()
    issuers = {name for name, host in core.fleet.hosts.items() if host.issuer}
    by_issuer = not core.contexts.identity.issuer and issuers.intersection(refusing) and issuers.isdisjoint(peers)
    return refusing if by_issuer or not peers else []
