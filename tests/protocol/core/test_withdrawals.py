"""Who has had which bytes is forgotten once no record has them: the manifest's size follows what lives."""

from __future__ import annotations

import pytest

from protocol.fleet import Kind
from protocol.replication import withdrawals
from protocol.replication.withdrawals import HEARD_MS
from protocol.values import Holding
from simulations import Case, run
from simulations.scenarios import build_case
from tests.support.cores import Bench, digest, fleet, holding, record, store_of

NAME = "one/x"


def ready() -> Bench:
    return Bench(of=fleet(kinds=(Kind("one", versions=1),))).boot().connect("beta", "gamma")


def withdrawn(alpha: Bench, node: str, number: int) -> Holding:
    return Holding(node, store_of(node), digest(number), alpha.now_ms << 16, present=False)


def test_what_was_withdrawn_is_forgotten_once_no_record_has_the_bytes_and_all_have_heard() -> None:
    alpha = ready()
    alpha.told("beta", gone := withdrawn(alpha, "beta", 5))
    alpha.tick(HEARD_MS - 1)
    assert alpha.catalog.statements(digest(5)) == (gone,)
    alpha.tick()
    assert alpha.catalog.statements(digest(5)) == ()


def test_while_a_record_has_the_bytes_it_stays_known_who_has_them_no_more() -> None:
    alpha = ready()
    alpha.told("beta", record(NAME, 5, "beta"), holding("gamma", 5), gone := withdrawn(alpha, "beta", 5))
    alpha.tick(HEARD_MS)
    alpha.tick()
    assert gone in alpha.catalog.statements(digest(5))


def test_an_old_word_about_ourselves_that_comes_back_later_is_put_right() -> None:
    alpha = ready()
    said = holding("alpha", 5)
    alpha.has(said._replace(present=False))
    alpha.told("beta", withdrawn(alpha, "beta", 5))
    alpha.tick(HEARD_MS)
    alpha.tick()
    assert alpha.catalog.statements(digest(5)) == ()
    alpha.told("gamma", said)
    (ours,) = alpha.catalog.statements(digest(5))
    assert (ours.node, ours.present, ours.seq > said.seq) == ("alpha", False, True)


# --- in a fleet ---


def test_rows_follow_what_lives_and_not_how_often_it_was_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(withdrawals, "HEARD_MS", 20_000)
    world = build_case(Case("convergence", seed=3, nodes=4, operations=1))
    world.start()
    node, rows = world.nodes["node-01"], []
    for version in range(1, 121):
        node.watching.user_writes("models/best.pth", version.to_bytes(32, "big"), 1_000)
        world.schedule.run_until(version * 2_000)
        rows.append(max(len(each.disk.catalog.tables.holdings) for each in world.nodes.values()))
    # Each node has a row for each of these versions: 3 that the kind keeps; 10 withdrawn in the last 20 s; and 2 for
    # the 4 s and a bit that it may take to notice a file (1.5 s), send it, and reach the ticks that drop and forget.
    assert max(rows) <= (3 + 10 + 2) * len(world.nodes)


@pytest.mark.parametrize("scenario", ["swarm", "nfs-fleet", "deletes", "half-upgraded"])
def test_nothing_withdrawn_comes_back_though_it_is_forgotten_at_once(
    scenario: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before everybody who is there has heard of it, while the fleet parts and machines are set back."""
    monkeypatch.setattr(withdrawals, "HEARD_MS", 3_000)
    for seed in (1, 2):
        report = run(scenario, seed=seed)
        assert (report.violations, report.coverage) == ((), 1.0), report.reproduce
