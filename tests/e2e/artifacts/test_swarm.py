"""Tests swarm transfers between real agents with low egress limits: bytes sent per node, and the cost of failures."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, plain, running, started, written
from tests.support.clusters.payloads import sent_payload, staged_bytes

pytestmark = pytest.mark.processes
MIB = 1 << 20
SIZE = 40 * MIB
SLOW = "8 MB/s"  # an upload from one node takes five seconds, which is long enough to interrupt it
PLAIN = {"provider": "one", "bandwidth_limit": SLOW}


@contextmanager
def limited(names: str, **facts: Mapping[str, Any]) -> Iterator[LocalFleet]:
    hosts = {name: {**PLAIN, **facts.get(name, {})} for name in names}
    with running(hosts) as fleet:
        yield fleet


def has_part(fleet: LocalFleet, node: str, path: str, share: float) -> None:
    """Wait until a node has downloaded this share of the file. The download may also finish between two polls."""
    whole = fleet.nodes[node].root / path
    fleet.until(
        lambda: staged_bytes(fleet, node) >= share * SIZE or whole.exists(), f"{node} has {share:.0%}", GENEROUS_SECONDS
    )


@pytest.mark.ci
def test_a_push_to_two_nodes_uploads_about_one_copy_from_the_source() -> None:
    with limited("abc") as fleet:
        content = os.urandom(SIZE)
        written(fleet, "a", "checkpoints/step", content)
        durable(fleet, "a", "checkpoint/checkpoints/step", plain(content))
        for node in "bc":
            holds(fleet, node, "checkpoints/step", content)
        sent = {node: sent_payload(fleet, node) for node in "abc"}
        # the source fills gaps at the end; two full pushes would be twice the size
        assert sent["a"] <= 1.4 * SIZE, sent
        assert sum(sent.values()) <= 1.05 * 2 * SIZE, sent
        assert min(sent["b"], sent["c"]) >= 0.2 * SIZE, sent  # the receivers exchanged chunks


@pytest.mark.slow
def test_killing_one_receiver_halfway_does_not_affect_the_other() -> None:
    with limited("abcd") as fleet:
        content = os.urandom(SIZE)
        written(fleet, "a", "checkpoints/step", content)
        victim = fleet.until(lambda: _fetching(fleet), "two fetch it", GENEROUS_SECONDS)[0]
        has_part(fleet, victim, "checkpoints/step", 0.3)
        fleet.kill(victim)
        # the third node replaces the killed one
        facts = durable(fleet, "a", "checkpoint/checkpoints/step", plain(content))
        assert victim not in {holder["node"] for holder in facts["holders"]}


def _fetching(fleet: LocalFleet) -> list[str]:
    moving = {
        node: [t for t in fleet.ask(node, "status")["transfers"] if t["direction"] == "fetch"]
        for node, agent in fleet.nodes.items()
        if agent.running
    }
    found = sorted(node for node, transfers in moving.items() if transfers)
    return found if len(found) >= 2 else []


@pytest.mark.slow
def test_a_source_that_is_killed_halfway_resumes_after_its_restart() -> None:
    with limited("abc") as fleet:
        content = os.urandom(SIZE)
        written(fleet, "a", "models/best.pth", content)
        has_part(fleet, "b", "models/best.pth", 0.4)
        before = sent_payload(fleet, "a")
        fleet.kill("a")
        started(fleet, "a")
        durable(fleet, "a", "model/models/best.pth", plain(content))
        for node in "bc":
            holds(fleet, node, "models/best.pth", content)
        sent = before + sum(sent_payload(fleet, node) for node in "abc")
        assert sent <= 1.15 * 2 * SIZE  # received chunks were not sent again


def test_a_broadcast_reaches_every_eligible_node_and_lists_the_others() -> None:
    with limited("abcde", d={"excluded": True}) as fleet:
        content = os.urandom(SIZE)
        written(fleet, "a", "checkpoints/step", content)  # the hybrid policy makes only two copies
        durable(fleet, "a", "checkpoint/checkpoints/step", plain(content))
        done = fleet.spore("a", "broadcast", "checkpoint/checkpoints/step", "--timeout", "90s")
        assert "3 of 3 nodes have it" in done.stdout
        assert "it is excluded from sync" in done.stdout
        for node in "bce":
            holds(fleet, node, "checkpoints/step", content)
        facts = fleet.ask("a", "delivery", name="checkpoint/checkpoints/step")
        assert {row["node"]: row["state"] for row in facts["nodes"]} == {
            "b": "delivered", "c": "delivered", "e": "delivered", "d": "skipped",
        }  # fmt: skip


@pytest.mark.slow
def test_a_broadcast_survives_receivers_that_die_mid_transfer() -> None:
    with limited("abcdef") as fleet:
        content = os.urandom(SIZE)
        written(fleet, "a", "models/best.pth", content)
        has_part(fleet, "c", "models/best.pth", 0.3)
        fleet.kill("c")
        has_part(fleet, "e", "models/best.pth", 0.5)
        fleet.kill("e")
        for node in "bdf":
            holds(fleet, node, "models/best.pth", content)
        started(fleet, "c", "e")
        for node in "ce":
            holds(fleet, node, "models/best.pth", content)
