"""Real agents under faults lose nothing that they acknowledged. tests/stress/README.md describes the test."""

from pathlib import Path
from random import Random

import pytest

from tests.stress.blackbox import mistakes, sole_holder, training
from tests.stress.blackbox.scenario import SHORT_PLAN, random_plan, run
from tests.support.lengths import sampled

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.release("blackbox")]
SOAK_ROUNDS = 20
SOAK_MISTAKES = 8  # per run


@pytest.mark.ci
@pytest.mark.timeout(1800)
def test_a_partition_a_full_disk_and_a_destroyed_machine_lose_no_acknowledged_data() -> None:
    outcome = run(1, SHORT_PLAN)
    assert not outcome.violations, str(outcome)
    assert [outcome.counts[fault] for fault in ("isolate", "fill_disk", "destroy")] == [1, 1, 1]
    assert outcome.counts["artifacts"] >= 10  # each of the five machines had a database and a log
    assert outcome.counts["watched files"] >= 8


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", sampled(range(1, 6)))
def test_random_faults_lose_no_acknowledged_data(seed: int) -> None:
    outcome = run(seed, random_plan(seed, SOAK_ROUNDS))
    assert not outcome.violations, str(outcome)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_best_checkpoint_survives_each_mistake_of_a_trainer() -> None:
    outcome = training.run(training.SHORT_PLAN)
    assert not outcome.violations, str(outcome)
    assert all(outcome.counts[mistake.__name__] for mistake in (*mistakes.LOCAL, mistakes.return_late))


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", sampled(range(1, 6)))
def test_the_best_checkpoint_survives_random_mistakes(seed: int) -> None:
    outcome = training.run(training.random_plan(seed, SOAK_MISTAKES))
    assert not outcome.violations, str(outcome)


@pytest.mark.timeout(900)
def test_a_sole_holder_deletes_nothing_after_its_disks_were_away_or_damaged(tmp_path: Path) -> None:
    sole_holder.run(tmp_path, sole_holder.SHORT_PLAN)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", sampled(range(1, 4)))
def test_a_sole_holder_deletes_nothing_after_all_faults_of_its_disks_and_clock(tmp_path: Path, seed: int) -> None:
    faults = Random(seed).sample(sole_holder.LATER_FAULTS, len(sole_holder.LATER_FAULTS))
    sole_holder.run(tmp_path, [sole_holder.swap_root, *faults])
