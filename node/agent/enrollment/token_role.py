"""The role that a join token gives to a node that the hosts file does not list.

A persistent node gets the role in its new entry. An ephemeral node keeps it in `DIR/role`, and gossips it in its member
row. It is not in the certificate, because a role protects against mistakes only: every member is trusted, and a guest's
rights are in its scope.
"""

from pathlib import Path

from node.config import inspect_file
from node.config.checks import role_suggestion
from node.config.local_host import with_role
from node.config.stored_role import stored_role
from node.peers.pki.certificates import CertificateFacts
from node.peers.pki.tokens import TokenError
from protocol import shell
from protocol.fleet import ROLE_DEFAULT, Fleet
from protocol.names import KIND_PATTERN
from protocol.placement.roles import role_notice


def check_role(fleet: Fleet, role: str) -> None:
    """Raise TokenError for a role that the hosts file does not name, if it looks mistyped or would receive nothing."""
    known = {ROLE_DEFAULT, *(host.role for host in fleet.hosts.values())}
    for kind in fleet.kinds:
        known.update(kind.roles, kind.publishers)
    hint = role_suggestion(role, known)
    is_usable = KIND_PATTERN.fullmatch(role) and not role_notice(fleet, with_role(fleet.host(""), role))
    if not (hint or is_usable or role in known):
        hint = f"Use one of {', '.join(sorted(known))}, or first add it to a kind's `roles`."
    if hint:
        raise TokenError(f"no host or kind in the hosts file has the role {role[:40]!r}. {hint}")


def role_messages(directory: Path, facts: CertificateFacts) -> list[str]:
    """Return the lines that tell a node about its role after a join."""
    fleet = inspect_file(directory).fleet
    given = stored_role(directory)
    if fleet is None or (facts.scope and not given):  # the agent reports an unusable file
        return []
    host = with_role(fleet.host(facts.node), given)
    messages = []
    if given == host.role:
        messages.append(f"its role is {given}")
    elif given:
        configure = shell.command("spore", "config", "set", f"hosts.{facts.node}.role", given)
        change = f"`{configure}` on an issuer changes that"
        messages.append(f"the hosts file gives it the role {host.role}, and not the token's; {change}")
    if notice := role_notice(fleet, host):
        messages.append(notice)
    return messages
