"""Nodes follow deleted replicas and renamed files under faults, checked by the oracle."""

import pytest

from protocol.retention.files.temporary_names import TemporaryNames
from protocol.retention.space.eviction import Eviction
from protocol.values import RENAMED_MARK, SPACE_MARK, STREAMED_MARK
from simulations.scenarios import Case, build_case, run_case

pytestmark = pytest.mark.costly

CASE = Case("cleanups", seed=6)
MARKS = (SPACE_MARK, STREAMED_MARK, RENAMED_MARK)


@pytest.mark.parametrize("seed", [CASE.seed, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 5, 7, 13))])
def test_clean_ups_free_space_and_lose_nothing(seed: int) -> None:
    world = build_case(Case("cleanups", seed))
    world.run()
    assert world.oracle.violations == []
    assert world.oracle.evicted
    assert any(RENAMED_MARK in record.meta for record in world.oracle.records.values())


def test_the_oracle_reports_an_eviction_without_enough_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Eviction, "_suffice", lambda self, asking, holders, spared: bool(holders))
    assert any("evicted its copy" in each for each in run_case(CASE).violations)


def test_the_oracle_reports_a_temporary_name_that_is_deleted_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TemporaryNames, "on_renamed", lambda self, event: self.delete(event.name, *MARKS))
    assert any("without a durable final name" in each for each in run_case(CASE).violations)


def test_the_oracle_reports_the_deletion_of_an_acknowledged_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TemporaryNames, "on_acknowledged", lambda self, event: None)
    assert any("after it was acknowledged" in each for each in run_case(CASE).violations)
