"""Ansible inventory plugin that reads `distributed_hosts.yaml`, so that there is only one list of hosts.

If Ansible runs in a separate environment, the plugin imports this project from its checkout or collection. An
invalid file is rejected with all of its errors, as in `spore check`.

With any other inventory, the role runs this file as a script to get the same variables; see `describe`.
"""

from __future__ import annotations

import importlib.util
import json
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin

PROJECT = Path(__file__).resolve().parents[4]
if sys.version_info < (3, 15):
    raise AnsibleParserError("spore's playbooks need Python 3.15 or later; `make bundle` creates such an environment")
if importlib.util.find_spec("protocol") is None:
    sys.path.append(str(PROJECT))
try:
    from node.config import ConfigError, load_fleet
    from protocol.fleet import PORT_DEFAULT, Fleet, Host, split_address
except ModuleNotFoundError as problem:
    raise AnsibleParserError(
        f"Ansible runs in {sys.prefix}, which has no {problem.name}. Install it there: "
        f"`{sys.executable} -m pip install {problem.name}`. Or use the Ansible that `make bundle` installs beside this "
        f"project: `. {PROJECT}/.venv/bin/activate`"
    ) from problem

DOCUMENTATION = r"""
name: spore_hosts
short_description: Hosts, groups and variables from distributed_hosts.yaml
description:
  - Groups are C(spore) (every host that SSH can reach, in the order in which they may be stopped), C(first_issuer),
    C(issuers), C(persistent), C(ephemeral), C(excluded), C(role_ROLE), C(provider_PROVIDER) and C(nfs_FIRST), named by
    the first host of an NFS group; and C(batch_NUMBER), the hosts that may stop together.
  - Hosts without an address and without C(ssh.host) are only in C(unreachable); they join by token.
options: {}
"""

BATCH_SHARE = 0.1  # share of the hosts that may stop at once: 90% keep working, and 1,000 hosts take ten batches


class InventoryModule(BaseInventoryPlugin):
    """Builds the inventory from one hosts file."""

    NAME = "spore_hosts"

    def verify_file(self, path: str) -> bool:
        return super().verify_file(path) and path.endswith(("hosts.yaml", "hosts.yml"))

    def parse(self, inventory: Any, loader: Any, path: str, cache: bool = True) -> None:
        super().parse(inventory, loader, path, cache)
        try:
            fleet = load_fleet(path)
        except (ConfigError, OSError) as error:
            raise AnsibleParserError(str(error)) from error
        reachable = {name: name for name, host in fleet.hosts.items() if ssh_address(host)}
        shared = fleet_variables(fleet, Path(path).resolve(), reachable)
        for group in ("spore", "issuers", "first_issuer", "persistent", "ephemeral", "excluded", "unreachable"):
            inventory.add_group(group)
        in_order = [name for batch in shared["spore_batches"] for name in batch]
        for name in dict.fromkeys([*in_order, *sorted(fleet.hosts)]):
            inventory.add_host(name)
            for group in groups(fleet.hosts[name]):
                inventory.add_child(inventory.add_group(group), name)
            for key, value in host_variables(fleet, fleet.hosts[name]).items():
                inventory.set_variable(name, key, value)
        if shared["spore_issuer"]:
            inventory.add_child("first_issuer", shared["spore_issuer"])
        for number, batch in enumerate(shared["spore_batches"], 1):
            for name in batch:
                inventory.add_child(inventory.add_group(f"batch_{number:04}"), name)
        for key, value in shared.items():
            inventory.set_variable("all", key, value)


def groups(host: Host) -> list[str]:
    """Return the inventory groups of a host."""
    if not ssh_address(host):
        return ["unreachable"]
    named = ["spore", f"role_{host.role}", "ephemeral" if host.ephemeral else "persistent"]
    named += [f"provider_{host.provider}"] if host.provider else []
    named += [f"nfs_{host.nfs_group}"] if host.nfs_group else []
    named += ["issuers"] if host.issuer else []
    named += ["excluded"] if host.excluded else []
    return ["".join(c if c.isalnum() else "_" for c in name) for name in named]


def ssh_address(host: Host) -> str:
    """Return the host's SSH address, or "" if it has none."""
    stated = host.ssh.host if host.ssh else None
    dialled = split_address(host.dial_address)[0] if host.dial_address else ""
    return stated or dialled


def host_variables(fleet: Fleet, host: Host) -> dict[str, Any]:
    """Return the host's connection variables and the settings that the role needs."""
    routing = fleet.routing_for(host.name)
    _, port = split_address(host.listen_address)
    opened = [(routing.workspace, True), *routing.allowed_paths]
    found = {
        "spore_node": host.name,
        "spore_address": host.dial_address or "",
        "spore_listen_port": port or PORT_DEFAULT,
        "spore_root": host.root or "",
        "spore_opened_paths": {path: writable for path, writable in sorted(opened) if path.startswith("/")},
        "spore_domain": fleet.domain(host.name),
        "spore_mates": [name for name in fleet.nfs_members(host.name) if name != host.name],
        "spore_ephemeral": host.ephemeral,
        "spore_flush_seconds": fleet.flush_seconds(host.name),
        "spore_disk_cap_percent": routing.disk_cap_percent,
        "spore_min_free_bytes": routing.min_free_bytes,
        "spore_metrics_port": routing.metrics_port or 0,
    }
    return found | connection(host)


