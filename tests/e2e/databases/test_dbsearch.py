"""Tests `spore find` on real agents: which nodes it queries, and how it reports databases that it cannot search."""

import json
import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holders, one_sentence, running, started, stopped

pytestmark = pytest.mark.processes
HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}, "desk": {"excluded": True}}
LIVE = "game/a/games/hex8_2p.db"
OWNER, MEMBER = 54_321, 54_322  # two users, both in the agent's group


def play(path: Path, *games: str) -> sqlite3.Connection:
    """Commit these games, and return the open connection."""
    path.parent.mkdir(parents=True, exist_ok=True)
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("CREATE TABLE IF NOT EXISTS games (id TEXT PRIMARY KEY, moves BLOB)")
    with connection:
        connection.executemany("INSERT INTO games VALUES (?, randomblob(70000))", [(game,) for game in games])
    return connection


def put(fleet: LocalFleet, node: str, path: Path, *games: str) -> str:
    play(path, *games).close()
    name = str(json.loads(fleet.spore(node, "put", str(path), "--kind", "game", "--json").stdout)["name"])
    known(fleet, name, node)
    return name


def known(fleet: LocalFleet, name: str, origin: str) -> None:
    """Wait until node `desk` knows the newest version and knows that every running holder has it."""
    there = {node for node in "ab" if fleet.nodes[node].running}
    fleet.until(lambda: fleet.where(origin, name), f"{name} is accepted", GENEROUS_SECONDS)
    digest = fleet.ask(origin, "where", name=name)["digest"]
    fleet.until(
        lambda: (fleet.where("desk", name) or {}).get("digest") == digest and holders(fleet, "desk", name) == there,
        f"`desk` knows {name}",
        GENEROUS_SECONDS,
    )


def find(fleet: LocalFleet, key: str, **options: Any) -> dict[str, Any]:
    return dict(fleet.ask("desk", "find", key=key, **options))


def down(fleet: LocalFleet, node: str) -> None:
    fleet.kill(node)
    fleet.until(
        lambda: {peer["node"]: peer["state"] for peer in fleet.ask("desk", "peers")}[node] == "down",
        f"{node} is down",
        GENEROUS_SECONDS,
    )


@pytest.mark.main
def test_a_node_without_replicas_finds_a_game_and_reports_unreachable_databases(tmp_path: Path) -> None:
    with running(HOSTS, {"kinds": {"game": {"rows": "games.id"}}}, min_copies=1) as fleet:
        merged = put(fleet, "b", tmp_path / "merged.db", "game-1", "game-123")
        with closing(play(fleet.nodes["a"].root / "games/hex8_2p.db", "game-123", "game-124", "game-125")):
            fleet.spore("a", "flush")
            durable(fleet, "a", LIVE)
            known(fleet, LIVE, "a")
            found = find(fleet, "game-123")
            assert [(d["name"], d["rows"], d["holders"]) for d in found["found"]] == [
                (LIVE, 3, ["a", "b"]),
                (merged, 2, ["a", "b"]),
            ]
            assert (found["complete"], found["searched"], found["not_asked"]) == (True, 2, [])
            assert fleet.ask("a", "find", key="game-123")["found_count"] == 2
        assert [(d["name"], d["rows"]) for d in fleet.rows("desk", "counts", glob="*hex8_2p*")] == [(LIVE, 3)]
        assert "5 rows in 2 databases" in fleet.spore("desk", "find", "--count").stdout
        missed = fleet.spore("desk", "find", "game-9", check=False)
        assert (missed.returncode, "game-9 is in none of 2 databases" in missed.stdout) == (1, True)
        slip = fleet.spore("desk", "find", "game-1", "--rows", "games.uuid", check=False)
        assert (slip.returncode, "has no column uuid" in one_sentence(slip.stderr)) == (2, True)

        with stopped(fleet, "a"):  # a is frozen, so the other holder answers
            assert find(fleet, "game-123")["found_count"] == 2
        fleet.until(fleet.meshed, "a is back", GENEROUS_SECONDS)

        put(fleet, "a", tmp_path / "other.db", "game-7")
        down(fleet, "b")  # only `a` gets the last version, and then `a` dies
        put(fleet, "a", tmp_path / "other.db", "game-8")
        down(fleet, "a")
        started(fleet, "b")
        older = find(fleet, "game-7")
        assert [(d["name"], d["newest"], d["rows"]) for d in older["found"]] == [("game/a/other.db", False, 1)]
        lost = find(fleet, "game-8")
        assert (lost["found"], lost["complete"]) == ([], False)
        assert lost["unsearched"] == [{"name": "game/a/other.db", "why": "a: it is down", "why_code": "unavailable"}]
        assert lost["not_asked"] == [{"node": "a", "why": "it is down", "why_code": "peer_unreachable"}]
        said = fleet.spore("desk", "find", "game-8", check=False).stdout
        assert "but it may be there" in said
        assert "not searched (a: it is down):\n  game/a/other.db\n" in said
        assert "game/a/other.db (older version " in fleet.spore("desk", "find", "game-7").stdout


