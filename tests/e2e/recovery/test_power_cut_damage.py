"""Consumers keep their confirmed data if a crash has damaged writes that spore had no time to sync.

A killed agent and files that are dated before the machine's boot stand for the crash.
"""

import asyncio
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import CLUSTER
from storage.manifest.manifest import Manifest
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, logged, running, started, written
from tests.support.programs.self_play import create, marks_in

pytestmark = pytest.mark.processes

HOSTS = {"trainer": {"role": "training"}, "gpu": {}}
KINDS = {
    "model": {"paths": ["models/*"], "roles": ["training"]},
    "game": {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite", "roles": ["training"]},
}
BEFORE_BOOT_SECONDS = 1_600_000_000


def backdate(path: Path, seconds_later: int) -> None:
    os.utime(path, (BEFORE_BOOT_SECONDS + seconds_later,) * 2)


async def start_and_stop_without_a_scan(folder: Path) -> None:
    manifest = await Manifest.open(folder / "manifest.db", cluster=CLUSTER, node=folder.name)
    await manifest.close()


@pytest.mark.main
@pytest.mark.parametrize("stop", ["crash", "crash-and-failed-start", "clean"])
def test_a_file_that_comes_back_empty_replaces_its_confirmed_version_only_after_a_clean_stop(stop):
    has_crashed = stop != "clean"
    with running(HOSTS, {"kinds": KINDS}) as fleet:
        checksum = written(fleet, "gpu", "models/best.sha256", b"confirmed")
        holds(fleet, "trainer", "models/best.sha256", b"confirmed")
        if has_crashed:
            fleet.kill("gpu")
        else:
            fleet.terminate("gpu")
        checksum.write_bytes(b"")
        backdate(checksum, 0)
        if stop == "crash-and-failed-start":
            asyncio.run(start_and_stop_without_a_scan(fleet.nodes["gpu"].folder))
        started(fleet, "gpu")
        fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
        if has_crashed:
            logged(fleet, "gpu", "best.sha256", "is cut off")
        holds(fleet, "trainer", "models/best.sha256", b"confirmed" if has_crashed else b"")
        if has_crashed:  # a user's later rollback to an old file is no damage
            older = written(fleet, "gpu", "older.sha256", bytes(4096))
            backdate(older, 1)
            written(fleet, "gpu", "models/best.sha256", bytes(8192))
            holds(fleet, "trainer", "models/best.sha256", bytes(8192))
            older.rename(checksum)
            holds(fleet, "trainer", "models/best.sha256", bytes(4096))


@pytest.mark.ci
def test_a_watched_file_that_comes_back_empty_is_restored_as_it_was_confirmed(tmp_path):
    checksum = tmp_path / "outputs/best.sha256"
    checksum.parent.mkdir()
    checksum.write_bytes(b"confirmed")
    backdate(checksum, -1)
    with running(HOSTS) as fleet:
        fleet.spore("gpu", "watch", str(checksum.parent), "--name", "outputs")
        fleet.ask("gpu", "snapshot", name="outputs", timeout_seconds=GENEROUS_SECONDS)
        fleet.kill("gpu")
        checksum.write_bytes(b"")
        backdate(checksum, 0)
        started(fleet, "gpu")
        fleet.ask("gpu", "snapshot", name="outputs", timeout_seconds=GENEROUS_SECONDS)
        fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
        fleet.spore("trainer", "restore", "outputs", str(tmp_path / "restored"))
    assert (tmp_path / "restored/best.sha256").read_bytes() == b"confirmed"
    assert (tmp_path / "restored/best.sha256~incomplete").read_bytes() == b""


@pytest.mark.main
@pytest.mark.parametrize("state", ["older", "refilled", "intact"])
def test_a_database_that_comes_back_older_leaves_its_confirmed_rows_with_the_trainer(tmp_path, state):
    has_lost_rows = state != "intact"
    with running(HOSTS, {"kinds": KINDS}) as fleet:
        path = fleet.nodes["gpu"].root / "games/play.db"

        def play() -> None:
            with closing(sqlite3.connect(path, isolation_level=None)) as database:
                database.execute("INSERT INTO games(moves) VALUES (randomblob(2000))")

        def replicas() -> list[Path]:
            return list(fleet.nodes["trainer"].root.glob("peers/**/play*.db"))

        def delivered() -> set[bytes]:
            return {mark for replica in replicas() for mark in marks_in(replica)}

        def deliver(games: set[bytes]) -> None:
            fleet.until(lambda: games <= delivered(), "the trainer has the games", GENEROUS_SECONDS)

        create(path, 1, "DELETE")
        deliver(marks_in(path))
        play()
        deliver(marks_in(path))
        older = path.read_bytes()
        with closing(sqlite3.connect(tmp_path / "next.db", isolation_level=None)) as database:
            (tmp_path / "next.db").write_bytes(older)
            database.execute("INSERT INTO games(moves) VALUES (randomblob(2000)), (randomblob(2000))")
        backdate(tmp_path / "next.db", 1)
        (tmp_path / "next.db").rename(path)
        confirmed = marks_in(path)
        deliver(confirmed)
        fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))

        fleet.kill("gpu")
        if has_lost_rows:
            path.write_bytes(older)
        for _ in range(3 if state == "refilled" else 1):
            play()
        started(fleet, "gpu")
        deliver(confirmed | marks_in(path))
        assert len(replicas()) == 1 + has_lost_rows


