"""Derives a guest's scope from its role, and warns of a node whose role or scope leaves out kinds.

Such a node joins and looks healthy, but the files of those kinds never arrive on it.
"""

from protocol import shell
from protocol.fleet import ROLE_DEFAULT, Fleet, Host, Kind
from protocol.placement.ranking import wanted_by_role
from protocol.scope import QUOTA_BYTES_DEFAULT, QUOTA_BYTES_MAX, GuestScope

TYPED_BYTES_MAX = 10**15 - 1  # a size on the command line has at most 15 digits


def played_kinds(fleet: Fleet, role: str) -> list[Kind]:
    """Return the kinds whose files are the games of a node with this role."""
    return [kind for kind in fleet.kinds if kind.namespace == "node" and not wanted_by_role(kind, role)]


def role_patterns(fleet: Fleet, role: str) -> tuple[list[str], list[str]]:
    """Return the patterns that a guest of this role reads and writes.

    It writes only per-node kinds, in which it cannot replace another node's file. The patterns go into the token, so
    a change of the kinds gives a stranger no further kind.
    """
    reads = [f"{kind.name}/*" for kind in fleet.kinds if wanted_by_role(kind, role)]
    per_node = [kind for kind in fleet.kinds if kind.namespace == "node"]
    writes = [f"{kind.name}/*" for kind in per_node if not kind.publishers or role in kind.publishers]
    return reads, writes


def guest_options(scope: GuestScope, role: str, fleet: Fleet | None) -> list[str]:
    """Return the options with which `spore token` grants this scope again, and no more."""
    options = ["--guest"]
    reads, writes = role_patterns(fleet, role) if fleet and role else ([], [])
    is_role_covered = bool(reads or writes) and {*reads} <= {*scope.read} and {*writes} <= {*scope.write}
    if is_role_covered:
        options += ["--role", role]
    else:
        reads, writes = [], []
    if scope.quota_bytes != (QUOTA_BYTES_MAX if is_role_covered else QUOTA_BYTES_DEFAULT):
        options += ["--quota", str(min(scope.quota_bytes, TYPED_BYTES_MAX))]
    for option, patterns, implied in (("--read", scope.read, reads), ("--write", scope.write, writes)):
        for pattern in patterns:
            if pattern not in implied:
                options += [option, pattern]
    return options


def scope_notice(fleet: Fleet, label: str, role: str, scope: GuestScope | None) -> str:
    """Return a sentence with a remedy for a guest token whose role has got further kinds since it was made, or ""."""
    if scope is None or role == ROLE_DEFAULT:
        return ""
    reads, writes = role_patterns(fleet, role)
    lacking = set(reads).difference(scope.read) | set(writes).difference(scope.write)
    if not lacking:
        return ""
    quota = ["--quota", scope.quota_bytes] if scope.quota_bytes < QUOTA_BYTES_MAX else []
    remedy_command = shell.command("spore", "token", "--guest", "--role", role, *quota)
    remedy = f"run `spore join` on each such guest with a new token from `{remedy_command}`"
    return f"the token {label} does not cover {', '.join(sorted(lacking))}: {remedy}"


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
        configure = shell.command("spore", "config", "set", f"hosts.{host.name}.role", "ROLE")
        remedy = f"run `{configure}` on an issuer"
    else:
        remedy = "join again with a token from `spore token --guest --role ROLE`"
    missed = " or ".join(kind.name for kind in restricted)
    return (
        f"{host.name} has the role {host.role}, which receives no {missed} files: if it needs them, {remedy} "
        f"(ROLE is {' or '.join(roles)}), or add {host.role} to the kind's `roles`"
    )
