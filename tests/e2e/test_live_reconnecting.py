"""Tests workers that open a connection for each statement, on real agents, with and without `keep_wal`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.demo.local_fleet import LocalFleet
from node.ingest.sqlite import locks
from tests.e2e.test_live_streams import CREATE, FILL, PLAY, acknowledged, fetched
from tests.node.live.test_idle_connection import COUNT, is_locked, rows_in_main_file
from tests.support.agents import GENEROUS_SECONDS, running, started, stopped
from tests.support.live_files import Program, program

pytestmark = pytest.mark.processes
KINDS = {"kinds": {"game": {"keep_wal": True}, "watch": {"keep_wal": True}, "plain": {"paths": ["plain/*.db"]}}}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(sections=KINDS, copy_max="1 MiB") as cluster:
        yield cluster


def once(worker: Program, sql: str) -> list:
    rows = worker.run(sql)
    worker.run("close")
    return rows


def play_until_kept(fleet: LocalFleet, worker: Program) -> None:
    def is_kept() -> bool:
        once(worker, PLAY)
        index = Path(f"{worker.path}-shm")
        return index.exists() and is_locked(index, locks.CONNECTED)

    once(worker, f"{CREATE}; {FILL}")
    fleet.until(is_kept, "the agent keeps the WAL", GENEROUS_SECONDS)


def test_by_default_a_closed_database_can_be_copied_moved_deleted_and_converted(fleet: LocalFleet) -> None:
    with program(fleet.nodes["a"].root / "plain/live.db") as worker:
        path = worker.path
        path.parent.mkdir()
        for take in (shutil.copy, shutil.move):
            once(worker, f"{CREATE}; {FILL}")
            for _ in range(2):
                acknowledged(fleet, "plain/plain/live.db")
                once(worker, PLAY)
            assert once(worker, "PRAGMA journal_mode=DELETE") == [["delete"]]
            once(worker, f"PRAGMA journal_mode=WAL; {PLAY}")
            assert rows_in_main_file(take(path, fleet.folder / "taken.db")) == 603
            path.unlink(missing_ok=True)
            assert not list(path.parent.glob("live.db-*"))


def test_the_wal_of_a_watched_database_is_kept_until_the_watch_ends(fleet: LocalFleet) -> None:
    with program(fleet.folder / "outputs/live.db") as worker:
        worker.path.parent.mkdir()
        fleet.ask("a", "watch", path=str(worker.path.parent), name="run")
        play_until_kept(fleet, worker)
        [[rows]] = once(worker, COUNT)
        assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
        fleet.spore("a", "restore", "run", str(fleet.folder / "back"))
        assert rows_in_main_file(fleet.folder / "back/live.db") == rows
        fleet.spore("a", "unwatch", "run")
        fleet.until(lambda: not is_locked(worker.path, locks.SHARED), "it is released", GENEROUS_SECONDS)
        assert rows_in_main_file(worker.path) == rows


def test_a_paused_or_killed_agent_leaves_a_short_wal_and_no_lock(fleet: LocalFleet) -> None:
    name = "game/a/games/live.db"
    with program(fleet.nodes["a"].root / "games/live.db") as worker:
        wal = Path(f"{worker.path}-wal")
        worker.path.parent.mkdir()
        play_until_kept(fleet, worker)
        with stopped(fleet, "a"):
            once(worker, "PRAGMA wal_checkpoint(TRUNCATE)")
            for _ in range(100):
                once(worker, f"PRAGMA wal_autocheckpoint=20; {PLAY}")
            assert wal.stat().st_size < 40 * 4096
        acknowledged(fleet, name)
        [[rows]] = once(worker, COUNT)
        assert rows_in_main_file(fetched(fleet, "b", name)) == rows
        once(worker, PLAY)
        fleet.kill("a")
        fleet.until(lambda: not wal.exists(), "the WAL is deleted", GENEROUS_SECONDS)
        assert rows_in_main_file(worker.path) == rows + 1
        started(fleet, "a")
