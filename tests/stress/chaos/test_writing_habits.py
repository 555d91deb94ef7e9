"""Whatever a program writes leaves its machine, with default settings. See tests/README.md."""

from pathlib import Path

import pytest

from tests.stress.habits.plans import DISKS, disks_of
from tests.stress.habits.scenario import run

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.release("kills")]

SEEDS = range(40)  # not scaled, because fewer seeds would wait just as long
CI_SEEDS = [seed for seed in SEEDS[:24] if disks_of(seed) == "low"]  # each habit in each place, with each ending


@pytest.mark.main
def test_each_habit_reaches_the_trainer_from_a_rental_with_a_low_disk(tmp_path: Path) -> None:
    faults = run(tmp_path, CI_SEEDS)
    assert not faults, "\n".join(faults)


@pytest.mark.soak
@pytest.mark.parametrize("disks", DISKS)
def test_random_habits_reach_the_trainer(tmp_path: Path, disks: str) -> None:
    faults = run(tmp_path, [seed for seed in SEEDS if disks_of(seed) == disks])
    assert not faults, "\n".join(faults)