def connection(host: Host) -> dict[str, Any]:
    """Return the host's SSH variables. A pinned host key is enforced; otherwise the key is trusted on first use."""
    ssh, address = host.ssh, ssh_address(host)
    found: dict[str, Any] = {"ansible_host": address} if address else {}
    options = ["StrictHostKeyChecking=accept-new"]
    if ssh is not None:
        found["ansible_port"] = ssh.port
        found |= {"ansible_user": ssh.user} if ssh.user else {}
        found |= {"ansible_ssh_private_key_file": str(Path(ssh.key).expanduser())} if ssh.key else {}
        if ssh.host_key:
            options = ["StrictHostKeyChecking=yes", "UserKnownHostsFile=/dev/null", "GlobalKnownHostsFile=/dev/null"]
            options.append(f"KnownHostsCommand=/bin/echo %H {ssh.host_key}")
    return found | {"ansible_ssh_common_args": shlex.join([word for option in options for word in ("-o", option)])}


def fleet_variables(fleet: Fleet, path: Path, names: Mapping[str, str]) -> dict[str, Any]:
    """Return the variables shared by all hosts. `names` maps the nodes of the inventory to their names there.

    `spore_batches` lists the hosts that may stop together. It and `spore_issuers` use inventory names.
    """
    reachable = {node: host for node, host in sorted(fleet.hosts.items()) if node in names or ssh_address(host)}
    issuers = [names.get(node, node) for node, host in reachable.items() if host.issuer]
    return {
        "spore_cluster": fleet.cluster,
        "spore_hosts_file": str(path),
        "spore_hosts_path": str(path),  # an operator's own `spore_hosts_file` may be relative
        "spore_min_copies": fleet.routing.min_copies,
        "spore_issuer": issuers[0] if issuers else "",
        "spore_issuers": issuers,
        "spore_holder_domains": {node: fleet.domain(node) for node, host in reachable.items() if not host.excluded},
        "spore_batches": batches({name: fleet.domain(node) for node, name in names.items()}, last=issuers),
    }


def batches(domains: Mapping[str, str], last: Sequence[str] = ()) -> list[list[str]]:
    """Split the hosts into ordered batches that may stop together.

    Copies are spread over failure domains, so a batch stays within one domain and holds at most a tenth of the hosts.
    With a single domain, every batch is one host. The first batch is one host, which limits the damage of a bad
    release. Issuers (`last`) come last, so that they are available while the other hosts request certificates.
    """
    at_most = max(1, int(len(domains) * BATCH_SHARE)) if len(set(domains.values())) > 1 else 1
    ordered = sorted(domains, key=lambda name: (name in last, domains[name], name))
    made: list[list[str]] = []
    for name in ordered:
        together = made and name not in last and len(made) > 1 and len(made[-1]) < at_most
        if together and domains[made[-1][0]] == domains[name]:
            made[-1].append(name)
        else:
            made.append([name])
    return made


def describe(request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables for the hosts of an ordinary inventory. tasks/hosts_file.yml builds the request."""
    if not request["path"]:
        raise AnsibleParserError("set spore_hosts_file to the path of distributed_hosts.yaml")
    paths = [directory / Path(request["path"]).expanduser() for directory in map(Path, request["directories"])]
    path = next(filter(Path.exists, paths), paths[0]).resolve()
    fleet = load_fleet(path)
    names = inventory_names(fleet, request)
    hosts = {name: host_variables(fleet, fleet.hosts[node]) for node, name in names.items()}
    unlisted = [name for name in request["required"] if name not in hosts]
    if unlisted:
        raise AnsibleParserError(
            f"{path} has no separate entry for {', '.join(unlisted)}: add one, or set spore_node to the entry's name"
        )
    return {"shared": fleet_variables(fleet, path, names), "hosts": hosts}


def inventory_names(fleet: Fleet, request: Mapping[str, Any]) -> dict[str, str]:
    """Map nodes to inventory hosts: by `spore_node`, by name, or else by an address that only one node has."""
    nodes_at: dict[str, list[str]] = {}
    for node, host in fleet.hosts.items():
        nodes_at.setdefault(ssh_address(host), []).append(node)
    by_name: dict[str, str] = {}
    by_address: dict[str, str] = {}
    for name, stated, address in zip(request["names"], request["nodes"], request["addresses"], strict=True):
        candidates = nodes_at.get(address or name, [])
        if (stated or name) in fleet.hosts:
            by_name.setdefault(stated or name, name)
        elif not stated and len(candidates) == 1:
            by_address.setdefault(candidates[0], name)
    return by_address | by_name


if __name__ == "__main__":
    try:
        answer = describe(json.loads(sys.argv[1]))
    except (AnsibleParserError, ConfigError, OSError) as failure:
        answer = {"error": str(failure)}
    sys.stdout.write(json.dumps(answer))