def test_a_row_of_a_small_database_is_found_once_it_is_in_the_plain_file() -> None:
    hosts = {"a": {}, "b": {"role": "training"}}
    kinds = {"kinds": {"game": {"rows": "games.id", "roles": ["training"]}}}
    with running(hosts, kinds, auto_sync_interval_seconds=3600, snapshot_seconds_min=3600) as fleet:
        source = fleet.nodes["a"].root / "games/hex8_2p.db"
        replica = fleet.nodes["b"].root / "peers/a/games/hex8_2p.db"

        def delivered() -> int:
            with (
                suppress(sqlite3.OperationalError),
                closing(sqlite3.connect(f"file:{replica}?mode=ro", uri=True)) as db,
            ):
                return db.execute("SELECT count(*) FROM games").fetchone()[0]
            return 0

        with closing(play(source)):
            for rows in (1, 2, 3):
                play(source, f"game-{rows}").close()
                fleet.until(lambda rows=rows: delivered() == rows, "the row is delivered", GENEROUS_SECONDS)
                assert [each["rows"] for each in fleet.rows("b", "counts")] == [rows]
                assert fleet.ask("b", "find", key=f"game-{rows}")["found_count"] == 1
            fleet.kill("a")
        assert fleet.ask("b", "find", key="game-3")["found_count"] == 1


def test_a_directory_and_a_database_without_a_snapshot_are_not_reported_as_searched(tmp_path: Path) -> None:
    with running(HOSTS, {"kinds": {"game": {"rows": "games.id"}}}, only=("a",)) as fleet:
        play(tmp_path / "old/1.db", "game-1").close()
        fleet.spore("a", "put", str(tmp_path / "old"), "--kind", "game")
        with closing(play(tmp_path / "new/locked.db", "game-1")) as writer:
            writer.executescript("PRAGMA journal_mode=DELETE; BEGIN EXCLUSIVE")  # this lock blocks the first snapshot
            (tmp_path / "new").rename(games := fleet.nodes["a"].root / "games")
            whys = fleet.until(lambda: fleet.ask("a", "status")["databases"], "it is seen", GENEROUS_SECONDS)
            assert whys == {"game/a/games/locked.db": "it has had no snapshot yet"}
        fleet.until(lambda: fleet.where("a", "game/a/games/locked.db"), "it has one", GENEROUS_SECONDS)
        (games / "hex8_2p.db").write_bytes(b"SQLite format 3\0" + bytes(8176))
        fleet.until(lambda: LIVE in fleet.ask("a", "status")["databases"], "the damaged one is seen", GENEROUS_SECONDS)
        found = fleet.ask("a", "find", key="game-9")
        assert ([each["name"] for each in found["unsearched"]], found["complete"]) == (["game/a/old", LIVE], False)
        assert fleet.ask("a", "find", key="game-9", glob="*hex8*")["unsearched_count"] == 1


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be several users")
def test_a_group_member_learns_nothing_about_a_private_database() -> None:
    kinds = {"kinds": {"table": {"paths": ["tables/*.db"], "rows": "games.id"}}}
    with running({"a": {}}, kinds) as fleet:
        folder, temp_file = fleet.nodes["a"].folder, fleet.nodes["a"].root / "draft"
        play(temp_file / "own.db", "game-1").close()
        os.chmod(temp_file / "own.db", 0o600)
        os.chown(temp_file / "own.db", OWNER, -1)
        temp_file.rename(temp_file.with_name("tables"))
        fleet.until(lambda: fleet.where("a", "table/tables/own.db"), "it is accepted", GENEROUS_SECONDS)
        os.chmod(folder.parent, 0o755)

        def asked_by(user: int) -> Any:
            os.seteuid(user)  # the kernel records the credentials at connect time
            try:
                client = Client(folder)
            finally:
                os.seteuid(0)
            with client:
                return client.ask("find", key="game-1")

        assert asked_by(OWNER)["found_count"] == 1
        told = asked_by(MEMBER)
        assert (told["found"], told["unsearched"][0]["why"]) == ([], "it is a private file of another user here")


@pytest.mark.soak
def test_a_live_database_on_a_node_that_only_dials_out_can_be_fetched() -> None:
    hosts = {"desk": {"excluded": True}, "a": {"address": None}}
    with (
        running(hosts, {"kinds": {"game": {"rows": "games.id"}}}, copy_max="1 MiB") as fleet,
        closing(play(fleet.nodes["a"].root / "games/hex8_2p.db", *(f"game-{number}" for number in range(30)))),
    ):

        def is_stream() -> bool:
            where = fleet.where("desk", LIVE)
            return bool(where and where["holders"] and not where["blake3"])

        fleet.until(is_stream, "`desk` knows the stream", GENEROUS_SECONDS)
        assert not find(fleet, "game-7")["complete"]
        fetched = find(fleet, "game-7", fetch=True)
        assert ([each["rows"] for each in fetched["found"]], fetched["complete"]) == ([30], True)
