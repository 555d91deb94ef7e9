"""Simulates how configurations and revocations spread, with concurrent issuers, partitions, crashes and forgeries."""

from random import Random

import pytest

from protocol.events import Declare
from protocol.gossip.config_history import CONFIGS
from simulations.workloads.configurations import Configurations
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World, gc_disabled
from tests.support.lengths import sampled

pytestmark = pytest.mark.costly

ISSUERS = ("node-00", "node-01", "node-02")
HEAL_MS_MAX = 120_000


def started(count: int, seed: int, domains: int) -> tuple[World, Configurations]:
    """Start a converged fleet. From eight nodes on, one is ephemeral and one is behind NAT."""
    fleet = generate_fleet(Random(seed), count, Shape(domains=domains))
    world = World(Options(count, operations=0, settled=True), fleet, seed)
    world.start()
    wait(world, 1_000)
    return world, Configurations(world.env, world.nodes, ISSUERS)


def wait(world: World, duration_ms: int) -> None:
    world.schedule.run_until(world.schedule.now_ms + duration_ms)


@gc_disabled()
def test_a_configuration_and_a_revocation_reach_sixty_nodes_within_two_virtual_seconds() -> None:
    world, configurations = started(60, seed=1, domains=4)
    issuer, revoked = world.nodes["node-00"], "spore/revoked/stolen"
    version = configurations.apply(issuer)
    issuer.handle(Declare(0, revoked, (("since", 1),)))
    wait(world, 2_000)
    assert configurations.installed == dict.fromkeys(world.nodes, version)
    assert [name for name, node in world.nodes.items() if not node.disk.catalog.versions(revoked)] == []


@gc_disabled()
def concurrent_applies(seed: int) -> int:
    """Run one seed, check that it converges, and return the number of changes that lost."""
    random = Random(seed)
    world, configurations = started(8, seed, domains=2)
    nodes, applied, forging = world.nodes, [], seed % 4 == 3
    for _ in range(random.randint(2, 3)):
        world.env.network.partition({name: random.randrange(random.randint(1, 3)) for name in nodes})
        nodes[random.choice(sorted(nodes))].crash(power=random.random() < 0.5)
        for name in random.choices(ISSUERS, k=random.randint(2, 4)):
            if nodes[name].up:
                applied.append(configurations.apply(nodes[name]))
                wait(world, random.choice((200, 1_000)))  # the command returns only after the commit
        if applied and forging:
            configurations.forge(nodes["node-06"], applied[-1].slot)
        for node in nodes.values():
            if not node.up and random.random() < 0.5:
                configurations.restart(node)
    world.env.network.partition({})
    for node in nodes.values():
        configurations.restart(node)
    winner = max(applied, key=lambda version: (version.number, version.at, version.id), default=None)
    by_id, chain, version = {version.id: version for version in applied}, [], winner
    while version is not None:
        chain.append(version)
        version = by_id.get(version.parent)
    lost = [version for version in applied if version not in chain]

    def reports_losses(issuer: str) -> bool:
        kept = max((version.number for version in chain if version.issuer == issuer), default=0)
        expected = {version for version in lost if version.issuer == issuer and version.number > kept}
        told = set(configurations.history(nodes[issuer]).lost_changes(issuer))
        return told <= expected if forging else told == expected  # a forgery can erase history

    def converged() -> bool:
        agreed = all(len(n.core.members.alive) == 7 and n.core.members.policies_agree() for n in nodes.values())
        installed = all(configurations.installed.get(name) == winner for name in nodes)
        return agreed and installed and all(map(reports_losses, ISSUERS))

    end_ms = world.schedule.now_ms + HEAL_MS_MAX
    while not converged():
        assert world.schedule.now_ms < end_ms, f"seed {seed}: {configurations.installed}"
        wait(world, 500)
    wait(world, 2_000)
    assert converged(), f"seed {seed}"
    return len(lost)


def test_concurrent_applies_with_partitions_converge() -> None:
    assert sum(map(concurrent_applies, range(5))) > 0


@pytest.mark.soak
@pytest.mark.parametrize("first", sampled(range(0, 1000, 50)))
def test_a_thousand_seeds_of_concurrent_applies_converge(first: int) -> None:
    assert sum(map(concurrent_applies, range(first, first + 50))) > 0


def test_an_issuer_publishes_its_installed_version_again_if_no_manifest_has_it() -> None:
    world, configurations = started(4, seed=1, domains=2)
    issuer = world.nodes["node-00"]
    version = configurations.installed[issuer.name] = configurations.apply(issuer)
    issuer.crash(power=True)
    assert not issuer.disk.catalog.below(CONFIGS, 1)
    configurations.restart(issuer)
    wait(world, 10_000)
    assert configurations.installed == dict.fromkeys(world.nodes, version)
    assert issuer.disk.catalog.below(f"{CONFIGS}/again", 1)
