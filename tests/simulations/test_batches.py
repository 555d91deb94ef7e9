"""A busy fleet gossips the rows of its games in batches, and no read, repair or deletion is the worse for it."""

from dataclasses import replace

import pytest

from protocol import events as e
from protocol.alerts.cluster import has_no_live_copy
from protocol.fleet import DEFAULT_KINDS, Fleet, Host, Routing
from protocol.gossip.read_barrier import INCOMPLETE
from protocol.scope import GuestScope
from simulations.checks.oracle import Request
from simulations.workloads.options import Options, with_writes
from simulations.workloads.script import Write
from simulations.world import World

pytestmark = pytest.mark.costly

ROLES = {"player": "selfplay", "trainer": "training", "other": "coordinator"}
GAME = "game/player0/games/one.db"
HOPS_MS = 800  # an urgent row crosses this fleet in less


class BusyFleet:
    """Four players that never pause, four trainers, and four hosts that store nothing."""

    def __init__(self, seed=1, guests=0):
        hosts = {}
        for prefix, role in ROLES.items():
            for number in range(4):
                name = f"{prefix}{number}"
                host = Host(name, f"{name}:7946", f"p{number}", role=role)
                hosts[name] = replace(host, excluded=prefix == "other", ephemeral=prefix == "player")
        kinds = (replace(DEFAULT_KINDS[0], roles=("training",)), *DEFAULT_KINDS[1:])
        options = Options(len(hosts), 3_600_000, what_if=True, first_write_ms=6_000, guests=guests)
        options = with_writes(options, (Write("player*", "game", 20_000, 2_000, "database", 0),))
        self.world = World(options, Fleet("simulated", Routing(), kinds, hosts), seed)
        self.nodes = self.world.nodes
        self.world.start()
        self.world.clients.schedule()
        self.run(12_000)

    def run(self, duration_ms):
        self.world.schedule.run_until(self.world.schedule.now_ms + duration_ms)
        assert self.world.oracle.violations == []

    def until(self, condition, limit_ms=30_000):
        for _ in range(0, limit_ms, 10):
            if condition():
                return
            self.run(10)
        raise AssertionError("the condition did not come true")

    def ask(self, node, event, what="read", name="", error=""):
        answers = []
        request = self.world.oracle.ask(Request(node, what, name, None, then=answers.append))
        self.nodes[node].handle(event(request))
        self.until(lambda: answers)
        assert answers[0].error == error
        return answers[0].record

    def put(self, node, name):
        digest = name.encode().ljust(32)
        source = self.nodes[node].spool(digest, 100)
        return self.ask(node, lambda request: e.Put(request, name, digest, digest, 100, 0o644, source), "put", name)

    def confirm(self, node, name):
        record = self.put(node, name)
        self.until(lambda: self.sees_durable(node, record))
        return record

    def sees_durable(self, node, record):
        return self.has(node, record) and self.nodes[node].core.backlog.enough(record, 0, 0)

    def has(self, node, record):
        return self.nodes[node].disk.catalog.record(record.key) is not None

    def holders(self, node, record):
        return {holding.node for holding in self.nodes[node].disk.catalog.holdings(record.digest)}


def test_trainers_get_a_game_in_seconds_and_other_hosts_in_few_commits():
    fleet = BusyFleet()
    commits = fleet.nodes["other0"].meter.commits
    game = fleet.confirm("player0", GAME)
    assert len(fleet.holders("player0", game) - {"player0"}) == 2
    fleet.run(7_000)
    assert all(fleet.nodes[f"trainer{number}"].store.holds(game.digest) for number in range(4))
    assert not fleet.has("other0", game)
    fleet.run(20_000)
    assert all(fleet.sees_durable(node, game) for node in fleet.nodes)
    assert fleet.nodes["other0"].meter.commits - commits <= 4


@pytest.mark.system
@pytest.mark.parametrize("seed", range(3))
def test_a_read_on_any_node_sees_what_was_confirmed_before_it(seed):
    fleet = BusyFleet(seed)
    for reader in ("other0", "player3", "other2", "trainer1"):
        game = fleet.confirm("player0", f"game/player0/games/{reader}.db")
        fleet.ask(reader, e.Refresh)
        assert fleet.sees_durable(reader, game)
        fleet.run(5_500)


def test_a_read_ends_with_a_warning_if_a_machine_has_just_vanished():
    fleet = BusyFleet()
    game = fleet.confirm("player0", GAME)
    fleet.nodes["player0"].vanish()
    fleet.ask("other0", e.Refresh, error=INCOMPLETE)
    assert fleet.sees_durable("other0", game)
    fleet.ask("other0", e.Refresh, error=INCOMPLETE)  # it relies on the same flood
    fleet.run(20_000)
    fleet.ask("other0", e.Refresh)


