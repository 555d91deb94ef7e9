"""A fleet's directories equal one plain directory. tests/stress/README.md describes the comparison."""

import subprocess

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.stress.comparison.scenario import Plan, run

pytestmark = [pytest.mark.processes, pytest.mark.release("comparison")]

NFS_TIMEOUT_SECONDS = 240.0  # a client may cache a directory for a minute, and virtual machines are slow


@pytest.mark.main
def test_the_roots_equal_a_plain_directory_after_a_short_history() -> None:
    outcome = run(0, Plan(rounds=2))
    assert not outcome.failure, str(outcome)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 31))  # not scaled, because a release needs all of them
def test_the_roots_equal_a_plain_directory_after_random_histories(seed: int) -> None:
    outcome = run(seed, Plan())
    assert not outcome.failure, str(outcome)


@pytest.mark.soak
def test_the_roots_equal_a_plain_directory_after_an_upgrade_from_the_last_release() -> None:
    outcome = run(1, Plan(released=("learner", "holder")))
    assert not outcome.failure, str(outcome)


@pytest.mark.soak
@pytest.mark.root
@pytest.mark.parametrize("seed", range(1, 6))
def test_the_roots_equal_a_plain_directory_with_the_shared_one_on_nfs(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalFleet, "popen", subprocess.Popen)  # the fork server is outside the private network
    outcome = run(seed, Plan(timeout_seconds=NFS_TIMEOUT_SECONDS, nfs="vers=4.2"))
    assert not outcome.failure, str(outcome)
