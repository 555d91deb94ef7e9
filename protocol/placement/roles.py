"""Warns of a node whose role no kind names.

Such a node joins and looks healthy, but the files that the kinds send to other roles never arrive on it.
"""

from __future__ import annotations

from protocol.fleet import Fleet, Host
from protocol.placement.ranking import wanted_by_role


def role_notice(fleet: Fleet, host: Host) -> str:
    """Return a sentence with a remedy for a node whose role receives nothing, or "".

    No kind names such a role. A kind for all nodes does not make up for a broadcast that only other roles receive,
    because every cluster has the default kind `model`, even if its models are of another kind.
    """
    kinds = [kind for kind in fleet.kinds if kind.strategy != "pull" and host.receive.get(kind.name, True)]
    restricted = [kind for kind in kinds if kind.roles]
    roles = sorted({role for kind in restricted for role in kind.roles})
    if host.excluded or not roles or host.role in roles:
        return ""
    misses_broadcast = any(kind.strategy == "broadcast" for kind in restricted)
    if not misses_broadcast and any(wanted_by_role(kind, host.role) for kind in kinds):
        return ""
    if host.listed:
        remedy = f"run `spore config set hosts.{host.name}.role ROLE` on an issuer"
    else:
        remedy = "join again with a token from `spore token --ephemeral --role ROLE`"
    missed = " or ".join(kind.name for kind in restricted)
    return (
        f"{host.name} has the role {host.role}, which receives no {missed} files: if it needs them, {remedy} "
        f"(ROLE is {' or '.join(roles)}), or add {host.role} to the kind's `roles`"
    )
