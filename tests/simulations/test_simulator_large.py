"""Large clusters start converged, and spread changes in few hops."""

from dataclasses import replace
from math import log2
from random import Random

import pytest

from protocol.messages import Message, RowsMessage
from simulations import run
from simulations.workloads.fleets import generate_fleet
from simulations.workloads.options import LARGE_FLEET, Options
from simulations.world import World
from tests.support.lengths import scaled

pytestmark = pytest.mark.costly

QUIET = Options(nodes=30, operations=0, busy_ms=8_000, settled=True)


def test_a_converged_cluster_has_its_sessions_and_nothing_to_gossip(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(QUIET, generate_fleet(Random(1), 30), 1)
    told: list[Message] = []
    network = world.env.network
    send = network.send

    def note(node: str, peer: str, message: Message) -> bytes:
        told.append(message)
        return send(node, peer, message)

    monkeypatch.setattr(network, "send", note)
    world.run()
    assert world.oracle.violations == []
    assert told
    assert not [message for message in told if isinstance(message, RowsMessage)]
    for node in world.nodes.values():
        members = node.core.members
        assert len(members.alive) == 29
        assert set(members.sessions) >= set(members.swim.session_peers())


def test_every_node_of_a_converged_cluster_detects_a_failure() -> None:
    world = World(replace(QUIET, busy_ms=40_000), generate_fleet(Random(1), 30), 1)
    victim = world.nodes["node-07"]
    world.schedule.after(2_000, victim.vanish)
    world.run()
    assert world.oracle.violations == []
    assert all("node-07" not in node.core.members.alive for node in world.verdict.living())


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    "nodes", [250, pytest.param(scaled(1_000, least=LARGE_FLEET + 1), id="long", marks=pytest.mark.soak)]
)
def test_a_large_cluster_agrees(nodes: int) -> None:
    report = run("convergence", nodes, seed=1)
    assert report.nodes == nodes > LARGE_FLEET
    assert report.violations == ()
    assert report.coverage == 1.0
    assert report.accepted >= 10
    assert report.seconds_to_full <= 60
    assert report.hops <= 2 * log2(nodes) + 1  # the worst case over all records and nodes
