"""Real agents follow a program that deletes its replicas, or that renames a new file."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import durable, holders, holds, running, started, written

pytestmark = pytest.mark.system

SECTIONS = {
    "kinds": {
        "game": {"roles": ["training"]},
        "npz": {"roles": ["training"]},
        "shard": {"paths": ["shards/*"], "namespace": "node", "roles": ["training"]},
    }
}
TRAINER = {"role": "training"}
HOSTS = {"a": {**TRAINER, "max_bytes": "5 MB"}, "b": TRAINER, "c": {"role": "selfplay"}}


def names_in(fleet: LocalFleet, node: str, pattern: str) -> set[str]:
    return {path.name for path in fleet.nodes[node].root.glob(pattern)}


def execute(path: Path, script: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path, timeout=30)) as database:
        database.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games (moves); {script}")


def play(fleet: LocalFleet, name: str, total: int, size: int = 1_000) -> Path:
    """Add a game to a database on the player, and wait until it has `total` games on the trainer a."""
    path = fleet.nodes["c"].root / "games" / name
    execute(path, f"INSERT INTO games VALUES (randomblob({size}))")
    fleet.until(lambda: count_games(fleet.nodes["a"].root / "peers/c/games" / name) == total, f"a has all of {name}")
    return path


def count_games(path: Path) -> int:
    try:
        with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True)) as database:
            return int(database.execute("SELECT count(*) FROM games").fetchone()[0])
    except sqlite3.Error:
        return -1


@pytest.mark.main
def test_a_deleted_replica_makes_room_and_returns_only_on_request() -> None:
    with running(HOSTS, SECTIONS, min_copies=1) as fleet:
        sizes = {"merged": 3_000_000, "synced": 100, "pinned": 100, "here": 100, "new": 3_000_000}
        contents = {name: os.urandom(size) for name, size in sizes.items()}
        folder = fleet.nodes["a"].root / "peers/c/shards"
        for name, content in contents.items():
            written(fleet, "c", f"shards/{name}", content)
            for node in "b" if name == "new" else "ab":
                holds(fleet, node, f"peers/c/shards/{name}", content)
        deleted = names_in(fleet, "a", "peers/c/shards/*")
        assert "new" not in deleted
        for name in deleted:
            (folder / name).unlink()
        fleet.until(lambda: all("a" not in holders(fleet, "a", f"shard/c/shards/{n}") for n in deleted), "evictions")
        holds(fleet, "a", "peers/c/shards/new", contents["new"])

        fleet.kill("a")
        started(fleet, "a")
        fleet.spore("a", "sync", "shard/c/shards/synced")
        fleet.spore("a", "pin", "shard/c/shards/pinned")
        for name in ("synced", "pinned"):
            holds(fleet, "a", f"peers/c/shards/{name}", contents[name])
        assert not (folder / "here").exists()
        fleet.spore("a", "get", "shard/c/shards/here", "--here")
        assert (folder / "here").read_bytes() == contents["here"]
        (folder / "synced").unlink()  # this time, the node still has the content
        fleet.spore("a", "sync", "shard/c/shards/synced")
        assert (folder / "synced").read_bytes() == contents["synced"]


@pytest.mark.soak
def test_a_deleted_database_makes_room_and_returns_with_its_next_game() -> None:
    hosts = {**HOSTS, "a": {**TRAINER, "max_bytes": "30 MB"}}
    with running(hosts, SECTIONS, min_copies=1) as fleet:
        play(fleet, "live.db", 1)
        play(fleet, "live.db", 2, 12_000_000)
        replica = fleet.nodes["a"].root / "peers/c/games/live.db"
        replica.unlink()
        content = os.urandom(25_000_000)
        written(fleet, "c", "shards/large", content)
        holds(fleet, "a", "peers/c/shards/large", content)
        assert not replica.exists()
        (fleet.nodes["a"].root / "peers/c/shards/large").unlink()
        play(fleet, "live.db", 3)


def test_only_the_temporary_names_of_renamed_files_go_to_the_trash() -> None:
    with running({"a": TRAINER, "c": {"role": "selfplay", "ephemeral": True}}, SECTIONS, min_copies=1) as fleet:
        folder = fleet.nodes["c"].root / "training"
        written(fleet, "c", "training/safe.npz", b"confirmed by safe")
        fleet.spore("c", "safe")
        written(fleet, "c", "training/awaited.npz", b"confirmed by wait")
        fleet.spore("c", "wait", "npz/training/awaited.npz", "--copies", "1")
        for name in ("history", "history", "linked", "rotated", "tmp"):
            content = os.urandom(100_000)
            written(fleet, "c", f"training/{name}.npz", content)
            holds(fleet, "a", f"training/{name}.npz", content)
        emptied = play(fleet, "emptied.db", 1)
        play(fleet, "tmp.db", 1)
        finished = play(fleet, "tmp.db", 2)

        execute(emptied, "UPDATE games SET moves = 0")
        emptied.rename(emptied.with_stem("emptied-2"))
        os.link(folder / "linked.npz", folder / "linked-2.npz")
        (folder / "linked.npz").unlink()
        for name in ("safe", "awaited", "history", "rotated"):
            (folder / f"{name}.npz").rename(folder / f"{name}-2.npz")
        with (folder / "rotated.npz").open("wb"):
            durable(fleet, "c", "npz/training/rotated-2.npz")
            durable(fleet, "c", "game/c/games/emptied-2.db")
            (folder / "tmp.npz").rename(folder / "checked.npz")
            (folder / "checked.npz").rename(folder / "set.npz")
            execute(finished, "INSERT INTO games VALUES (3)")
            finished.rename(finished.with_stem("run"))
            fleet.until(lambda: not names_in(fleet, "a", "training/tmp.npz"), "tmp.npz is gone")
            fleet.until(lambda: not names_in(fleet, "a", "peers/c/games/tmp.db"), "tmp.db is gone")
            names = ("safe", "awaited", "history", "linked", "rotated")
            kept = {f"{name}{end}.npz" for name in names for end in ("", "-2")}
            assert names_in(fleet, "a", "training/*") == {*kept, "set.npz"}
        assert names_in(fleet, "a", "peers/c/games/*.db") == {"emptied.db", "emptied-2.db", "run.db"}
        assert count_games(fleet.nodes["a"].root / "peers/c/games/run.db") == 3
        holds(fleet, "a", "training/set.npz", content)
        fleet.spore("a", "undelete", "npz/training/tmp.npz")
        holds(fleet, "a", "training/tmp.npz", content)


def test_a_rename_around_a_crash_of_the_agent_is_followed() -> None:
    with running({"a": TRAINER, "c": {"role": "selfplay"}}, SECTIONS, min_copies=1) as fleet:
        folder = fleet.nodes["c"].root / "training"
        written(fleet, "c", "training/safe.npz", b"confirmed by safe")
        fleet.spore("c", "safe")
        for name in ("history", "history", "copied", "linked", "seen", "unseen", "awaited"):
            content = os.urandom(100_000)
            written(fleet, "c", f"training/{name}.npz", content)
            holds(fleet, "a", f"training/{name}.npz", content)
        shutil.copy2(folder / "copied.npz", folder / "copied-2.npz")
        (folder / "copied.npz").unlink()
        os.link(folder / "linked.npz", folder / "linked-2.npz")
        fleet.spore("c", "wait", "npz/training/awaited.npz", "--copies", "1")
        for name in ("safe", "awaited", "history", "seen"):
            (folder / f"{name}.npz").rename(folder / f"{name}-2.npz")
        durable(fleet, "c", "npz/training/seen-2.npz")
        fleet.kill("c")
        (folder / "unseen.npz").rename(folder / "unseen-2.npz")
        started(fleet, "c")
        fleet.until(lambda: not names_in(fleet, "a", "training/*seen.npz"), "the temporary names are gone")
        kept = {f"{name}{end}.npz" for name in ("safe", "awaited", "history", "copied", "linked") for end in ("", "-2")}
        assert names_in(fleet, "a", "training/*") == {*kept, "seen-2.npz", "unseen-2.npz"}
