"""The `progress` request reports the bytes that holders have received, and names the limit that delays them."""

import os
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, running, written

pytestmark = pytest.mark.processes

MIB = 1 << 20
NAME = "checkpoint/checkpoints/one"


def progress_when(fleet: LocalFleet, code: str, **arguments: Any) -> dict[str, Any]:
    """Wait for a response of node a that has this `why_code` and some received bytes."""

    def matching() -> Any:
        response = fleet.ask("a", "progress", **arguments)
        return response if response["why_code"] == code and response["bytes_done"] else None

    return dict(fleet.until(matching, f"progress with the code {code}", GENEROUS_SECONDS))


@pytest.mark.main
@pytest.mark.slow(cases=["pulled"])
@pytest.mark.parametrize(("files", "size"), [(1, 16 * MIB), (16, MIB)], ids=["pulled", "pushed"])
def test_progress_rises_under_an_egress_limit_and_names_the_limit(files: int, size: int) -> None:
    with running() as fleet:
        fleet.ask("a", "limit", rate="0.05")  # the first file must not be done before the last is accepted
        for number in range(files):
            written(fleet, "a", f"checkpoints/{number or 'one'}", os.urandom(size))
        fleet.until(lambda: fleet.ask("a", "progress")["artifacts"] == files, "all files are pending", GENEROUS_SECONDS)
        fleet.ask("a", "limit", rate="0.5")
        first = progress_when(fleet, "rate_limited")
        assert 0 < first["bytes_done"] < first["bytes_total"] == 2 * files * size
        assert "limited to 0.5 MB/s" in first["why"]
        assert "spore limit" in first["why"]
        assert bool(first["transfers"]) == (files > 1)

        def bytes_left() -> int:
            response = fleet.ask("a", "progress")
            return int(response["bytes_total"] - response["bytes_done"])

        left = first["bytes_total"] - first["bytes_done"]
        fleet.until(lambda: 0 < bytes_left() < left, "the holders receive more", GENEROUS_SECONDS)
        one = fleet.ask("a", "progress", name=NAME, copies=1)
        assert one["bytes_done"] <= one["bytes_total"] == size

        fleet.ask("a", "limit", rate="none")
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        done = fleet.ask("a", "progress", name=NAME)
        assert (done["bytes_done"], done["bytes_total"], done["why_code"]) == (2 * size, 2 * size, "")
        assert fleet.ask("a", "progress")["artifacts"] == bytes_left() == 0


def test_progress_names_the_disk_cap_of_a_node_that_accepts_nothing() -> None:
    with running({**HOSTS, "c": {**HOSTS["c"], "max_disk_usage_percent": 1}}) as fleet:
        written(fleet, "a", "checkpoints/one", os.urandom(2 * MIB))
        fleet.until(lambda: fleet.ask("a", "progress")["copies"] == 1, "b has its copy", GENEROUS_SECONDS)
        for arguments in ({}, {"name": NAME}):
            stuck = progress_when(fleet, "peer_not_accepting", **arguments)
            assert (stuck["bytes_done"], stuck["bytes_total"]) == (2 * MIB, 4 * MIB)
            assert "the disk of c is" in stuck["why"]
            assert "its cap is 1%" in stuck["why"]
