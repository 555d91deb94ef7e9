"""The sweep's work follows the changes, and not the number of records."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.maintenance import settled_pages, sweep
from tests.support.core.cores import Bench, fleet, holding, only, private, record, sent

pytestmark = pytest.mark.costly

PAGE = 10
BUDGET = 40
INTERVAL_MS = 60_000
GAMES = [record(f"game/{number:04}", number, "rental") for number in range(1, 601)]
ON_SPOT = GAMES[300]  # its second copy is on `spot`
LOST = GAMES[400]  # only its vanished writer had it
FEW = BUDGET + 6 * PAGE


def swept(alpha, effects):
    """Answer the scans among these effects, and return the records that they read."""
    read = set()
    while scans := only(effects, f.Scan):
        page, is_last = alpha.catalog.scan(scans[0].after, scans[0].limit)
        read |= {each for each, _ in page}
        effects = alpha.done(e.Scanned(scans[0].op, page, is_last))
    assert read
    return read


def regular(alpha):
    return swept(alpha, alpha.tick(INTERVAL_MS))


def leaves(alpha, node):
    return swept(alpha, alpha.done(e.Received(node, m.Goodbye(""))) + alpha.tick())


@pytest.fixture
def alpha(monkeypatch):
    monkeypatch.setattr(sweep, "PAGE", PAGE)
    monkeypatch.setattr(sweep, "PAGE_IN_DISORDER", PAGE)
    monkeypatch.setattr(settled_pages, "BUDGET_RECORDS", BUDGET)
    kinds = (Kind("game", expire_after_seconds=86_400),)
    bench = Bench(of=fleet(Host("alpha", address="alpha:7946", provider="ours"), kinds=kinds))
    for number, game in enumerate(GAMES, 1):
        bench.has(game, holding("rental", number))
        if game != LOST:
            second = "spot" if game == ON_SPOT else "gamma"
            bench.has(holding("alpha", number), holding(second, number), places=[private(number)])
    bench.boot().connect("gamma", "spot").connect("rental", ephemeral=True)
    assert regular(bench) >= {*GAMES}
    assert len(leaves(bench, "rental")) <= FEW
    return bench


def test_settled_records_take_turns_within_the_budget(alpha):
    reads = [regular(alpha) for _ in range(len(GAMES) // BUDGET + 1)]
    assert max(map(len, reads)) <= FEW
    assert not set(GAMES).difference(*reads)


@pytest.mark.parametrize("is_ephemeral", [True, False])
def test_a_host_without_copies_comes_and_goes_for_free(alpha, is_ephemeral):
    alpha.connect("visitor", ephemeral=is_ephemeral)
    assert len(regular(alpha)) <= FEW
    assert len(leaves(alpha, "visitor")) <= FEW


def test_a_departure_starts_the_repair_of_its_copies_in_the_next_tick(alpha):
    alpha.effects.clear()
    assert len(leaves(alpha, "spot")) <= FEW
    assert list(alpha.core.backlog.open) == [ON_SPOT.key]
    assert [peer for peer, _ in sent(alpha.effects, m.Offer)] == ["gamma"]


@pytest.mark.parametrize(
    "change",
    [
        lambda alpha: alpha.told("gamma", holding("gamma", 401)),
        lambda alpha: alpha.gone.update(rental=None) or alpha.connect("rental", ephemeral=True),
    ],
    ids=["found elsewhere", "its writer returns"],
)
def test_a_lost_game_is_read_only_when_it_has_a_copy_again(alpha, change):
    assert LOST not in regular(alpha)
    change(alpha)
    assert LOST in regular(alpha)


def test_a_burst_has_only_its_own_pages_read(alpha, monkeypatch):
    monkeypatch.setattr(settled_pages, "CHANGED_MAX", 2)
    burst = {record(f"game/0500-{number}", 500, "rental") for number in range(5)}
    alpha.told("gamma", *burst)
    read = regular(alpha)
    assert read >= burst
    assert len(read) <= FEW


def test_the_pages_of_expired_records_are_forgotten(alpha):
    swept(alpha, alpha.tick(86_400_000))
    assert not alpha.core.sweep.settled._pages


def test_a_replica_that_a_user_asks_for_again_is_read(alpha):
    alpha.done(alpha.core.policy.cleanups.declaration(GAMES[200].name, 0))
    assert GAMES[200] in regular(alpha)
