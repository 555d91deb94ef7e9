"""Removing one version deletes it permanently and spares the others on every node, also in a mixed-release fleet."""

from random import Random

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Answer
from protocol.events import Remove
from protocol.values import Digest, Record, State
from simulations.checks.oracle import Request
from simulations.fakes.node import SimNode
from simulations.scenarios import Case, build_case
from simulations.workloads.clients import Clients
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World
from tests.support.core.cores import Bench, digest, only

PATH = "checkpoints/latest.pt"
NAME = f"checkpoint/{PATH}"
OLD, GOOD, TORN, NEXT = (bytes([number]) * 32 for number in (1, 2, 3, 4))


def started() -> World:
    world = World(Options(nodes=4, operations=0), generate_fleet(Random(1), 4, Shape()), 1)
    for node in world.nodes.values():
        node.start()
    after(world, 20)
    return world


def after(world: World, seconds: int) -> None:
    world.schedule.run_until(world.schedule.now_ms + seconds * 1_000)


def saved(world: World, node: SimNode, *contents: Digest) -> None:
    for content in contents:
        node.watcher.user_writes(PATH, content, 2 * CHUNK_BYTES)
        after(world, 30)


def remove(world: World, node: SimNode, content: Digest) -> None:
    request = world.oracle.ask(Request(node.name, "remove", NAME, None))
    node.handle(Remove(request, NAME, version=content))
    after(world, 30)


def digests(node: SimNode) -> list[Digest]:
    """Return the kept digests, newest first. Some may be recorded twice."""
    return list(dict.fromkeys(version.digest for version in versions(node)))


def versions(node: SimNode) -> tuple[Record, ...]:
    return node.disk.catalog.versions(NAME)


def lying(node: SimNode, content: Digest) -> list[str]:
    return [path for path, file in node.store.files.items() if file.digest == content]


def at_path(node: SimNode) -> Digest | None:
    file = node.store.files.get(PATH)
    return file.digest if file else None


@pytest.mark.costly
@pytest.mark.parametrize("writer", [0, 1])
def test_when_the_newest_version_is_removed_the_next_one_has_its_path_on_every_node(writer: int) -> None:
    world = started()
    nodes = list(world.nodes.values())
    saved(world, nodes[writer], OLD, GOOD, TORN)
    had_it = [node for node in nodes if at_path(node) == TORN]
    assert nodes[writer] in had_it
    remove(world, nodes[0], TORN)
    for node in nodes:
        assert digests(node) == [GOOD, OLD]
        assert lying(node, TORN) == []
    assert at_path(nodes[writer]) == GOOD
    assert {at_path(node) for node in had_it} <= {GOOD, None}
    saved(world, nodes[writer], NEXT)
    assert [digests(node) for node in nodes] == [[NEXT, GOOD, OLD]] * 4


@pytest.mark.costly
def test_removing_an_older_version_spares_the_others() -> None:
    world = started()
    nodes = list(world.nodes.values())
    saved(world, nodes[0], OLD, TORN, GOOD)
    remove(world, nodes[1], TORN)
    assert [digests(node) for node in nodes] == [[GOOD, OLD]] * 4
    assert [lying(node, TORN) for node in nodes] == [[]] * 4
    assert at_path(nodes[0]) == GOOD
    remove(world, nodes[1], OLD)
    assert [digests(node) for node in nodes] == [[GOOD]] * 4


def test_the_only_version_and_one_that_is_not_there_are_refused() -> None:
    alpha = Bench().boot()
    alpha.accepted(NAME, 5)
    for number, why in ((5, "has no other version"), (6, "has no such version any more")):
        (answer,) = only(alpha.done(Remove(9, NAME, version=digest(number))), Answer)
        assert why in answer.error
    assert [version.digest for version in alpha.catalog.versions(NAME)] == [digest(5)]


@pytest.mark.costly
def test_a_removed_version_does_not_return_with_a_node_that_was_down() -> None:
    world = started()
    nodes = list(world.nodes.values())
    saved(world, nodes[0], OLD, GOOD, TORN)
    nodes[3].crash(power=False)
    remove(world, nodes[1], TORN)
    remove(world, nodes[1], OLD)
    assert TORN in digests(nodes[3])
    nodes[3].start()
    after(world, 120)
    assert [digests(node) for node in nodes] == [[GOOD]] * 4
    assert [lying(node, TORN) for node in nodes] == [[]] * 4


@pytest.mark.costly
def test_a_remaining_version_without_a_copy_is_kept_by_its_writer_until_it_has_one() -> None:
    world = started()
    nodes = list(world.nodes.values())
    world.env.network.partition({node.name: int(node is nodes[0]) for node in nodes})
    saved(world, nodes[0], GOOD, TORN)
    remove(world, nodes[0], TORN)
    nodes[0].crash(power=True)
    nodes[0].start()
    after(world, 30)
    assert [digests(node) for node in nodes[1:]] == [[]] * 3
    world.env.network.partition({})
    after(world, 120)
    assert [digests(node) for node in nodes] == [[GOOD]] * 4
    assert sum(bool(lying(node, GOOD)) for node in nodes) >= 3
    assert at_path(nodes[0]) == GOOD


@pytest.mark.costly
def test_a_removed_version_becomes_no_conflict_copy_for_either_writer() -> None:
    world = started()
    nodes = list(world.nodes.values())
    saved(world, nodes[0], GOOD)
    saved(world, nodes[1], TORN)
    remove(world, nodes[2], TORN)
    assert [digests(node) for node in nodes] == [[GOOD]] * 4
    assert [lying(node, TORN) for node in nodes] == [[]] * 4
    names = {version.name for node in nodes for version in node.disk.catalog.sharers(TORN)}
    assert names == set()


def remove_some_version(users: Clients) -> None:
    """Remove one version instead of the whole name, if the name has two."""
    nodes = [node for node in users.nodes.values() if node.up]
    known = [(node, node.core.ctx.versions(name)) for node in nodes for name in sorted(users.env.oracle.by_name)]
    several = [(node, versions) for node, versions in known if len(versions) > 1 and versions[0].state is State.LIVE]
    if several:
        node, versions = users.random.choice(several)
        users.env.bites["version_removed"] = users.env.bites.get("version_removed", 0) + 1
        node.handle(Remove(0, versions[0].name, version=users.random.choice(versions[:3]).digest))


@pytest.mark.slow
@pytest.mark.system
def test_removing_versions_breaks_no_promise_whatever_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Clients, "_remove", remove_some_version)
    world = build_case(Case("first-light", 4))
    world.run()
    assert world.env.bites["version_removed"] > 0
    assert world.oracle.violations == []
