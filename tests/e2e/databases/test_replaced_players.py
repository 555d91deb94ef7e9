"""A trainer that globs its root finds each game once, however the player's machine is replaced."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from tests.support.clusters.agents import GENEROUS_SECONDS, lines, running, started, stopped

pytestmark = pytest.mark.processes
HOSTS = {"a": {"role": "training"}, "b": {}, "player": {"ephemeral": True}, "late": {"role": "training"}}
KINDS = {
    "game": {"roles": ["training"]},
    "record": {"paths": ["records/*"], "namespace": "node", "roles": ["training"]},
}
DATABASES = ("games/first.db", "games/second.db", "records/closed.db")  # the kind of the last one needs no snapshots
LOGS = ("records/first.jsonl", "records/second.jsonl")
SMALL, LARGE = 100, 300_000  # the bytes of a game; an open log of more than `copy_max` has only a stream
TEMPLATE = """PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(id, moves);
    CREATE TABLE IF NOT EXISTS openings AS WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < 500)
    SELECT k, printf('the opening that has the number %040d', k) FROM n"""


def game_bytes(path: str, life: int) -> int:
    """Within five lives, a small and a large file each follow a small and a large one."""
    return LARGE if ("first" in path) == (life % 4 in (1, 2)) else SMALL


@contextmanager
def playing(root: Path, played: list[str], life: int) -> Iterator[None]:
    """Add a game to each file, and keep the large log open. All databases have the same rows in their largest table."""
    for path in DATABASES:
        (root / path).parent.mkdir(exist_ok=True)
        played.append(f"{path}:{len(played)}")
        with closing(sqlite3.connect(root / path, timeout=GENEROUS_SECONDS)) as database, database:
            database.executescript(TEMPLATE)
            database.execute("INSERT INTO games VALUES (?, ?)", (played[-1], os.urandom(game_bytes(path, life))))
    with ExitStack() as files:
        for path in LOGS:
            played.append(f"{path}:{len(played)}")
            log = files.enter_context((root / path).open("a"))
            print(played[-1], os.urandom(game_bytes(path, life)).hex(), file=log, flush=True)
            if game_bytes(path, life) == SMALL:
                log.close()
        yield


def play(fleet: LocalFleet, played: list[str], life: int = 0) -> None:
    with playing(fleet.nodes["player"].root, played, life):
        fleet.ask("player", "safe", deadline_seconds=2)
    assert fleet.ask("player", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]


def games_in(root: Path) -> list[str]:
    games = []
    with suppress(OSError, sqlite3.OperationalError):  # the file is being replaced
        for path in root.glob("peers/player/*/*.db"):
            with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
                games += [game for (game,) in database.execute("SELECT id FROM games")]
        for path in root.glob("peers/player/*/*.jsonl"):
            games += [line.split()[0] for line in path.read_text().splitlines()]
    return sorted(games)


def finds(fleet: LocalFleet, node: str, games: list[str]) -> None:
    root = fleet.nodes[node].root
    with suppress(LocalFleetError):
        fleet.until(lambda: games_in(root) == sorted(games), f"{node} has every game", GENEROUS_SECONDS)
        return
    assert games_in(root) == sorted(games), " ".join(path.name for path in root.glob("peers/**/*.*"))


def take_image(fleet: LocalFleet) -> None:
    fleet.kill("player")
    shutil.copytree(fleet.nodes["player"].folder, fleet.folder / "image", ignore=shutil.ignore_patterns("*.sock"))


def replace_player(fleet: LocalFleet) -> None:
    fleet.kill("player")
    shutil.rmtree(fleet.nodes["player"].folder)
    shutil.copytree(fleet.folder / "image", fleet.nodes["player"].folder)


@pytest.mark.main
@pytest.mark.parametrize("lives", [2, pytest.param(6, marks=pytest.mark.soak)])
def test_trainers_find_the_games_of_every_machine_that_had_a_name_once(lives: int) -> None:
    played: list[str] = []
    with running(HOSTS, {"kinds": KINDS}, only=("a", "b", "late"), copy_max="256 KiB") as fleet:
        fleet.terminate("late")
        take_image(fleet)  # it has only the certificate, so each machine gets a new store
        for life in range(lives):
            replace_player(fleet)
            if life in (2, 4):  # it writes before it has heard of its predecessor
                with stopped(fleet, "a", "b"):
                    fleet.start("player")
                    fleet.ask("player", "safe", deadline_seconds=1)
                    with playing(fleet.nodes["player"].root, played, life):
                        fleet.ask("player", "safe", deadline_seconds=2)
                fleet.until(fleet.meshed, "the player is connected", GENEROUS_SECONDS)
            else:
                started(fleet, "player")
            play(fleet, played, life)
            play(fleet, played, life)
        assert not [line for line in lines(fleet, "player") if "snapshot_protected" in line or "Traceback" in line]
        fleet.kill("player")
        finds(fleet, "a", played)
        fleet.start("late")
        finds(fleet, "late", played)


@pytest.mark.soak
def test_the_games_since_an_image_stay_when_the_machine_is_restored() -> None:
    played: list[str] = []
    with running(HOSTS, {"kinds": KINDS}, copy_max="256 KiB") as fleet:
        play(fleet, played)
        imaged = list(played)
        take_image(fleet)
        for _ in range(2):
            started(fleet, "player")
            play(fleet, played)
            replace_player(fleet)
        finds(fleet, "a", played + imaged)


@pytest.mark.parametrize("lives", [2, pytest.param(4, marks=pytest.mark.soak)])
def test_a_trainer_that_plays_finds_the_games_of_its_own_predecessors_once(lives: int) -> None:
    played: list[str] = []
    hosts = {"a": {"role": "training"}, "player": {"role": "training"}}
    with running(hosts, {"kinds": KINDS}, only=("a",), copy_max="256 KiB", min_copies=1) as fleet:
        root = fleet.nodes["player"].root
        take_image(fleet)
        for life in range(lives):
            inherited = list(played)
            replace_player(fleet)
            started(fleet, "player")
            finds(fleet, "player", inherited)
            assert not [*root.glob("games/*"), *root.glob("records/*")]
            play(fleet, played, life)
            play(fleet, played, life)
            finds(fleet, "player", inherited)

        fleet.terminate("player")
        for folder in ("games", "records"):
            shutil.rmtree(root / folder)
        started(fleet, "player")
        assert fleet.ask("player", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        wanted = len(inherited) // 2  # each file has two games, and this machine's own are not among them
        fleet.until(lambda: fleet.ask("player", "status")["delivery"]["wanted"] == wanted, "a check", GENEROUS_SECONDS)
        finds(fleet, "a", played)
        finds(fleet, "player", inherited)
        assert not [*root.glob("games/*"), *root.glob("records/*")]


@pytest.mark.soak
def test_get_here_moves_a_predecessors_file_from_the_replicas_to_its_own_path() -> None:
    hosts = {"a": {}, "player": {"role": "training"}}
    kinds = {"record": {**KINDS["record"], "replicas": "records/synced"}}
    with running(hosts, {"kinds": kinds}, only=("a",), min_copies=1) as fleet:
        root = fleet.nodes["player"].root
        take_image(fleet)
        started(fleet, "player")
        play(fleet, [])
        replace_player(fleet)
        started(fleet, "player")
        for path in ("records/first.jsonl", "records/closed.db"):
            replica = root / "records/synced/player" / path
            fleet.until(replica.exists, f"{path} is delivered", GENEROUS_SECONDS)
        fleet.spore("player", "get", "record/player/records/first.jsonl", "--here")
        own = [root / "records/first.jsonl"]
        fleet.until(lambda: list(root.glob("records/**/first.jsonl")) == own, "one file is left", GENEROUS_SECONDS)
