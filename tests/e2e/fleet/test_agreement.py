"""Tests that real agents converge after downtime, after a partition, behind NAT, and when a node is cloned."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, ROUTING, durable, holds, running, started, written
from tests.support.clusters.netns import Machines, machines, spread

pytestmark = pytest.mark.processes
RECORDS, PORT = 500, 7946
HALVES = (("a", "b"), ("c", "d"))


def known(fleet: LocalFleet, node: str) -> dict[str, str]:
    """Return the digest of every artifact that an agent knows, by name."""
    return {row["name"]: row["digest"] for row in fleet.rows(node, "ls")}


def states(fleet: LocalFleet, node: str) -> dict[str, str]:
    return {row["node"]: row["state"] for row in fleet.ask(node, "peers")}


def put_many(fleet: LocalFleet, node: str, kind: str, count: int, folder: Path) -> None:
    """Put small artifacts over a single socket connection."""
    files = [folder / f"{kind}-{node}-{number:03}.npz" for number in range(count)]
    for file in files:
        file.write_bytes(f"{node} {file.name}".encode())
    fleet.spore(node, "put", *map(str, files), "--kind", kind)


@pytest.mark.slow
def test_a_node_that_was_down_converges_after_one_exchange(tmp_path: Path) -> None:
    """No periodic digest is due for ten minutes, so the node must catch up from the comparison at session start."""
    hosts = {**HOSTS, "c": {**HOSTS["c"], "flush_seconds": GENEROUS_SECONDS}}
    with running(hosts, gossip_interval_seconds=600) as fleet:
        assert fleet.terminate("c") == 0
        put_many(fleet, "a", "npz", RECORDS, tmp_path)
        fleet.until(lambda: len(known(fleet, "b")) == RECORDS, "b knows all", GENEROUS_SECONDS)
        fleet.start("c")
        fleet.until(lambda: known(fleet, "c") == known(fleet, "a"), "c knows what a knows", GENEROUS_SECONDS)
        assert len(known(fleet, "c")) == RECORDS


def test_an_outbound_only_node_receives_and_sends_everything() -> None:
    hosts: dict[str, dict[str, Any]] = {**{name: dict(facts) for name, facts in HOSTS.items()}}
    hosts["c"]["address"] = None
    contents = {size: os.urandom(size) for size in (5_000, 3 << 20)}
    with running(hosts) as fleet:
        for size, content in contents.items():
            written(fleet, "a", f"models/to-{size}.pth", content)
            written(fleet, "c", f"models/from-{size}.pth", content[::-1])
        for size, content in contents.items():
            holds(fleet, "c", f"models/to-{size}.pth", content)
            for node in ("a", "b"):
                holds(fleet, node, f"models/from-{size}.pth", content[::-1])
            durable(fleet, "c", f"model/models/from-{size}.pth")
        everything = known(fleet, "a")
        assert len(everything) == 2 * len(contents)
        fleet.until(lambda: known(fleet, "c") == everything, "c knows everything", GENEROUS_SECONDS)


# --- partitions ---


@contextmanager
def four(made: Machines) -> Iterator[LocalFleet]:
    hosts = {
        node: {"address": f"{made.address(node)}:{PORT}", "provider": f"provider-{node}"} for node in sum(HALVES, ())
    }
    folder = Path(tempfile.mkdtemp(prefix="spore-parted-"))
    try:
        with LocalFleet(folder, hosts, ROUTING) as fleet:
            spread(fleet, made)
            started(fleet)
            yield fleet
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.slow
@pytest.mark.root
def test_the_halves_of_a_partition_converge_after_it_heals(tmp_path: Path) -> None:
    with machines(*sum(HALVES, ())) as made, four(made) as fleet:
        for one, other in product(*HALVES):
            made.block(one, other, PORT)
        for half, others in (HALVES, HALVES[::-1]):
            for node in half:
                down = dict.fromkeys(others, "down")
                fleet.until(
                    lambda node=node, down=down: states(fleet, node).items() >= down.items(),  # type: ignore[misc]
                    f"{node} loses contact with the other half",
                    GENEROUS_SECONDS,
                )
        put_many(fleet, "a", "npz", 50, tmp_path)
        put_many(fleet, "c", "npz", 50, tmp_path)
        fleet.until(
            lambda: len(known(fleet, "b")) == len(known(fleet, "d")) == 50, "each half agrees", GENEROUS_SECONDS
        )
        made.unblock(*fleet.nodes)
        fleet.until(
            lambda: all(len(known(fleet, node)) == 100 for node in fleet.nodes),
            "every node knows every artifact",
            GENEROUS_SECONDS,
        )
        everything = known(fleet, "a")
        assert all(known(fleet, node) == everything for node in fleet.nodes)
        fleet.until(fleet.meshed, "all are alive again", GENEROUS_SECONDS)


# --- a cloned identity ---


def copied(fleet: LocalFleet, name: str) -> str:
    """Clone a node's data directory as a second machine with the same identity and manifest but another port."""
    original, twin = fleet.nodes[name], f"{name}-copy"
    (port,) = free_ports(1)
    folder = fleet.folder / twin
    shutil.copytree(original.folder, folder, ignore=shutil.ignore_patterns("agent.sock", "agent.log"))
    hosts_file = folder / HOSTS_FILE_NAME
    mine = f'"address": "127.0.0.1:{original.port}"'
    hosts_file.write_text(hosts_file.read_text().replace(mine, f'{mine}, "listen": "127.0.0.1:{port}"'))
    fleet.nodes[twin] = Node(twin, folder, port)
    return twin


@pytest.mark.main
def test_a_clone_of_a_running_node_is_rejected_and_reports_it() -> None:
    with running() as fleet:
        twin = copied(fleet, "c")
        original = fleet.nodes["c"].process
        fleet._launch(fleet.nodes[twin])
        log = fleet.nodes[twin].log
        fleet.until(
            lambda: log.read_text().count("another machine runs as c and answers") >= 2,
            "both peers reject the clone",
            GENEROUS_SECONDS,
        )
        assert original is not None
        assert original.poll() is None
        written(fleet, "c", "models/still.pth", b"the original works on")
        for node in ("a", "b"):
            fleet.until(
                lambda node=node: states(fleet, node)["c"] == "alive",  # type: ignore[misc]
                f"{node} sees the original",  # a late reply can make the original briefly suspect
                GENEROUS_SECONDS,
            )
            holds(fleet, node, "models/still.pth", b"the original works on")
        fleet.kill("c")  # a restarted machine must be admitted, so the rejection is not permanent
        fleet.until(
            lambda: states_of_copy(fleet, twin) == {"a": "alive", "b": "alive"},
            "the clone is admitted",
            GENEROUS_SECONDS,
        )


def states_of_copy(fleet: LocalFleet, twin: str) -> dict[str, str]:
    return {row["node"]: row["state"] for row in fleet.ask(twin, "peers") if row["node"] in ("a", "b")}
