"""A node behind NAT gets rows and files as promptly as any other, in a fleet that is never quiet."""

from collections import Counter
from dataclasses import replace

import pytest

from protocol import messages as m
from protocol.fleet import DEFAULT_KINDS, Fleet, Host, Routing
from protocol.gossip.peers import UNUSED_MS
from protocol.swim.state import SwimState
from simulations import Case
from simulations.inspection.gossip import late_gossip
from simulations.scenarios import build_case
from simulations.workloads.options import Options, with_writes
from simulations.workloads.script import Write
from simulations.world import World

LAG_SECONDS_MAX = 5
GAMES = Write("p0", "game", 2_000, 500, "files", 0)


def models(writer):
    return Write(writer, "model", 300_000, 5_000, "versions", 0)


def started(hubs, players, *writes, seed=1, first_write_ms=6_000):
    hosts = [Host(f"t{n}", f"t{n}:7946", role="training") for n in range(hubs)]
    hosts += [Host(f"p{n}", None, role="selfplay", ephemeral=True) for n in range(players)]
    kinds = (replace(DEFAULT_KINDS[0], roles=("training",)), *DEFAULT_KINDS[1:])
    options = Options(len(hosts), first_write_ms + 12_000, what_if=True, first_write_ms=first_write_ms)
    fleet = Fleet("simulated", Routing(), kinds, {host.name: host for host in hosts})
    world = World(with_writes(options, writes), fleet, seed)
    world.start()
    world.clients.schedule()
    return world


def lag_seconds(world):
    world.schedule.run_until(world.options.busy_ms + 2_000 * LAG_SECONDS_MAX)
    assert world.oracle.violations == []
    (lag,) = [lag for lag in world.env.deliveries.lags() if (lag.kind, lag.role) == ("model", "selfplay")]
    assert lag.arrived
    assert not lag.missing
    return lag.max_seconds


@pytest.mark.main(cases=["1-2-p1-1"])
@pytest.mark.system
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 6))])
@pytest.mark.parametrize(("hubs", "players", "writer"), [(3, 30, "t0"), (3, 10, "p1"), (1, 2, "p1"), (1, 14, "t0")])
def test_a_small_model_reaches_every_player_within_five_seconds(hubs, players, writer, seed):
    assert lag_seconds(started(hubs, players, GAMES, models(writer), seed=seed)) <= LAG_SECONDS_MAX


@pytest.mark.costly
def test_players_get_models_from_the_last_hub():
    world = started(3, 10, GAMES, models("t0"), first_write_ms=35_000)
    world.schedule.run_until(5_000)
    world.nodes["t1"].vanish()
    world.nodes["t2"].vanish()
    assert lag_seconds(world) <= LAG_SECONDS_MAX


@pytest.mark.system
def test_a_player_gets_each_row_from_two_hubs_and_few_players_return_it():
    world = started(5, 20, models("t0"))
    world.schedule.run_until(5_000)
    copies = Counter()

    def count(node, peer, message):
        if isinstance(message, m.RowsMessage):
            copies.update((peer, record.key) for record in message.rows.records if record.kind == "model")

    world.oracle.on_sending = count
    lag_seconds(world)
    assert max(copies[key] for key in copies if key[0].startswith("p")) == 2
    assert max(copies.values()) <= 6


@pytest.mark.soak
def test_idle_players_keep_their_sessions():
    world = started(1, 14, models("t0"), first_write_ms=2 * UNUSED_MS)
    world.schedule.run_until(UNUSED_MS + 10_000)
    members = world.nodes["t0"].core.members
    assert len(members.sessions) == 14
    assert not any(peer.parted_ms for peer in members.peers.values())


@pytest.mark.costly
def test_the_simulator_notices_nodes_that_gossip_skips(monkeypatch):
    monkeypatch.setattr(SwimState, "subscribe", lambda *_: None)
    world = started(3, 4, models("t0"))
    world.schedule.run_until(5_000)
    assert late_gossip(world.verdict.living())


@pytest.mark.costly
def test_most_generated_rentals_are_behind_nat():
    fleets = [build_case(Case("spot-storm", seed)).fleet for seed in range(20)]
    rentals = Counter(bool(host.address) for fleet in fleets for host in fleet.hosts.values() if host.ephemeral)
    assert rentals[False] > rentals[True] > 0
