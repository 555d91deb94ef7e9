"""The built-in rate limit gives way while a machine saves its last data, and the user's limit does not."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import running, signalled, stopped
from tests.support.clusters.final_flushes import put_all

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HOSTS: dict[str, dict[str, Any]] = {"built-in": {}, "stated": {"bandwidth_limit": "20 MB/s"}, "holder": {}}
RATE = 20_000_000
URGENT_RATES = [("built-in", None), ("stated", RATE)]


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalFleet]:
    """A cluster in which no upload becomes durable."""
    monkeypatch.setattr(local_fleet, "ROUTING", {})
    with running(HOSTS, max_disk_usage_percent=99, flush_seconds=20) as cluster, stopped(cluster, "holder"):
        yield cluster
        for node, _ in URGENT_RATES:  # a final flush would wait for the holder
            cluster.kill(node)


def rate(fleet: LocalFleet, node: str) -> object:
    return fleet.ask(node, "limit")[0]["bytes_per_second"]


def rates_during(fleet: LocalFleet, node: str, command: str, **arguments: Any) -> set[object]:
    seen = {rate(fleet, node)}
    with ThreadPoolExecutor(1) as thread:
        request = thread.submit(fleet.ask, node, command, **arguments)
        while not request.done():
            seen.add(rate(fleet, node))
            with suppress(TimeoutError, CommandError):
                request.result(0.1)
    fleet.until(lambda: rate(fleet, node) == RATE, "the limit applies again")
    return seen


def test_safe_and_the_end_of_a_run_lift_only_the_built_in_limit(fleet: LocalFleet, tmp_path: Path) -> None:
    for node, urgent in URGENT_RATES:
        (tmp_path / node).mkdir()
        (tmp_path / node / "save").write_bytes(os.urandom(100_000))
        fleet.spore(node, "watch", str(tmp_path / node), "--name", node)
        assert rates_during(fleet, node, "snapshot", name=node, timeout_seconds=1) == {RATE}
        assert rates_during(fleet, node, "snapshot", name=node, timeout_seconds=2, ended=True) == {RATE, urgent}
        assert rates_during(fleet, node, "safe", deadline_seconds=2) == {RATE, urgent}


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_a_notice_and_a_final_flush_lift_only_the_built_in_limit(fleet: LocalFleet, number: signal.Signals) -> None:
    for node in ("stated", "built-in"):
        put_all(fleet, node, {f"{node}.npz": os.urandom(100_000)})
        assert rate(fleet, node) == RATE
        signalled(fleet, node, number)
    fleet.until(lambda: rate(fleet, "built-in") is None, "the limit is lifted")
    assert rate(fleet, "stated") == RATE
