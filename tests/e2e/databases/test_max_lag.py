"""A kind's `max_lag` delays a guest's changes, raises no alarm, and gives way to every caller that waits."""

import signal
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from protocol.alerts.lag import ADVICE_SECONDS
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, running, written
from tests.support.clusters.guest_tokens import guest_token, join
from tests.support.clusters.live_databases import CREATE, PATH, PLAY, shows
from tests.support.components.live_files import dump_of

pytestmark = pytest.mark.processes
NAME = f"game/player/{PATH}"
KINDS = {
    "game": {"roles": ["training"], "max_lag": "30s"},
    "sgf": {"paths": ["games/*.sgf"], "namespace": "node", "roles": ["training"], "max_lag": "30s"},
}
NUMBERS = count()


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    hosts = {"a": {"role": "training"}, "b": {"role": "training"}}
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}", "SPORE_NOTICE_SECONDS": "600"}
    with running(hosts, {"kinds": KINDS}, env=env, flush_seconds=15, auto_sync_interval_seconds=None) as cluster:
        join(cluster, guest_token(cluster, "--role", "selfplay"), "player")
        yield cluster


def write_file(fleet: LocalFleet) -> str:
    """Write a file, and return its path if `risk` lists it as waiting half a second later."""
    path = f"games/{next(NUMBERS)}.sgf"
    written(fleet, "player", path, path.encode())
    time.sleep(0.5)
    rows = fleet.ask("player", "risk")
    return path if any(row["name"] == path and "max_lag" in row["why"] for row in rows) else ""


def write_until_one_waits(fleet: LocalFleet) -> str:
    return fleet.until(lambda: write_file(fleet), "a file waits", GENEROUS_SECONDS)


@pytest.mark.main
def test_changes_wait_without_an_alarm_until_a_caller_ends_the_wait(fleet: LocalFleet) -> None:
    source = fleet.nodes["player"].root / PATH
    source.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.executescript(CREATE)
        fleet.spore("player", "wait", NAME, "--copies", "2")

        def status_after_a_long_wait() -> dict | None:
            database.execute(PLAY)
            status = fleet.ask("player", "status")
            return status if status["lag_seconds"].get(NAME, 0) > ADVICE_SECONDS + 1 else None

        status = fleet.until(status_after_a_long_wait, "the commits wait", GENEROUS_SECONDS)
        assert not status["lag_advice"]
        assert NAME in [row["name"] for row in fleet.ask("player", "risk")]

        for command in (("wait", NAME, "--copies", "2"), ("flush",), ("safe",)):
            database.execute(PLAY)
            fleet.spore("player", *command)
            assert fleet.ask("player", "status")["lag_seconds"][NAME] < ADVICE_SECONDS
            shows(fleet, "a", f"peers/player/{PATH}", dump_of(source, "wal"))

        database.execute(PLAY)
        expected = dump_of(source, "wal")
        path = write_until_one_waits(fleet)
        assert fleet.terminate("player") == 0
    holds(fleet, "a", f"peers/player/{path}", path.encode())
    shows(fleet, "a", f"peers/player/{PATH}", expected)


def test_a_preemption_notice_ends_the_wait(fleet: LocalFleet) -> None:
    source = fleet.nodes["player"].root / PATH
    source.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(source, isolation_level=None)) as database:
        database.executescript(CREATE)
        fleet.spore("player", "wait", NAME, "--copies", "2")
        database.execute(PLAY)
        write_until_one_waits(fleet)

        fleet.nodes["player"].process.send_signal(signal.SIGUSR1)
        assert not any(write_file(fleet) for _ in range(4))
        fleet.until(lambda: not fleet.ask("player", "risk"), "the changes leave long before their max_lag", 12)
        shows(fleet, "a", f"peers/player/{PATH}", dump_of(source, "wal"))
