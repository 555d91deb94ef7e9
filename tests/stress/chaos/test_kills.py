"""Runs `support/clusters/kills.py`: briefly by default, and at full length with the soak tests."""

from pathlib import Path

import pytest

from tests.support.clusters.kills import run
from tests.support.clusters.promises import Promises
from tests.support.clusters.tallies import AIMS, AMID_DIRECT
from tests.support.lengths import scaled

pytestmark = pytest.mark.processes


def held_promises(kills: int, seed: int, folder: Path) -> dict[str, int]:
    problems, counts = run(kills, seed, folder)
    assert problems == []
    assert counts["names"] > 50
    assert counts["small puts"] > 100
    assert counts["kills with bytes in staging"] + counts["small puts unanswered"] > 0  # some kills interrupted work
    assert [aim for aim in (*AIMS.values(), AMID_DIRECT) if not counts.get(aim)] == []
    return counts


@pytest.mark.slow
def test_a_dozen_kills_lose_no_accepted_artifact(tmp_path: Path) -> None:
    held_promises(12, 7, tmp_path)


@pytest.mark.release("kills")
@pytest.mark.soak
@pytest.mark.timeout(7_200)
def test_two_hundred_kills_lose_no_accepted_artifact(tmp_path: Path) -> None:
    held_promises(scaled(200, least=12), 1, tmp_path)


@pytest.mark.main
def test_the_oracle_lists_the_versions_that_may_be_current() -> None:
    promises = Promises()
    first, second, third = (promises.attempt("a", "checkpoint/x", digest, 1) for digest in ("1", "2", "3"))
    assert promises.unreplicated() == []
    promises.accepted(first, "puts")
    assert promises.current("checkpoint/x") == {"1", "2", "3"}
    promises.accepted(second, "puts")
    assert promises.current("checkpoint/x") == {"2", "3"}  # the third got no response, so it may have been accepted
    promises.accepted(third, "puts")
    assert promises.current("checkpoint/x") == {"3"}
    assert promises.unreplicated() == ["checkpoint/x"]
