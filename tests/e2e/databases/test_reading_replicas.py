"""Programs read the replicas of small databases in WAL mode, which spore must not take for edits."""

import sqlite3
from contextlib import suppress

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.components.live_files import program

pytestmark = pytest.mark.processes
PLAY = "PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(moves); INSERT INTO games VALUES (randomblob(900))"
COUNT = "PRAGMA busy_timeout=30000; PRAGMA journal_mode=WAL; SELECT count(*) FROM games"
KINDS = {"kinds": {"game": {"roles": ["training"]}, "elo": {"paths": ["*.db"], "roles": ["training"]}}}


def reads(fleet, reader, games, *, closes=False):
    def has_them():
        found = None
        with suppress(sqlite3.OperationalError):  # the first snapshot may have no table
            found = reader.path.exists() and reader.run(COUNT)
        if closes:
            reader.run("close")
        return found == [[games]]

    fleet.until(has_them, f"the reader finds {games} games", GENEROUS_SECONDS)


@pytest.mark.main
def test_a_replica_at_a_watched_path_is_ingested_only_after_a_real_edit():
    with (
        running({"a": {}, "b": {"role": "training"}}, KINDS, min_copies=1) as fleet,
        program(fleet.nodes["a"].root / "elo.db") as writer,
        program(fleet.nodes["b"].root / "elo.db") as reader,
    ):
        for games in (1, 2, 3):
            writer.run(PLAY)
            reads(fleet, reader, games)
            if games == 1:
                reader.run("BEGIN; SELECT count(*) FROM games", 1)
            fleet.spore("b", "flush")
            assert fleet.ask("b", "where", name="elo/elo.db")["origin"] == "a"
        assert list(fleet.nodes["b"].root.rglob("*.db")) == [reader.path]
        writer.run("close")
        fleet.spore("a", "flush")
        reader.run(PLAY)
        fleet.spore("b", "flush")
        assert fleet.ask("b", "where", name="elo/elo.db")["origin"] == "b"
        assert reader.run(COUNT) == [[4]]


def test_the_nodes_of_a_shared_root_update_one_file_in_turn(tmp_path):
    trainer = {"role": "training", "root": str(tmp_path)}
    with (
        running({"a": {}, "b": trainer, "c": trainer}, KINDS, min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet,
        program(fleet.nodes["a"].root / "games/live.db") as writer,
        program(tmp_path / "peers/a/games/live.db") as reader,
    ):
        writer.path.parent.mkdir()
        for games, event in enumerate((lambda: None, lambda: fleet.kill("b"), lambda: started(fleet, "b")), 1):
            event()
            writer.run(PLAY)
            reads(fleet, reader, games, closes=True)
        assert list(tmp_path.rglob("*.db")) == [reader.path]


def test_databases_that_were_stored_as_closed_files_follow_their_later_changes(tmp_path):
    kinds = {"study": {"paths": ["study.db"], "namespace": "node"}, "run": {"paths": ["run.db"], "handover": True}}
    with running({"a": {}, "b": {}}, {"kinds": kinds}, min_copies=1) as fleet, program(tmp_path / "new.db") as user:
        first, second = fleet.nodes["a"].root, fleet.nodes["b"].root
        for name in ("study.db", "run.db"):
            user.run(f"{PLAY}; PRAGMA journal_mode=DELETE")
            user.run("close")
            user.path.rename(first / name)
        user.path = second / "peers/a/study.db"
        reads(fleet, user, 1, closes=True)
        fleet.until((second / "run.db").exists, "b has the run", GENEROUS_SECONDS)
        for path in (first / "study.db", second / "run.db"):
            user.path = path
            user.run(f"PRAGMA busy_timeout=30000; {PLAY}")
        fleet.until(lambda: list(first.glob(".spore/live/*.json")), "a has handed its file over", GENEROUS_SECONDS)
        for path in (second / "peers/a/study.db", first / "run.db"):
            user.path = path
            reads(fleet, user, 2)
        assert [len(list(root.rglob("*.db"))) for root in (first, second)] == [2, 2]
