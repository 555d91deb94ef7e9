"""Computes this node's effective settings from the hosts file, the detected machine and the environment.

The config hash stays that of the file. Other nodes learn the effective values through membership gossip.
"""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from node.base.host.cloud_detection import Machine
from node.config import apply_environment, apply_host_environment
from node.config.errors import StartupError
from protocol.fleet import BANDWIDTH_VARIABLE, Bandwidth, Fleet, Host, Routing
from protocol.names import OWN_FOLDER

STATED = "its entry in the hosts file"  # must match `node.config.checks`; detection never overrides it


def on_this_machine(
    fleet: Fleet,
    node: str,
    env: Mapping[str, str],
    machine: Machine,
    laptop: bool = False,
    guest: bool = False,
    role: str = "",
) -> Fleet:
    """Return the cluster config with this node's detected and environment settings applied. Raises ConfigError."""
    host = _detected(with_role(fleet.host(node), role), machine)
    if laptop:
        host = replace(host, excluded=True, address=None, advertise=None, listen="127.0.0.1:0")
    host = apply_host_environment(host, env)
    if guest:  # members never dial a guest, and they upload its artifacts to the buckets
        unbacked = {**host.overrides, "allowed_external_storage": ()}
        host = replace(host, address=None, advertise=None, listen="127.0.0.1:0", overrides=unbacked)
        host = replace(host, ephemeral=True, ephemeral_by="it joined with a guest token")
    host = _limited(fleet, host, env)
    host = replace(host, overrides={**host.overrides, **_overrides(fleet, host, env, machine)})
    return fleet if host == fleet.host(node) else replace_host(fleet, host)


def with_role(host: Host, role: str) -> Host:
    """Apply the role of a node's join token, if it had one. An entry in the hosts file takes precedence."""
    return replace(host, role=role) if role and not host.listed else host


def _detected(host: Host, machine: Machine) -> Host:
    """Apply the detected provider and ephemeral flag, if unset. Issuers and NFS nodes never become ephemeral."""
    if host.provider is None and machine.provider:
        host = replace(host, provider=machine.provider)
    bound = host.issuer or host.nfs_group is not None or host.ephemeral_by == STATED
    if machine.ephemeral and not host.ephemeral and not bound:
        host = replace(host, ephemeral=True, ephemeral_by=machine.ephemeral)
    return host


def _limited(fleet: Fleet, host: Host, env: Mapping[str, str]) -> Host:
    """Apply the environment's bandwidth limit, which the core uses for planning."""
    if not env.get(BANDWIDTH_VARIABLE, "").strip():
        return host
    return replace(host, bandwidth_limit=Bandwidth(fleet.egress_bytes_per_second(host.name, env)))


def _overrides(fleet: Fleet, host: Host, env: Mapping[str, str], machine: Machine) -> dict[str, object]:
    """Return the settings that environment variables set, and the provider's default `flush_seconds` if unset."""
    applied = apply_environment(Routing(), env)
    overrides = {name: getattr(applied, name) for name in applied.stated - {"bandwidth_limit"}}
    if host.overrides.get("flush_seconds", fleet.routing.flush_seconds) is None and machine.flush_seconds is not None:
        overrides.setdefault("flush_seconds", machine.flush_seconds)
    return overrides


def replace_host(fleet: Fleet, host: Host) -> Fleet:
    """Return the fleet with one host's entry replaced and the config hash unchanged."""
    if not host.listed:
        return fleet.with_joined(host)
    changed = replace(fleet, hosts={**fleet.hosts, host.name: host})
    object.__setattr__(changed, "hash", fleet.hash)
    return changed


def root_of(host: Host, directory: Path) -> Path:
    """Resolve a node's root directory, relative to its data directory. Raises StartupError for `~unknown`.

    If an older release created the store elsewhere (in the working directory, or in a literal `~`), that path is kept.
    """
    stated = host.root or "files"
    expanded = os.path.expanduser(stated)
    root = directory / expanded
    if os.path.exists(root / OWN_FOLDER):
        return root
    for earlier in (directory / stated, Path(stated).absolute()) if host.root else ():
        if os.path.exists(earlier / OWN_FOLDER / "store"):
            return earlier
    if expanded.startswith("~"):
        raise StartupError(f"the root {stated} cannot be expanded: there is no such user here; write an absolute path")
    return root


def unexpanded_root(host: Host, root: Path) -> str:
    """Return a warning if the store is in a literal `~` directory that an older release created, or else ""."""
    stated = host.root or ""
    expanded = os.path.expanduser(stated)
    if expanded == stated or root == Path(expanded):
        return ""
    return (
        f"`root: {host.root}` means {expanded}, but an earlier release created the store in {root}, which stays in "
        f"use: stop the agent, move everything in {root} (including .spore) to {expanded}, and start it again"
    )
