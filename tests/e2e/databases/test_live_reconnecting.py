"""Tests workers that open a connection for each statement, on real agents. `keep_wal` must have no effect."""

import shutil
from collections.abc import Iterator

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.live_databases import CREATE, FILL, PLAY, acknowledged
from tests.support.components.database_races import COUNT, rows_in_main_file
from tests.support.components.live_files import Program, program

pytestmark = pytest.mark.processes
KINDS = {"kinds": {"game": {"keep_wal": True}, "watch": {"keep_wal": True}}}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(sections=KINDS, copy_max="1 MiB") as cluster:
        yield cluster


def once(worker: Program, sql: str) -> list:
    rows = worker.run(sql)
    worker.run("close")
    return rows


@pytest.mark.main
def test_a_closed_database_can_be_copied_moved_deleted_and_converted(fleet: LocalFleet) -> None:
    with program(fleet.nodes["a"].root / "games/live.db") as worker:
        path = worker.path
        path.parent.mkdir()
        for take in (shutil.copy, shutil.move):
            once(worker, f"{CREATE}; {FILL}")
            for _ in range(2):
                acknowledged(fleet, "game/a/games/live.db")
                once(worker, PLAY)
            assert once(worker, "PRAGMA journal_mode=DELETE") == [["delete"]]
            once(worker, f"PRAGMA journal_mode=WAL; {PLAY}")
            assert rows_in_main_file(take(path, fleet.folder / "taken.db")) == 603
            path.unlink(missing_ok=True)
            assert not list(path.parent.glob("live.db-*"))


def test_a_watched_database_is_one_whole_file_after_each_close(fleet: LocalFleet) -> None:
    with program(fleet.folder / "outputs/live.db") as worker:
        worker.path.parent.mkdir()
        fleet.ask("a", "watch", path=str(worker.path.parent), name="run")
        once(worker, f"{CREATE}; {FILL}")
        for _ in range(2):
            fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)
            once(worker, PLAY)
            assert not list(worker.path.parent.glob("live.db-*"))
        [[rows]] = once(worker, COUNT)
        assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
        fleet.spore("a", "restore", "run", str(fleet.folder / "back"))
        assert rows_in_main_file(fleet.folder / "back/live.db") == rows
        assert rows_in_main_file(worker.path) == rows
