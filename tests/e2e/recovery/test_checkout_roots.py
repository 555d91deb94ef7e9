"""Roots that are git checkouts survive git, the deletion of all stores, and a new clone."""

import os
import re
import shlex
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, logged, running, started, written
from tests.support.known_faults import known_fault
from tests.support.programs.checkouts import commit_player, run_in

pytestmark = pytest.mark.processes
TRAINER = {"role": "training"}
HOSTS = {"a": TRAINER, "b": TRAINER, "late": TRAINER, "player": {}}
KINDS = {"game": {"roles": ["training"], "replicas": "synced"}}


def play(fleet: LocalFleet, game: int) -> None:
    path = fleet.nodes["player"].root / "games/live.db"
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path, timeout=GENEROUS_SECONDS)) as database, database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(id, moves)")
        database.execute("INSERT INTO games VALUES (?, randomblob(100000))", (game,))


def games_in(root: Path) -> set[int]:
    games = set()
    for path in root.glob("synced/**/*.db"):
        with suppress(sqlite3.Error), closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            games |= {game for (game,) in database.execute("SELECT id FROM games")}
    return games


def reads(fleet: LocalFleet, games: set[int], *nodes: str) -> None:
    roots = [fleet.nodes[node].root for node in nodes]
    fleet.until(lambda: all(games_in(root) == games for root in roots), f"{nodes} read {games}", GENEROUS_SECONDS)


def delete_stores(fleet: LocalFleet, *nodes: str) -> None:
    for node in nodes:
        fleet.terminate(node)
    for node in nodes:
        shutil.rmtree(fleet.nodes[node].root / ".spore")
    fleet.start(*nodes)


def root_alert(fleet: LocalFleet) -> str:
    return fleet.ask("a", "status")["store"]["changed"]


def run_remedy(fleet: LocalFleet) -> None:
    pattern = re.compile(r"make them durable with `spore (.*)`")
    remedy = fleet.until(lambda: pattern.search(root_alert(fleet)), "a prints its remedy", GENEROUS_SECONDS)
    assert not fleet.ask("a", "safe", deadline_seconds=1)["safe"]
    fleet.spore("a", *shlex.split(remedy[1]))


@pytest.mark.main
@pytest.mark.parametrize("starts_over", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_games_that_outlive_all_stores_reach_a_trainer_that_has_older_ones(starts_over: bool) -> None:
    with running(HOSTS, {"kinds": KINDS}, flush_seconds=2) as fleet:
        play(fleet, 1)
        reads(fleet, {1}, "a", "b", "late")
        fleet.kill("late")
        play(fleet, 2)
        reads(fleet, {1, 2}, "a", "b")
        fleet.terminate("player")
        delete_stores(fleet, "a", "b")
        fleet.start("late")
        if starts_over:
            shutil.rmtree(fleet.nodes["player"].root)
            started(fleet, "player")
            play(fleet, 3)
        else:
            run_remedy(fleet)
        reads(fleet, {1, 2, 3} if starts_over else {1, 2}, "a", "b", "late")


@pytest.mark.slow
def test_a_directory_of_many_files_that_outlives_all_stores_becomes_durable(tmp_path: Path) -> None:
    for number in range(1200):
        (tmp_path / f"{number}.bin").write_bytes(os.urandom(100))
    with running(flush_seconds=2) as fleet:
        fleet.spore("c", "put", str(tmp_path), "--kind", "checkpoint", "--name", "set", "--wait", "2")
        content = (tmp_path / "7.bin").read_bytes()
        for node in "ab":
            holds(fleet, node, "set/7.bin", content)
        fleet.kill("c")
        shutil.rmtree(fleet.nodes["c"].root)
        delete_stores(fleet, "a", "b")
        started(fleet, "c")
        run_remedy(fleet)
        fleet.until(lambda: not root_alert(fleet), "the alert ends", GENEROUS_SECONDS)
        fleet.spore("c", "get", "checkpoint/set", "-o", str(tmp_path / "back"))
        assert (tmp_path / "back/7.bin").read_bytes() == content
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]


@pytest.mark.parametrize("is_running", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_deleted_checkout_can_be_cloned_again_and_fills_again(tmp_path: Path, is_running: bool) -> None:
    commit_player(tmp_path)
    kinds = {"model": {"strategy": "broadcast", "delete": "propagate"}}
    with running({"a": {}, "b": {}, "c": {}}, {"kinds": kinds}) as fleet:
        node = fleet.nodes["a"]
        commit_player(node.root)
        for name in "ab":
            written(fleet, name, f"models/{name}.pth", name.encode() * 100_000)
        holds(fleet, "a", "models/b.pth", b"b" * 100_000)
        holds(fleet, "b", "models/a.pth", b"a" * 100_000)
        fleet.until((node.folder / "checkout").exists, "a has noticed the checkout", GENEROUS_SECONDS)
        for name in "ab":
            fleet.spore(name, "flush")
        if not is_running:
            fleet.terminate("a")
        while node.root.exists():
            shutil.rmtree(node.root, ignore_errors=True)
        if not is_running:
            fleet._launch(node)
        logged(fleet, "a", "clone or mount it again")
        run_in(tmp_path, f"git clone . '{node.root}'")
        for name in "ab":
            for holder in "ab":
                holds(fleet, holder, f"models/{name}.pth", name.encode() * 100_000)


@pytest.mark.slow
def test_a_database_that_outlives_its_writers_store_is_delivered_once() -> None:
    with running({"a": TRAINER, "player": {}}, {"kinds": KINDS}, flush_seconds=2) as fleet:
        play(fleet, 1)
        reads(fleet, {1}, "a")
        delete_stores(fleet, "player")
        play(fleet, 2)
        reads(fleet, {1, 2}, "a")
        with known_fault("A database gets a needless copy"):
            assert len(list(fleet.nodes["a"].root.glob("synced/**/*.db"))) == 1