def test_a_guests_first_listing_has_what_was_confirmed_before_it():
    fleet = BusyFleet(guests=1)
    (guest,) = fleet.world.guests.values()
    guest.crash(power=False)
    guest.scope = GuestScope(("game/*",), (), 0, "token0")
    fleet.run(8_000)
    game = fleet.confirm("player0", GAME)
    guest.start()
    fleet.until(lambda: guest.core.streams.level_with(0))
    assert guest.disk.catalog.record(game.key) == game


@pytest.mark.system
def test_the_games_of_a_guest_are_batched_like_those_of_a_member():
    fleet = BusyFleet(guests=1)
    (guest,) = fleet.world.guests.values()
    fleet.nodes = fleet.nodes | fleet.world.guests
    guest.crash(power=False)
    guest.scope = GuestScope(("model/*",), ("game/*",), 10**9, "token0")
    guest.start()
    fleet.run(32_000)  # its listing counts as a read
    bystanders = [fleet.nodes[f"other{number}"].meter for number in range(4)]
    commits = sum(meter.commits for meter in bystanders)
    games = [fleet.confirm(guest.name, f"game/{guest.name}/games/{number}.db") for number in range(20)]
    fleet.run(7_000)
    assert all(fleet.nodes[f"trainer{number}"].store.holds(game.digest) for number in range(4) for game in games)
    assert sum(meter.commits for meter in bystanders) - commits <= 4 * len(bystanders)


def test_a_model_reaches_every_node_at_once_and_never_before_an_earlier_game():
    fleet = BusyFleet()
    game = fleet.put("player0", GAME)
    model = fleet.put("player0", "model/models/best.pth")
    fleet.run(HOPS_MS)
    assert all(fleet.has(node, model) and fleet.has(node, game) for node in fleet.nodes)


def test_a_game_whose_copies_are_in_the_next_batch_is_not_taken_for_lost():
    fleet = BusyFleet()
    game = fleet.put("player0", GAME)
    fleet.nodes["player0"].handle(e.Declare(0, "spore/clock/player0", ()))  # an urgent row ends each batch
    fleet.run(3_000)
    assert fleet.has("other0", game)
    assert not fleet.holders("other0", game)
    assert not has_no_live_copy(fleet.nodes["other0"].core.streams, game)


def test_a_deletion_reaches_every_node_at_once():
    fleet = BusyFleet()
    fleet.confirm("player0", GAME)
    tombstone = fleet.ask("player0", lambda request: e.Remove(request, GAME), "remove", GAME)
    fleet.run(HOPS_MS)
    assert all(fleet.has(node, tombstone) for node in fleet.nodes)


def test_every_node_stops_counting_a_lost_copy_at_once():
    fleet = BusyFleet()
    game = fleet.confirm("player0", GAME)
    fleet.until(lambda: all("trainer0" in fleet.holders(node, game) for node in fleet.nodes))
    holder = fleet.nodes["trainer0"]
    for place in holder.disk.catalog.places(game.digest):
        holder.handle(e.Withdrawn(place, "the disk lost it"))
    fleet.run(HOPS_MS)
    assert not any("trainer0" in fleet.holders(node, game) for node in fleet.nodes)


def test_every_node_has_a_dead_writers_last_game_when_repair_starts():
    fleet = BusyFleet()
    fleet.confirm("trainer0", "model/models/best.pth")  # every node begins a new batch
    fleet.run(4_000)
    game = fleet.confirm("player0", GAME)
    fleet.nodes["player0"].crash(power=False)
    fleet.until(lambda: not fleet.nodes["other0"].core.members.is_alive("player0"))
    fleet.run(100)
    assert fleet.sees_durable("other0", game)


@pytest.mark.system
def test_a_comparison_that_finds_only_batches_leaves_a_node_up_to_date():
    fleet = BusyFleet()
    other = fleet.nodes["other0"]
    for _ in range(3):
        other.handle(e.CatchUp())
        fleet.run(500)
    assert other.core.streams.is_up_to_date()
    fleet.run(100_000)  # comparisons resume after three gossip intervals
    for _ in range(4):
        fleet.run(20_000)
        fleet.until(other.core.streams.is_up_to_date, 3_000)


def test_another_trainer_fetches_a_snapshot_while_its_holders_hang():
    fleet = BusyFleet()
    player = fleet.nodes["player0"].core
    fleet.until(lambda: any(len(pending.asked) == 2 for pending in player.backlog.open.values()))
    (pending,) = player.backlog.open.values()
    targets = pending.asked
    for node in targets:
        fleet.nodes[node].stall(20_000, clock_too=False)
    fleet.run(7_000)  # as long as a trainer may take in a healthy fleet
    assert fleet.holders("player0", pending.record) - {"player0", *targets}
