"""The simulator's invariants of node state: each test breaks one and expects a violation."""

from dataclasses import replace
from random import Random

import pytest

from protocol.messages import Lacking
from protocol.streams.trash import Deletion, line_deletion_name
from protocol.swim.claims import Claim, Standing
from protocol.transfers.inbound import INCOMING_MAX
from protocol.values import Batch, Holding, Record, Rows
from simulations.checks.failures import Failure
from simulations.checks.oracle import VIOLATIONS_MAX
from simulations.fakes.node import SimNode
from simulations.scenarios import build
from simulations.workloads.fleets import generate_fleet
from simulations.workloads.options import Options
from simulations.world import World

STAMP = 1_770_000_000_000 << 16  # later than anything in the run
RECORD = Record("npz/a", STAMP, "node-00", b"d" * 32, b"b" * 32, 5)
DELETION = line_deletion_name("watch/run", "line")


@pytest.fixture
def world() -> World:
    """A small cluster that starts converged."""
    world = World(Options(nodes=5, settled=True), generate_fleet(Random(1), 5), 1)
    world.inspection.start()
    for name in world.nodes:
        world.nodes[name].start()
    world.schedule.run_until(20_000)
    assert world.oracle.violations == []
    return world


def found(world: World, node: SimNode | None = None) -> list[str]:
    """Return the violations without their times."""
    world.inspection.check_node(node or world.nodes["node-00"])
    return [violation.partition(": ")[2] for violation in world.oracle.violations]


@pytest.mark.costly
def test_a_sketch_that_does_not_match_the_rows_is_reported(world: World) -> None:
    world.nodes["node-00"].disk.catalog.sketch().add(12_345)
    assert found(world) == ["the sketch of node-00 is not that of its 5 committed rows"]


@pytest.mark.costly
def test_a_map_beyond_its_bound_is_noticed(world: World) -> None:
    incoming = world.nodes["node-00"].core.inbound.incoming
    incoming.update({("node-01", number): None for number in range(INCOMING_MAX + 1)})  # type: ignore[misc]
    assert found(world) == ["node-00 has 65 incoming transfers, and 64 is the bound"]


@pytest.mark.costly
def test_an_incarnation_that_falls_is_noticed(world: World) -> None:
    assert found(world) == []
    world.nodes["node-00"].core.members.swim.state.incarnation -= 1
    assert "the incarnation of node-00 fell from" in found(world)[0]


@pytest.mark.costly
def test_an_incarnation_that_its_owner_never_had_is_noticed(world: World) -> None:
    view = world.nodes["node-00"].core.members.swim.view
    view.merge(Claim("node-01", Standing.ALIVE, 1 << 40), 0)
    assert found(world) == ["node-00 has an incarnation of node-01 that node-01 never announced"]


@pytest.mark.costly
def test_only_the_kept_copies_of_a_snapshot_may_have_its_stamp(world: World) -> None:
    label = "~20260301T143000Z-5e90cc38"
    world.nodes["node-00"].core.ctx.clock.restate(STAMP)

    def commit(stream: str) -> None:
        record = replace(RECORD, name=f"spore-index/file/{stream}/{1:016x}/00000001")
        world.inspection.committed("node-00", Batch(Rows((record,))))

    for labels in range(3):
        commit(f"x.db{label * labels}")
    assert found(world) == []
    commit(f"y.db{label * 2}")
    assert found(world) == [f"node-00 used its stamp {STAMP} for two different rows"]


@pytest.mark.costly
@pytest.mark.parametrize(("name", "undone", "blocks"), [("npz/a", 1, True), (DELETION, 0, True), (DELETION, 1, False)])
def test_a_reused_stamp_is_reported(world: World, name: str, undone: int, blocks: bool) -> None:
    record = replace(RECORD, name=name, meta=Deletion(undone=undone).meta())
    holding = Holding("node-00", b"s" * 16, b"d" * 32, STAMP)
    world.nodes["node-00"].core.ctx.clock.restate(STAMP)
    world.inspection.committed("node-00", Batch(Rows((record,))))
    world.inspection.committed("node-01", Batch(Rows((record,), (holding,))))
    assert found(world) == []
    world.inspection.committed("node-00", Batch(Rows(holdings=(holding,))))
    assert found(world) == [f"node-00 used its stamp {STAMP} for two different rows"]
    assert [failure.blocks for failure in world.oracle.failures] == [blocks]


@pytest.mark.costly
def test_a_request_for_a_row_that_is_not_missing_is_reported(world: World) -> None:
    has = next(iter(world.nodes["node-00"].disk.catalog.tables.prints))
    world.inspection.sending("node-00", "node-01", Lacking((has, 77)))
    assert found(world) == [
        "node-00 asks node-01 for a row that it has",
        "node-00 asks node-01 for row 000000000000004d, which nobody ever had",
    ]


@pytest.mark.costly
def test_a_node_with_a_wrong_membership_view_is_reported(world: World) -> None:
    living = list(world.nodes.values())
    assert world.inspection.membership(living) == []
    del world.nodes["node-02"].core.members.alive["node-04"]
    assert world.inspection.membership(living) == ["node-02 is wrong about who is alive: node-04"]


@pytest.mark.costly
def test_traffic_in_an_idle_cluster_is_reported(world: World) -> None:
    assert world.inspection.traffic(5 * 6 * 2_048, 6_000) is None
    assert world.inspection.traffic(5 * 6 * 2_060, 6_000) == "an idle node sends 2060 bytes a second"


@pytest.mark.main(cases=["False"])
@pytest.mark.system
@pytest.mark.parametrize("writes_rows", [False, True])
def test_endless_traffic_is_reported_even_if_nodes_keep_writing_rows(world: World, monkeypatch, writes_rows) -> None:
    def send() -> None:
        world.env.network.bytes += 100_000
        world.schedule.after(1_000, send)

    monkeypatch.setattr(world.oracle, "count_rows", lambda: world.schedule.now_ms * writes_rows)
    send()
    world.settle()
    assert ["an idle node sends" in violation for violation in found(world)] == [True]


@pytest.mark.costly
@pytest.mark.parametrize("lacks_copies", [False, True])
def test_lasting_waste_does_not_hide_missing_copies(world: World, monkeypatch, lacks_copies) -> None:
    world.options = replace(world.options, heal_ms_max=10_000)
    monkeypatch.setattr(world.verdict, "_abandoned_uploads", lambda node: ["an upload is left"])
    monkeypatch.setattr(world.verdict, "_few_copies", lambda: ["a copy is missing"] * lacks_copies)
    world.settle()
    assert list(world.oracle.failures) == [Failure.GROWTH] + [Failure.NO_COPIES] * lacks_copies
    assert "an upload is left" in world.oracle.violations[0]


def test_a_flood_of_waste_does_not_hide_a_later_violation(world: World) -> None:
    for number in range(VIOLATIONS_MAX):
        world.oracle.violation(f"offer {number} is needless", Failure.WASTE)
    world.oracle.violation("a rule without a class is broken")
    assert [failure.blocks for failure in world.oracle.failures] == [False, True]


@pytest.mark.costly
def test_runs_request_missing_rows_so_the_check_is_not_vacuous() -> None:
    world = build("partition", None, 1)
    world.options = replace(world.options, heal_ms_max=200_000)
    world.run()
    assert world.oracle.violations == []
    assert world.inspection.differences > 5
