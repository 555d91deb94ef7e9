"""Origins evict their own copies of rotated puts, under faults and checked by the oracle."""

from dataclasses import replace

import pytest

from protocol.retention.space.eviction import PROMISE_MS, Candidate, Eviction
from protocol.retention.versions.deletion import Deletions
from protocol.values import ROTATED_MARK, Record
from simulations.scenarios import Case, build_case, run_case

pytestmark = pytest.mark.costly

CASE = Case("checkpoints", seed=7, nodes=4, operations=10)


@pytest.mark.system
def test_origins_evict_rotated_puts_and_nothing_is_lost() -> None:
    world = build_case(CASE)
    world.run()
    # An origin that confirmed its copy to an evicting holder keeps it for a while, even after the fleet has converged.
    world.schedule.run_until(world.schedule.now_ms + PROMISE_MS)
    world.settle()
    oracle = world.env.oracle
    rotated = [each for each in oracle.records.values() if ROTATED_MARK in each.meta and each.origin not in oracle.gone]
    assert oracle.violations == []
    assert any(not oracle.stores[each.origin].holds(each.digest) and oracle.elsewhere(each.digest) for each in rotated)


def test_the_oracle_reports_when_origin_and_holders_evict_together(monkeypatch: pytest.MonkeyPatch) -> None:
    def consider(self: Eviction, record: Record, _: object) -> None:
        if ROTATED_MARK in record.meta and self.ctx.holds(record.digest) and self.series.is_outgrown(record):
            self._candidates[record.digest] = Candidate(record, False, 1)

    monkeypatch.setattr(Eviction, "consider", consider)
    monkeypatch.setattr(Eviction, "_is_safe", lambda *_: True)
    monkeypatch.setattr(Eviction, "_stays", lambda *_: False)
    monkeypatch.setattr(Deletions, "evict", lambda self, digest, confirmed, then: self._withdraw(digest, then))
    case = replace(CASE, seed=5)  # with other seeds, the wrong evictions leave one copy
    assert any("removed the last copy" in each for each in run_case(case).violations)
