"""Finds the changes in a reloaded hosts file that the running agent cannot apply."""

from collections.abc import Mapping

from node.config.schema import ENVIRONMENT, FIELD_NAMES, HOST_ENVIRONMENT
from protocol.fleet import Fleet, split_address


def needing_restart(started: Fleet, reloaded: Fleet, node: str) -> list[str]:
    """Return the changed settings that the agent reads only at startup."""
    before, after = _read_at_start(started, node), _read_at_start(reloaded, node)
    changed = [name for name in before if before[name] != after[name]]
    return [name for name in changed if name != "address" or "listen" not in changed]


def _read_at_start(fleet: Fleet, node: str) -> dict[str, object]:
    host, routing = fleet.host(node), fleet.routing_for(node)
    return {
        "root": host.root or "files",
        "listen": host.listen,
        "address": split_address(host.listen_address)[1],  # the port that the agent binds
        "provider": host.provider,  # decides which preemption notices the agent polls
        "nfs_sharing_groups": bool(fleet.nfs_members(node)),
        "metrics_port": routing.metrics_port,
        "wal_bytes_max": routing.wal_bytes_max,
        "staging_bytes_max": routing.staging_bytes_max,
        "copy_max": routing.copy_max_bytes,
        "dial_seconds_max": routing.dial_seconds_max,
    }


def overridden(previous: Fleet, reloaded: Fleet, node: str, env: Mapping[str, str]) -> dict[str, str]:
    """Return the changed settings that an environment variable overrides, each with the variable's name."""
    sections = (
        (ENVIRONMENT, previous.routing_for(node), reloaded.routing_for(node)),
        (HOST_ENVIRONMENT, previous.host(node), reloaded.host(node)),
    )
    return {
        setting: variable
        for variables, before, after in sections
        for variable, setting in variables.items()
        if env.get(variable, "").strip()
        and getattr(before, field := FIELD_NAMES.get(setting, setting)) != getattr(after, field)
    }
