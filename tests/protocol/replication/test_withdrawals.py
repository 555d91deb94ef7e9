"""Retracted holdings are deleted once no record has their digest, so the manifest does not grow with history."""

import pytest

from protocol.fleet import Kind
from protocol.replication import withdrawals
from protocol.replication.withdrawals import HEARD_MS
from protocol.values import Holding
from simulations import Case, run
from simulations.scenarios import build_case
from tests.support.core.cores import Bench, digest, fleet, holding, record, store_of

NAME = "one/x"


def ready() -> Bench:
    return Bench(of=fleet(kinds=(Kind("one", versions=1),))).boot().connect("beta", "gamma")


def withdrawn(alpha: Bench, node: str, number: int) -> Holding:
    return Holding(node, store_of(node), digest(number), alpha.now_ms << 16, present=False)


def test_a_retraction_is_deleted_after_a_delay_once_no_record_has_its_digest() -> None:
    alpha = ready()
    alpha.told("beta", gone := withdrawn(alpha, "beta", 5))
    alpha.tick(HEARD_MS - 1)
    assert alpha.catalog.statements(digest(5)) == (gone,)
    alpha.tick()
    assert alpha.catalog.statements(digest(5)) == ()


def test_a_retraction_is_kept_while_a_record_has_its_digest() -> None:
    alpha = ready()
    alpha.told("beta", record(NAME, 5, "beta"), holding("gamma", 5), gone := withdrawn(alpha, "beta", 5))
    alpha.tick(HEARD_MS)
    alpha.tick()
    assert gone in alpha.catalog.statements(digest(5))


def test_an_old_holding_of_ours_that_returns_later_is_corrected() -> None:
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


def test_a_search_finds_the_unrecorded_holdings_of_gone_rentals_and_replaced_machines() -> None:
    kept = holding("gamma", 5)
    alpha = ready().has(kept, holding("spot-7", 5), holding("beta", 5, store=store_of("former")))
    alpha.tick()
    alpha.tick()
    assert len(alpha.catalog.holdings(digest(5))) == 3, "their record may be on its way"
    alpha.tick(HEARD_MS)
    alpha.tick(HEARD_MS)
    assert alpha.catalog.statements(digest(5)) == (kept,)


# --- in a fleet ---


@pytest.mark.slow
def test_the_number_of_rows_does_not_grow_with_the_number_of_saves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(withdrawals, "HEARD_MS", 20_000)
    world = build_case(Case("convergence", seed=3, nodes=4, operations=1))
    world.start()
    node, rows = world.nodes["node-01"], []
    for version in range(1, 121):
        node.watcher.user_writes("models/best.pth", version.to_bytes(32, "big"), 1_000)
        world.schedule.run_until(version * 2_000)
        rows.append(max(len(each.disk.catalog.tables.holdings) for each in world.nodes.values()))
    # Each node has a row for each of these versions: 3 that the kind keeps; 10 withdrawn in the last 20 s; and 2 for
    # the 4 s and a bit that it may take to notice a file (1.5 s), send it, and reach the ticks that drop and forget.
    assert max(rows) <= (3 + 10 + 2) * len(world.nodes)


@pytest.mark.main
@pytest.mark.slow(cases=["nfs-fleet", "swarm"])
@pytest.mark.system
@pytest.mark.parametrize("scenario", ["swarm", "nfs-fleet", "deletes"])
def test_no_retracted_holding_returns_even_if_retractions_are_deleted_at_once(
    scenario: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are deleted before every node has them, during partitions and restores from old images."""
    monkeypatch.setattr(withdrawals, "HEARD_MS", 3_000)
    for seed in (1, 2):
        report = run(scenario, seed=seed)
        assert (report.violations, report.coverage) == ((), 1.0), report.reproduce