@pytest.mark.main
@pytest.mark.parametrize("form", ["live", "whole"])
def test_a_row_that_a_crash_has_undone_in_a_smaller_table_stays_with_the_trainer(tmp_path, form):
    def execute(file: Path, sql: str) -> None:
        with closing(sqlite3.connect(file, isolation_level=None)) as database:
            database.executescript(sql)

    draft = tmp_path / "draft.db"
    create(draft, 1, "DELETE")
    execute(draft, "CREATE TABLE rating AS SELECT 1500 AS elo")
    older = draft.read_bytes()
    execute(draft, "UPDATE rating SET elo = 1600")
    backdate(draft, 1)
    with running(HOSTS, {"kinds": KINDS}) as fleet:

        def deliver(pattern: str, elo: int) -> None:
            def ratings() -> list[int]:
                found = []
                for replica in fleet.nodes["trainer"].root.glob(f"peers/**/{pattern}"):
                    with closing(sqlite3.connect(f"{replica.as_uri()}?mode=ro", uri=True)) as database:
                        found += database.execute("SELECT elo FROM rating").fetchone()
                return found

            fleet.until(lambda: ratings() == [elo], f"the trainer's {pattern} has {elo}", GENEROUS_SECONDS)

        path = fleet.nodes["gpu"].root / "games/play.db"
        path.parent.mkdir(exist_ok=True)
        if form == "live":
            written(fleet, "gpu", "games/play.db", older)
            deliver("*.db", 1500)
            execute(path, "UPDATE rating SET elo = 1550")
            deliver("*.db", 1550)
        draft.rename(path)
        deliver("*.db", 1600)
        fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))

        fleet.kill("gpu")
        path.write_bytes(older)
        backdate(path, 2)
        started(fleet, "gpu")
        deliver("play.db~*~before-crash", 1600)
        deliver("*.db", 1500)
        execute(path, "UPDATE rating SET elo = 1700")  # this follows the crash, so it leaves no second copy
        deliver("*.db", 1700)
        fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
        fleet.spore("trainer", "get", "--newest", "game/gpu/games/*", "-o", str(tmp_path / "newest"))
        with closing(sqlite3.connect(tmp_path / "newest")) as newest:
            assert newest.execute("SELECT elo FROM rating").fetchall() == [(1700,)]
        assert fleet.spore("gpu", "ls").stdout.count("~before-crash") == 1
        deliver("play.db~*~before-crash", 1600)
        (copy,) = fleet.nodes["trainer"].root.glob("peers/**/*~before-crash")
        fleet.spore("trainer", "rm", f"game/gpu/games/{copy.name}")
        fleet.until(lambda: not copy.exists(), "the copy is removed", GENEROUS_SECONDS)
