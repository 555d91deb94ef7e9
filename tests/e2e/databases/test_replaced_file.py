"""A file that replaces a database keeps the old state as `NAME~<time>` only if it lacks most sampled rows."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.programs.self_play import marks_in

pytestmark = pytest.mark.processes

HOSTS = {"trainer": {"role": "training"}, "gpu": {}}
GAME = {"paths": ["games/*.db"], "namespace": "node", "roles": ["training"]}
PLAY = "INSERT INTO games(moves) VALUES (randomblob(2000));"


@pytest.mark.ci
@pytest.mark.parametrize("form", ["closed file", "whole version", "stream"])
def test_only_a_new_file_that_lacks_most_sampled_rows_leaves_a_copy(tmp_path, form):
    is_closed = form == "closed file"
    kind = GAME if is_closed else GAME | {"snapshot": "sqlite"}
    with running(HOSTS, {"kinds": {"game": kind}}, copy_max="64 KiB") as fleet:
        path = fleet.nodes["gpu"].root / "games/play.db"
        path.parent.mkdir(exist_ok=True)
        delivered = fleet.nodes["trainer"].root / "peers/gpu/games"

        def publish(sql: str) -> set[bytes]:
            with closing(sqlite3.connect(tmp_path / "work.db")) as database:
                database.executescript(f"BEGIN; {sql}; COMMIT")
            if is_closed:  # a running agent would give the changing file a stream
                fleet.terminate("gpu")
            shutil.move(shutil.copy(tmp_path / "work.db", tmp_path / "next.db"), path)
            if is_closed:
                started(fleet, "gpu")
            games = marks_in(tmp_path / "work.db")
            fleet.until(lambda: games in map(marks_in, delivered.glob("play.db")), "it arrives", GENEROUS_SECONDS)
            fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
            return games

        earlier = publish(f"CREATE TABLE games(id INTEGER PRIMARY KEY, moves); {PLAY * 100}")
        if form != "whole version":
            publish(PLAY * 100)
            for stored in fleet.nodes["gpu"].root.glob(".spore/versions/*"):
                stored.unlink()  # the check needs only the record
            earlier = publish(f"DELETE FROM games WHERE id = 7; {PLAY}")
            assert not [row for row in fleet.rows("gpu", "ls") if "~" in row["name"]]
        publish("UPDATE games SET moves = randomblob(2000) WHERE id > 40")
        fleet.until(lambda: earlier in map(marks_in, delivered.glob("play~*.db")), "it is kept", GENEROUS_SECONDS)
        assert len(list(delivered.glob("*.db"))) == 2
