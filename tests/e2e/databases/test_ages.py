"""Only old data expires, deleted databases stay deleted, and `safe` names the databases that have no version."""

import os
import shlex
import shutil
import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, started

pytestmark = pytest.mark.processes
DAY_SECONDS = 86_400
GAME = {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite"}
KINDS = {"kinds": {"game": GAME, "out": {"paths": ["out/*"]}}}


def play(path, size=100):
    """Add a game, and return the open connection."""
    path.parent.mkdir(parents=True, exist_ok=True)
    database = sqlite3.connect(path, isolation_level=None, timeout=GENEROUS_SECONDS)
    database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(moves)")
    database.execute("INSERT INTO games VALUES (?)", (os.urandom(size),))
    return database


@contextmanager
def down(fleet, node):
    fleet.terminate(node)
    yield
    fleet.start(node)


def listed(fleet, node):
    return {row["name"].rpartition("/")[2] for row in fleet.rows(node, "ls") if row["state"] == "live"}


def wait_for(fleet, files, seconds=GENEROUS_SECONDS):
    fleet.until(lambda: all(listed(fleet, node) == files for node in "ac"), f"only {files} are listed", seconds)


def unprotected(fleet):
    answer = fleet.ask("c", "safe", deadline_seconds=GENEROUS_SECONDS)
    paths = {group["example"] for group in answer["unprotected"]}
    assert answer["safe"] == (not paths), answer
    return paths


@pytest.mark.main
def test_deleted_databases_and_open_logs_stay_deleted_and_are_not_safe_until_the_user_acts():
    with running(sections=KINDS, copy_max="256 KiB") as fleet, ExitStack() as files:
        root = fleet.nodes["c"].root
        play(root / "games/closed.db").close()
        files.enter_context(closing(play(root / "games/large.db", 500_000)))
        files.enter_context(closing(play(root / "out/open.db")))
        print("a line\n" * 50_000, file=files.enter_context((root / "out/large.log").open("w")), flush=True)
        print("a line", file=files.enter_context((root / "out/small.log").open("w")), flush=True)
        assert not unprotected(fleet)
        wait_for(fleet, {"closed.db", "large.db", "open.db", "large.log", "small.log"})
        assert not fleet.ask("c", "expire", glob="*", older_seconds=0)["refused"]
        wait_for(fleet, set())
        deleted = {"games/closed.db", "games/large.db", "out/open.db", "out/large.log", "out/small.log"}
        assert unprotected(fleet) == deleted
        with down(fleet, "c"):
            play(root / "out/open.db").close()
        assert unprotected(fleet) == deleted - {"out/open.db"}
        assert listed(fleet, "c") == {"open.db"}
        for group in fleet.ask("c", "safe", deadline_seconds=GENEROUS_SECONDS)["unprotected"]:
            advice = group["why"].split("`")[-2]
            fleet.spore("c", *shlex.split(advice)[1:])
        assert not unprotected(fleet)


@pytest.mark.slow
def test_only_old_databases_expire():
    with running(sections=KINDS, only=("b",)) as fleet:
        games = fleet.nodes["c"].root / "games"
        long_ago = time.time() - 40 * DAY_SECONDS
        times = {"fresh.db": time.time(), "old.db": long_ago, "wal.db": long_ago, "image.db": 0}
        for file, modified in times.items():
            play(games / file).close()
            os.utime(games / file, (modified, modified))
        with closing(play(games / "wal.db")):
            started(fleet, "a", "c")
            wait_for(fleet, set(times))
            assert not unprotected(fleet)
            assert all(row["age_seconds"] < DAY_SECONDS for row in fleet.ask("b", "age"))
            for node in "ab":
                fleet.ask(node, "expire", glob="game/*", older_seconds=30 * DAY_SECONDS)
            wait_for(fleet, set(times) - {"old.db"})
            with down(fleet, "c"):
                pass
            assert unprotected(fleet) == {"games/old.db"}
            assert fleet.ask("c", "expire", glob="game/*", older_seconds=30 * DAY_SECONDS)["removed"] == 0


@pytest.mark.slow
def test_expired_databases_stay_expired_and_are_safe_until_they_change():
    kinds = {name: {**kind, "expire_after": 60} for name, kind in KINDS["kinds"].items()}
    databases = {"games/snapshot.db", "out/plain.db"}
    with running(sections={"kinds": kinds}) as fleet:
        with down(fleet, "c"):
            for path in databases:
                play(fleet.nodes["c"].root / path).close()
        wait_for(fleet, {"snapshot.db", "plain.db"})
        wait_for(fleet, set(), 60 + GENEROUS_SECONDS)
        assert not unprotected(fleet)
        with down(fleet, "c"):
            pass
        assert not unprotected(fleet)
        assert not listed(fleet, "c")
        for path in databases:
            play(fleet.nodes["c"].root / path).close()
        assert not unprotected(fleet)
        assert listed(fleet, "c") == {"snapshot.db", "plain.db"}


@pytest.mark.slow
def test_a_safety_check_undoes_no_removal_and_leaves_no_conflict_copy():
    kinds = {"kinds": {"game": {**GAME, "roles": ["worker"]}}}
    with running(sections=kinds, auto_sync_interval_seconds=600) as fleet, ExitStack() as files:
        originals = [fleet.nodes["c"].root / "games" / name for name in ("removed.db", "kept.db")]
        replicas = [fleet.nodes["a"].root / "peers/c/games" / original.name for original in originals]
        for original in originals:
            files.enter_context(closing(play(original)))
        assert not unprotected(fleet)
        for original in originals:
            play(original, 100_000).close()
        fleet.until(lambda: all(each.exists() and each.stat().st_size > 100_000 for each in replicas), "the commits")
        fleet.spore("c", "rm", "game/c/games/removed.db", "--yes")
        assert unprotected(fleet) == {"games/removed.db"}
        wait_for(fleet, {"kept.db"})


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [True, False])
def test_a_machine_that_starts_from_an_old_image_restores_no_deleted_database(has_store):
    with running(sections=KINDS, only=("a", "b")) as fleet:
        folder = fleet.nodes["c"].folder
        games = fleet.nodes["c"].root / "games"
        image = shutil.copytree(folder, fleet.folder / "image")
        started(fleet, "c")
        with closing(play(games / "x.db")):
            assert not unprotected(fleet)
            with down(fleet, "c"):
                play(games / "x.db").close()
                imaged = folder if has_store else games
                sockets = shutil.ignore_patterns("*.sock")
                shutil.copytree(imaged, image / imaged.relative_to(folder), ignore=sockets, dirs_exist_ok=True)
            play(games / "x.db").close()
            assert not unprotected(fleet)
        with down(fleet, "c"):
            fleet.spore("a", "rm", "game/c/games/x.db", "--yes")
            shutil.rmtree(folder)
            image.rename(folder)
        assert unprotected(fleet) == {"games/x.db"}
        wait_for(fleet, set())


@pytest.mark.slow
def test_a_later_window_removes_a_rotated_database_and_its_writers_directory():
    with running(sections=KINDS, copy_max="256 KiB") as fleet:
        with closing(play(fleet.nodes["c"].root / "games/large.db", 500_000)):
            assert not unprotected(fleet)
        folder = fleet.nodes["a"].root / "peers/c"
        fleet.until((folder / "games/large.db").exists, "the replica appears")
        time.sleep(60)  # the shortest window; the agents' first passes are over by then
        fleet.spore("a", "config", "set", "kinds.game.expire_after", "1m", "--wait", "60")
        fleet.until(lambda: not folder.exists(), "the replica and its directory are gone", 120)
