"""A live database on real agents: its statements, and checks of its replicas."""

import sqlite3
from contextlib import suppress
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, lines
from tests.support.components.live_files import dump_of

PATH, NAME = "games/live.db", "game/a/games/live.db"
CREATE = "PRAGMA journal_mode=WAL; CREATE TABLE games(id INTEGER PRIMARY KEY, moves)"
PLAY = "INSERT INTO games(moves) VALUES (randomblob(2000))"
FILL = "WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < 600) "
FILL += "INSERT INTO games(moves) SELECT randomblob(2000) FROM n; PRAGMA wal_checkpoint"
# In one transaction, because the snapshot before an empty state would be protected, and so would not expire.
RECREATE = "BEGIN; DROP TABLE games; CREATE TABLE games(id INTEGER PRIMARY KEY, moves); "
RECREATE += FILL.replace("; PRAGMA", "; COMMIT; PRAGMA")
KINDS = {"kinds": {"game": {"rows": "games.id"}, "run": {"paths": ["runs/**"]}}}


def fetched(fleet: LocalFleet, node: str, name: str, *options: str) -> Path:
    fleet.spore(node, "get", name, "-o", str(fleet.folder / "fetched"), *options)
    return fleet.folder / "fetched"


def acknowledged(fleet: LocalFleet, name: str = NAME) -> None:
    assert fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)["durable"]


def shows(fleet: LocalFleet, node: str, path: str, dump: str, journal_mode: str = "delete") -> None:
    def is_current() -> bool:
        replica = fleet.nodes[node].root / path
        with suppress(FileNotFoundError, sqlite3.OperationalError):  # it does not exist yet
            return replica.exists() and dump_of(replica, journal_mode) == dump
        return False

    fleet.until(is_current, f"{node} has the current rows in {path}", GENEROUS_SECONDS)


def no_faults(fleet: LocalFleet) -> None:
    words = ("Traceback", "snapshot_failed", "not_published", "not_accepted")
    assert not [line for node in fleet.nodes for line in lines(fleet, node) if any(word in line for word in words)]
