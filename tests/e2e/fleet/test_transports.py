"""Tests `sync`, rate limits, and relaying between outbound-only nodes, with real agents on loopback."""

import json
import os
import signal
import time
from collections.abc import Iterator

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, holds, logged, running, signalled, written
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.processes
MIB = 1 << 20


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    """Yield a cluster in which a and b store replicas, and c is excluded and only downloads."""
    hosts = {**HOSTS, "c": {**HOSTS["c"], "excluded": True}}
    with running(hosts, min_copies=1) as made:
        yield made


def choices(fleet: LocalFleet, node: str, name: str) -> list[tuple[str, str]]:
    facts = fleet.where(node, name)
    assert facts is not None
    return [(choice["transport"], choice["outcome"]) for choice in facts["transfers"]]


@pytest.mark.main
def test_sync_copies_an_artifact_to_a_node_or_explains_why_not(fleet: LocalFleet) -> None:
    content = os.urandom(3 * MIB)
    written(fleet, "a", "checkpoints/step-1", content)
    durable(fleet, "a", "checkpoint/checkpoints/step-1")
    done = json.loads(fleet.spore("a", "sync", "checkpoint/*", "--to", "b", "--priority", "high", "--json").stdout)
    assert (done["moved"] + done["there"], done["left_count"]) == (1, 0)
    holds(fleet, "b", "checkpoints/step-1", content)
    refused = fleet.spore("a", "sync", "checkpoint/*", "--to", "c", check=False)
    assert (refused.returncode, "c is excluded from sync" in refused.stdout) == (1, True)
    assert fleet.spore("b", "sync").returncode == 0
    suffix = json.loads(fleet.spore("a", "sync", "checkpoints/*", "--to", "b", "--json").stdout)  # without the kind
    assert (suffix["there"], suffix["left_count"]) == (1, 0)
    nothing = fleet.spore("a", "sync", "weights/*", check=False)
    assert (nothing.returncode, printed_code(nothing.stderr)) == (1, "not_found")


@pytest.mark.main
def test_a_limit_applies_at_once_and_a_reload_restores_the_configured_one(fleet: LocalFleet) -> None:
    rows = json.loads(fleet.spore("a", "limit", "2", "--json").stdout)
    assert rows[0] == {"egress": "all of a", "bytes_per_second": 2_000_000, "by": "spore limit"}
    content = os.urandom(6_000_000)
    began = time.monotonic()
    written(fleet, "a", "checkpoints/step-2", content)
    holds(fleet, "b", "checkpoints/step-2", content)
    assert time.monotonic() - began >= 2.4  # three seconds at this rate, minus the burst
    fleet.spore("a", "limit", "default")
    path = fleet.nodes["a"].folder / HOSTS_FILE_NAME
    path.write_text(fleet.hosts_file(bandwidth_limit="80 Mbit/s", peer_limits={"b": "1 MB/s"}))
    signalled(fleet, "a", signal.SIGHUP)
    logged(fleet, "a", "reloaded")
    rows = json.loads(fleet.spore("a", "limit", "--json").stdout)
    assert [(row["egress"], row["bytes_per_second"]) for row in rows][-1] == ("to b", 1_000_000)


def test_two_outbound_only_nodes_exchange_an_artifact_through_a_relay() -> None:
    """Neither node accepts connections. The coordinator relays the artifact without storing it."""
    hosts = {
        "c": {"provider": "three", "excluded": True},
        "a": {"provider": "one", "address": None},
        "b": {"provider": "two", "address": None},
    }
    contents = {"models/large.pth": os.urandom(5 * MIB), "models/small.pth": os.urandom(5_000)}
    with running(hosts, min_copies=1) as made:
        for path, content in contents.items():
            written(made, "a", path, content)
        for path, content in contents.items():
            holds(made, "b", path, content)
            assert choices(made, "b", f"model/{path}")[-1] == ("relay", "arrived")
            facts = made.where("c", f"model/{path}")
            assert facts is not None
            assert {holder["node"] for holder in facts["holders"]} <= {"a", "b"}
        made.until(lambda: not made.ask("a", "status")["at_risk"]["artifacts"], "a knows of the copy", GENEROUS_SECONDS)
        logged(made, "c", "relayed:", "was relayed to b")
