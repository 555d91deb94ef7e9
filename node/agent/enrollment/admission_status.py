"""Detects that other nodes reject this node's certificate, and says how to rejoin."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from protocol import shell

if TYPE_CHECKING:
    from node.capture.context.context import AgentContext


def rejection_reason(context: AgentContext) -> str:
    """Return why the other nodes reject this node, with the remedy, or "" if they accept it."""
    facts, now = context.contexts.identity.facts, time.time()
    refusing = _refusing(context)
    if (twin := context.core.members.twin) is not None:
        return twin.why
    if facts.joined_at <= context.revocations.get(context.node, -1):
        why = f"{context.node} was revoked"
    elif now > facts.not_after and context.contexts.identity.issuer:
        return f"the certificate of {context.node} has expired. To renew it, run `spore restart`"
    elif now > facts.not_after:
        why = f"the certificate of {context.node} has expired"
    elif refusing:
        closed = f"{', '.join(refusing)} closed the connection, probably rejecting the certificate"
        cause = f"{context.node} was revoked, or was offline while the cluster's CA was rotated"
        recreated = "If the cluster was recreated, stop the run and use a new line from `spore invite --guest`"
        is_guest = context.core.ctx.scope is not None
        why = f"{closed}. {recreated}. Otherwise {cause}" if is_guest else f"{closed}: {cause}"
    else:
        return ""
    remedy = shell.command("spore", "join", "TOKEN", context.directory, "--anew")
    join = f"`{remedy}`"
    return f"{why}. To rejoin, run `spore token` on an issuer; then run `spore stop`, {join} and `spore start` here"


def _refusing(context: AgentContext) -> list[str]:
    """List the peers that reject this node, but only if it has no connected peer or issuers reject it."""
    peers, refusing = context.sessions.peers(), context.sessions.unreached.refusing()
    issuers = {name for name, host in context.fleet.hosts.items() if host.issuer}
    by_issuer = not context.contexts.identity.issuer and issuers.intersection(refusing) and issuers.isdisjoint(peers)
    return refusing if by_issuer or not peers else []
