"""Tests binding, connecting, joining and replication on IPv6-only hosts."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import ROUTING, durable, started, written

pytestmark = pytest.mark.system


@pytest.mark.main
@pytest.mark.processes
def test_a_node_joins_and_receives_replicas_on_an_ipv6_only_network(tmp_path: Path) -> None:
    content = os.urandom((9 << 20) + 1)
    with LocalFleet(tmp_path, {"a": {}, "b": {}}, {**ROUTING, "min_copies": 1}) as fleet:
        for node in fleet.nodes.values():
            hosts = node.folder / HOSTS_FILE_NAME
            hosts.write_text(hosts.read_text().replace('"127.0.0.1:', '"[::1]:'))
        shutil.rmtree(fleet.nodes["b"].folder)
        fleet.start("a")
        token = json.loads(fleet.spore("a", "token", "--json").stdout)["token"]
        join = [sys.executable, "-m", "node.cli", "join", token, str(fleet.nodes["b"].folder), "--node", "b"]
        assert subprocess.run(join, check=False).returncode == 0
        started(fleet, "b")
        written(fleet, "a", "models/large.pth", content)
        durable(fleet, "a", "model/models/large.pth")


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "ip"))), reason="needs root and ip")
def test_the_first_node_detects_its_address_on_an_ipv6_only_host() -> None:
    network = "ip link set lo up && ip address add 2001:db8:5::7/64 dev lo && ip -6 route add default dev lo"
    ask = "from node.commands.workflows.create_cluster import _own_address; print(_own_address())"
    enclosed = ["unshare", "--net", "sh", "-c", f'{network} && exec "$0" -c "$1"', sys.executable, ask]
    done = subprocess.run(enclosed, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout.strip(), done.stderr) == ("[2001:db8:5::7]", "")
