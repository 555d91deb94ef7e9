"""Runs real agents with the kinds and the routing of the example hosts file."""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, running
from tests.support.paths import ROOT


def example() -> dict[str, Any]:
    content: dict[str, Any] = yaml.safe_load((ROOT / "distributed_hosts.yaml").read_text())
    return content


def example_routing() -> dict[str, Any]:
    """Return the example's routing with local limits, and without the settings that name its machines."""
    routing = {**example()["sync_routing"], **local_fleet.ROUTING}
    for setting in ("bandwidth_limit_mbps", "exclude_from_sync", "nfs_sharing_groups", "allowed_external_storage"):
        routing.pop(setting, None)
    return routing


def without_metadata_service() -> dict[str, str]:
    """Return variables that direct an agent's requests for preemption notices to a closed local port."""
    return {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}


@contextmanager
def like_example(hosts: Mapping[str, Mapping[str, Any]], **changes: Any) -> Iterator[LocalFleet]:
    """Run these hosts with the example's kinds and intervals."""
    routing = {**dict.fromkeys(ROUTING), **example_routing(), **changes}
    with running(hosts, {"kinds": example()["kinds"]}, env=without_metadata_service(), **routing) as fleet:
        try:
            yield fleet
        finally:
            for node in fleet.nodes.values():  # all at once, so that their logs do not end with lost peers
                if node.process is not None:
                    node.process.kill()


@contextmanager
def example_cluster(folder: Path) -> Iterator[LocalFleet]:
    """Run the example's own hosts with local addresses, paths and limits. Its backup host is down."""
    hosts = example()["hosts"]
    routing = example()["sync_routing"]
    (shared,) = routing["nfs_sharing_groups"]
    os.makedirs(folder / "nfs")
    for name, host in hosts.items():
        if host.pop("address", None) is None:
            host["address"] = None
        for setting in ("advertise", "ssh", "max_disk_usage_percent", "root"):
            host.pop(setting, None)
        if name in shared:
            host["root"] = str(folder / "nfs")
    (backup,) = routing["allowed_external_storage"]
    backup.update(host="127.0.0.1", ssh={"port": free_ports(1)[0]})
    with like_example(
        hosts,
        exclude_from_sync=routing["exclude_from_sync"],
        nfs_sharing_groups=[shared],
        allowed_external_storage=[backup],
    ) as fleet:
        yield fleet


def root_of(fleet: LocalFleet, host: str) -> Path:
    return Path(fleet.hosts.get(host, {}).get("root", fleet.nodes[host].root))


def wait_for_copies(fleet: LocalFleet, host: str, path: str, copies: int) -> None:
    """Wait until a player's agent promises that other nodes have the present state of a database."""
    name = f"game/{host}/{path}"
    fleet.until(lambda: fleet.where(host, name), f"{name} is known", GENEROUS_SECONDS)
    fleet.spore(host, "wait", name, "--copies", str(copies), "--timeout", f"{GENEROUS_SECONDS:g}")


def replace_player(fleet: LocalFleet, host: str, successor: str) -> None:
    """Destroy a machine, and join one with an empty disk. The successor's name need not be in the hosts file."""
    issuers = [name for position, name in enumerate(fleet.hosts) if fleet.hosts[name].get("issuer", position == 0)]

    def is_name_free() -> bool:
        peers = [peer for issuer in issuers for peer in fleet.ask(issuer, "peers")]
        return all(peer["state"] in ("down", "left") for peer in peers if peer["node"] == successor)

    port = fleet.nodes[host].port if successor == host else free_ports(1)[0]
    fleet.kill(host)
    shutil.rmtree(fleet.nodes.pop(host).folder)
    fleet.until(is_name_free, f"the issuers know that {host} is gone", GENEROUS_SECONDS)
    fleet.nodes[successor] = Node(successor, fleet.folder / successor, port)
    role = () if successor in fleet.hosts else ("--role", "selfplay")
    token = json.loads(fleet.spore(issuers[0], "token", "--ephemeral", *role, "--json").stdout)["token"]
    fleet.spore(successor, "join", token, "--node", successor)
    replace(fleet, env={**fleet.env, "SPORE_LISTEN": f"127.0.0.1:{port}"}).start(successor)
