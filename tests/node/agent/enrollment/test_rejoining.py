"""Tests that a node that was down longer than tombstones last can rejoin without resurrecting or losing data."""

import asyncio
import fcntl
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from node.agent.enrollment.join import JoinError, join_cluster
from node.peers.pki.identity import Identity
from protocol.effects import Inline
from protocol.events import Put, Remove
from protocol.values import Batch, Holding, Member, NodeId, Place, Record, Rows, State
from simulations.checks.oracle import Request
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World
from storage.manifest.manifest import Manifest
from storage.manifest.rejoining import forget_cluster
from tests.support.components.net import NOW, Node, issuer_identity, run
from tests.support.error_codes import raises_code

DAY_MS = 24 * 3600 * 1000
GONE, KEPT, LATE = "model/gone.pth", "model/kept.pth", "npz/late.npz"


# In virtual time: four nodes, one of which is down for 125 days


@pytest.fixture
def world() -> World:
    """Replicate both artifacts everywhere. The last node is then partitioned, ingests another one, and dies."""
    options = Options(nodes=4, operations=0)
    world = World(options, generate_fleet(Random(1), 4, Shape()), 1)
    for node in world.nodes.values():
        node.start()
    world.schedule.run_until(20_000)
    first, away = (world.nodes[name] for name in sorted(world.nodes)[:: len(world.nodes) - 1])
    put(world, first, GONE, 1)
    put(world, first, KEPT, 2)
    world.schedule.run_until(60_000)
    assert all(len(versions(node, name)) == 1 for node in world.nodes.values() for name in (GONE, KEPT))
    world.env.network.partition({name: int(name == away.name) for name in world.nodes})
    put(world, away, LATE, 3)
    world.schedule.run_until(62_000)
    away.crash(power=False)
    first.handle(Remove(world.oracle.ask(Request(first.name, "remove", GONE, None)), GONE))
    world.schedule.run_until(90_000)
    assert versions(first, GONE)[0].state is State.DELETED
    return world


def put(world: World, node: SimNode, name: str, number: int) -> None:
    digest = bytes([number]) * 32
    request = world.oracle.ask(Request(node.name, "put", name, digest, 0, world.schedule.now_ms + 60_000))
    node.handle(Put(request, name, digest, digest, 1_000, 0o644, Inline(digest)))


def versions(node: SimNode, name: str) -> tuple[Record, ...]:
    return node.disk.catalog.versions(name)


def away_node(world: World) -> SimNode:
    return world.nodes[max(world.nodes)]


def after_125_days(world: World) -> None:
    """Advance the time, which in this simulator restarts all other nodes."""
    for node in world.nodes.values():
        node.clock_offset_ms += 125 * DAY_MS
        if node is not away_node(world):
            node.crash(power=False)
            node.start()
    world.schedule.run_until(world.schedule.now_ms + 60_000)
    assert all(versions(node, GONE) == () for node in world.nodes.values() if node.up)  # the tombstone has expired too
    world.env.network.partition({})


@pytest.mark.costly
def test_a_rejoining_node_resurrects_nothing_and_replicates_its_pending_artifacts(world: World) -> None:
    after_125_days(world)
    away_node(world).disk.forget_cluster()
    away_node(world).start()
    world.schedule.run_until(world.schedule.now_ms + 90_000)
    assert {node.disk.catalog.sketch().fold() for node in world.nodes.values()} == {
        away_node(world).disk.catalog.sketch().fold()
    }
    for node in world.nodes.values():
        assert versions(node, GONE) == ()
        assert [record.name for record in versions(node, LATE)] == [LATE]
        assert [record.name for record in versions(node, KEPT)] == [KEPT]
    holders = {holding.node for holding in away_node(world).disk.catalog.holdings(bytes([2]) * 32)}
    assert away_node(world).name in holders  # its file was not fetched again, and counts again
    assert sum(node.store.holds(bytes([3]) * 32) for node in world.nodes.values()) >= 3
    assert world.oracle.violations == []


@pytest.mark.costly
def test_without_rejoining_a_deleted_artifact_would_reappear(world: World) -> None:
    """This is the control for the previous test."""
    after_125_days(world)
    away_node(world).start()
    world.schedule.run_until(world.schedule.now_ms + 60_000)
    assert all(versions(node, GONE) for node in world.nodes.values())


# --- on a disk ---


def manifest_rows(folder: Path, node: NodeId) -> tuple[Place, ...]:
    """Write a manifest with rows of every type, and return its locations."""
    place = Place("models/a.pth", b"d" * 32, 1, 2, 3, 4)
    own = Record("model/a.pth", 7 << 16, node, b"d" * 32, b"b" * 32, 3)
    gone = replace(own, name="model/b.pth", state=State.DELETED)
    rows = Rows((own, gone), (Holding(node, b"s" * 16, b"d" * 32, 8 << 16),), (Member("other", 9),))

    async def write() -> None:
        manifest = await Manifest.open(folder / "manifest.db", cluster="fleet", node=node)
        await manifest.apply([Batch(rows, (place,))])
        await manifest.set_scanned()
        await manifest.close()

    asyncio.run(write())
    return (place,)


def check_forgotten(folder: Path, node: NodeId, places: tuple[Place, ...]) -> None:
    async def read() -> None:
        manifest = await Manifest.open(folder / "manifest.db", cluster="fleet", node=node)
        try:
            assert manifest.versions("model/a.pth") == manifest.versions("model/b.pth") == ()
            assert manifest.holdings(b"d" * 32) == ()
            assert manifest.members() == ()
            assert manifest.sketch().fold() == (0, 0)
            assert manifest.places(b"d" * 32) == places
            assert manifest.last_hlc() == 8 << 16  # new timestamps never fall below earlier ones
            assert manifest.boot == 2
            assert not manifest.scanned()
            assert (await manifest.queries.totals()).kinds == ()
        finally:
            await manifest.close()

    asyncio.run(read())


@pytest.mark.parametrize("node", ["b", "copy-of-b"])
def test_forgetting_the_cluster_keeps_local_locations_under_any_node_name(tmp_path: Path, node: NodeId) -> None:
    places = manifest_rows(tmp_path, "b")
    assert forget_cluster(tmp_path / "manifest.db", node) == 2
    check_forgotten(tmp_path, node, places)


def test_forgetting_the_cluster_without_a_manifest_does_nothing(tmp_path: Path) -> None:
    assert forget_cluster(tmp_path / "manifest.db", "b") == 0
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def a(tmp_path: Path) -> Identity:
    return issuer_identity(tmp_path / "a")


@pytest.mark.costly
def test_a_join_into_a_folder_with_a_manifest_forgets_its_rows(a: Identity, tmp_path: Path) -> None:
    folder = tmp_path / "b"
    folder.mkdir()
    places = manifest_rows(folder, "b")

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            await asyncio.to_thread(join_cluster, issuer.token(), folder, "b", clock=lambda: NOW)

    run(story)
    check_forgotten(folder, "b", places)


def test_a_join_under_a_running_agent_is_refused_and_changes_nothing(a: Identity, tmp_path: Path) -> None:
    folder = tmp_path / "b"
    folder.mkdir()

    async def story() -> None:
        async with Node(a) as issuer:
            issuer.listed.add("b")
            with (folder / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                with raises_code(JoinError, "conflict", match="an agent runs on"):
                    await asyncio.to_thread(join_cluster, issuer.token(), folder, "b", clock=lambda: NOW)
            assert not (folder / "identity").exists()

    run(story)
