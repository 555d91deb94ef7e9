"""Computes a placement plan from a hosts file, without an agent. Every node is assumed alive and with free space."""

from pathlib import Path
from typing import Any

from node.agent.api.handlers.policy import plan_facts
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from node.config import ConfigError, load_fleet
from protocol.chunks import digest_of
from protocol.copies import required_copies
from protocol.errors import Code
from protocol.fleet import Fleet, Kind
from protocol.names import InvalidNameError, check_name
from protocol.placement.explanation import candidates_of, hypothetical, plan
from protocol.values import NodeId


def plan_offline(name: str, hosts_file: Path, origin: str | None) -> dict[str, Any]:
    """Return which nodes would store `name`. Ties are broken by the name's hash, as the content digest is unknown."""
    with usage_errors(ConfigError, InvalidNameError):
        fleet = load_fleet(hosts_file)
        check_name(name)
    kind = fleet.kind_of(name)
    if kind is None:
        kinds = ", ".join(known.name for known in fleet.kinds)
        message = f"{hosts_file} has no kind {name.partition('/')[0]!r}; use one of {kinds}"
        raise CommandError(message, EXIT_USAGE, code=Code.UNKNOWN_KIND)
    writer = _origin(fleet, kind, name, origin)
    members = hypothetical(fleet)
    store = next((member.store for member in members if member.node == writer), b"")
    copies = required_copies(fleet, fleet.hosts, writer, kind)
    made = plan(digest_of(name.encode())[0], kind, copies, candidates_of(fleet, members, kind.name), writer, store)
    return dict(plan_facts(name, kind, made))


def _origin(fleet: Fleet, kind: Kind, name: str, stated: str | None) -> NodeId:
    """Return the origin node: the one given, else the one in the artifact's name, else an empty string."""
    if stated and stated not in fleet.hosts:
        message = f"--origin {stated} is not in the hosts file"
        raise CommandError(message, EXIT_USAGE, code=Code.UNKNOWN_NODE)
    named = name.split("/")[1] if kind.namespace == "node" else ""
    return stated or (named if named in fleet.hosts else "")
