"""Detects that other nodes reject this node, and says how it gets back in."""

import time
from typing import TYPE_CHECKING

from node.peers.pki.rejoin_advice import rejoin_advice

if TYPE_CHECKING:
    from node.context.context import AgentContext

NAMED_MAX = 3  # peers in one message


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
    elif hangup := _guest_hangup(context):
        return hangup
    elif refusing:
        closed = f"{', '.join(refusing)} closed the connection, probably rejecting the certificate"
        cause = f"{context.node} was revoked, or was offline while the cluster's CA was rotated"
        recreated = "If the cluster was recreated, stop the run and use a new line from `spore invite --guest`"
        is_guest = context.core.ctx.scope is not None
        why = f"{closed}. {recreated}. Otherwise {cause}" if is_guest else f"{closed}: {cause}"
    else:
        return ""
    return f"{why}. To rejoin, {rejoin_advice(context.directory, facts, is_running=True)}"


def connection_wait(context: AgentContext) -> str:
    """Return why an ephemeral node cannot exchange data with its cluster yet, or ""."""
    core = context.core
    if not core.ctx.host.ephemeral or context.contexts.identity.issuer:
        return ""
    if not core.members.sessions:
        failures = [f"{peer} at {why}" for peer, why in sorted(context.sessions.unreached.why.items())]
        return "; ".join(["it is connected to no member", *failures[:NAMED_MAX]])
    awaits_listing = core.ctx.scope is not None and core.anti_entropy.is_catching_up()
    return "no member has listed its scope yet" if awaits_listing else ""


def _guest_hangup(context: AgentContext) -> str:
    """Return a member's reason for refusing this guest's sessions, unless another member serves the guest."""
    sessions = context.sessions
    if context.core.ctx.scope is None or not sessions.hangups:
        return ""
    if any(session.received_bytes for session in sessions.facts()):
        return ""
    member, why = min(sessions.hangups.items())
    return f"{member} refuses the sessions of {context.node}: {why}"


def _refusing(context: AgentContext) -> list[str]:
    """List the peers that reject this node, but only if it has no connected peer or issuers reject it."""
    peers, refusing = context.sessions.peers(), context.sessions.unreached.refusing()
    issuers = {name for name, host in context.fleet.hosts.items() if host.issuer}
    by_issuer = not context.contexts.identity.issuer and issuers.intersection(refusing) and issuers.isdisjoint(peers)
    return refusing if by_issuer or not peers else []
