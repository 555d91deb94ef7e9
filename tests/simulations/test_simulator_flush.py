"""The final flush saves a backlog of 80% of what the true uplink carries, although the node knows only its limit."""

from dataclasses import replace
from random import Random

import pytest

from node.agent.lifecycle.shutdown import EXIT_SHARE, OVERTIME_SECONDS
from protocol.events import Flush
from protocol.fleet import Fleet, Host, Kind
from simulations.fakes.uplinks import Uplinks
from simulations.workloads.options import Options
from simulations.world import World, gc_disabled
from tests.support.core.rentals import GRACE_SECONDS, Rental, draw_rental
from tests.support.known_faults import known_fault

pytestmark = pytest.mark.costly

PAYLOAD_SHARE = 0.955  # the rest of a link carries the headers of Ethernet, IP, TCP and TLS
FLUSH_MS = int((GRACE_SECONDS * (1 - EXIT_SHARE) + OVERTIME_SECONDS) * 1000)
START_MS = 5_000  # by then the nodes have connected


@gc_disabled()
def lost_sizes(rental: Rental, seed: int, has_hub: bool = True, other_bytes: int = 0) -> list[int]:
    random = Random(f"{seed}/cluster")
    hosts = {"rental": Host("rental", None if rental.is_behind_nat else "10.0.1.1:7946", ephemeral=True)}
    for number in range(rental.holders):
        name = f"holder-{number}"
        address = None if not has_hub or (number and random.random() < 0.25) else f"10.0.0.{number + 1}:7946"
        hosts[name] = Host(name, address, role="training", provider=random.choice(("one", "two")))
    kind = Kind("npz", strategy="hybrid", roles=random.choice(((), ("training",))))
    fleet = Fleet("simulated", hosts=hosts, kinds=(kind,))
    world = World(Options(len(hosts), capacity_bytes=1 << 40, equal_latency_ms=random.randint(1, 60)), fleet, seed)
    uplinks = world.env.streams.uplinks = Uplinks(world.schedule, fleet, world.oracle)
    uplinks.is_exact = True
    uplinks.slow_links["rental"] = int(rental.bits_per_second / 8 * PAYLOAD_SHARE)
    world.start()
    world.schedule.run_until(START_MS)
    node = world.nodes["rental"]
    sizes = {random.randbytes(32): size for size in rental.sizes}
    for digest, size in sizes.items():
        world.clients.ask_put(node, f"npz/training/{digest.hex()}.npz", digest, size)
    world.schedule.run_until(START_MS + rental.head_start_ms)
    node.handle(Flush(0, node.clock_ms() + FLUSH_MS, leave=True))
    end_ms = world.schedule.now_ms + GRACE_SECONDS * 1000
    if other_bytes:  # another program uses the link for a moment
        world.schedule.run_until(world.schedule.now_ms + random.randint(0, 12_000))
        for _ in range(4):
            uplinks.send("rental", "holder-0", other_bytes // 4, lambda: None)
    world.schedule.run_until(end_ms)
    assert not node.up
    assert world.oracle.violations == []
    holders = [each for each in world.nodes.values() if each is not node]
    return [size for digest, size in sizes.items() if not any(each.store.holds(digest) for each in holders)]


@pytest.mark.system
@pytest.mark.slow(cases=["[4-9]", "1?"])
@pytest.mark.release("shutdowns")
@pytest.mark.parametrize("seed", range(12))
def test_a_backlog_of_four_fifths_of_the_true_uplink_is_never_lost(seed: int) -> None:
    assert lost_sizes(draw_rental(seed), seed) == []


@pytest.mark.system
@pytest.mark.parametrize(
    ("games", "saves", "lost"), [(160, (), []), (30, (7 << 20,), []), (60, (10 << 20,), [10 << 20])]
)
def test_games_come_first_if_all_holders_are_behind_nat(games: int, saves: tuple[int, ...], lost: list[int]) -> None:
    rental = Rental(4_000_000, is_behind_nat=False, holders=2, head_start_ms=300, sizes=(60_000,) * games + saves)
    assert lost_sizes(rental, 1, has_hub=False) == lost


@pytest.mark.parametrize("seed", [14, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(15, 45))])
def test_no_backlog_is_lost_if_only_the_rental_has_an_address(seed: int) -> None:
    assert lost_sizes(replace(draw_rental(seed), is_behind_nat=False), seed, has_hub=False) == []


def test_a_short_drop_of_a_slow_links_rate_loses_nothing() -> None:
    rental = Rental(2_000_000, is_behind_nat=True, holders=1, head_start_ms=0, sizes=(4 << 20, 800_000))
    assert lost_sizes(rental, 8, other_bytes=400_000) == []  # so the link has the time
    assert lost_sizes(replace(rental, holders=4), 8, other_bytes=400_000) == []


@pytest.mark.parametrize("seed", [6, 9])
def test_downloads_do_not_prolong_a_long_drop(seed: int) -> None:
    rental = Rental(2_000_000, is_behind_nat=True, holders=4, head_start_ms=0, sizes=(3 << 20,))
    assert lost_sizes(rental, seed, other_bytes=2_000_000) == []


def test_a_drop_before_a_slow_links_rate_is_known_loses_nothing() -> None:
    rental = Rental(2_000_000, is_behind_nat=True, holders=1, head_start_ms=0, sizes=(4 << 20, 800_000))
    assert lost_sizes(rental, 6, other_bytes=400_000) == []
    lost = lost_sizes(replace(rental, holders=4), 6, other_bytes=400_000)
    with known_fault("The final flush misses a file"):
        assert lost == []


@pytest.mark.soak
@pytest.mark.parametrize("first", range(12, 512, 20))
def test_no_backlog_is_lost_in_many_more_seeds(first: int) -> None:
    assert [seed for seed in range(first, first + 20) if lost_sizes(draw_rental(seed), seed)] == []
