"""A file that replaces a database keeps the old state as `NAME~<time>` only if it lacks most sampled rows."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, logged, running, started
from tests.support.programs.self_play import marks_in

pytestmark = pytest.mark.processes

HOSTS = {"trainer": {"role": "training"}, "gpu": {}}
GAME = {"paths": ["games/*.db"], "namespace": "node", "roles": ["training"]}
PLAY = "INSERT INTO games(moves) VALUES (randomblob(2000));"


@pytest.mark.main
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


@pytest.mark.main
@pytest.mark.parametrize("form", ["whole versions", "whole version and stream", "stream"])
def test_the_rows_before_an_unnoticed_replacement_can_be_fetched(tmp_path, form):
    """Overwriting the file stands for a reused inode without a birth time. The new file repeats the last rows."""
    name = "game/gpu/games/play.db"
    with running(HOSTS, {"kinds": {"game": GAME | {"snapshot": "sqlite", "versions": 1}}}) as fleet:
        path = fleet.nodes["gpu"].root / "games/play.db"
        path.parent.mkdir(exist_ok=True)
        delivered = fleet.nodes["trainer"].root / "peers/gpu/games"

        def publish(sql: str) -> set[bytes]:
            with closing(sqlite3.connect(tmp_path / "work.db")) as database:
                database.executescript(f"BEGIN; {sql}; COMMIT")
            # A running agent may see the file open, and then begins a stream.
            is_whole = form == "whole versions" or (form == "whole version and stream" and not path.exists())
            if is_whole:
                fleet.terminate("gpu")
            path.touch()
            with path.open("r+b") as file:  # the agent must not see an empty file, which is a reset
                file.write((tmp_path / "work.db").read_bytes())
            if is_whole:
                started(fleet, "gpu")
            games = marks_in(tmp_path / "work.db")
            fleet.until(lambda: games in map(marks_in, delivered.glob("play.db")), "it arrives", GENEROUS_SECONDS)
            fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
            return games

        earlier = publish(f"CREATE TABLE games(id INTEGER PRIMARY KEY, moves); {PLAY * 100}")
        if form == "stream":
            earlier = publish(PLAY)
        version = fleet.ask("gpu", "where", name=name)["digest"][:12]
        publish("UPDATE games SET moves = randomblob(2000) WHERE id <= 95")
        for _ in range(2):  # the trash takes these for the growth of one database
            publish(PLAY)
        assert len(list(delivered.glob("*.db"))) == 1
        if form == "whole version and stream":
            trash = fleet.nodes["trainer"].root / ".spore/trash"
            fleet.until(lambda: list(trash.glob(f"*{version}*")), "it is in the trash", GENEROUS_SECONDS)
            fleet.spore("trainer", "undelete", name, "--version", version)
        else:
            logged(fleet, "gpu", name, f"--version {version}")
        fleet.spore("trainer", "get", name, "--version", version, "-o", str(tmp_path / "earlier.db"))
        assert marks_in(tmp_path / "earlier.db") == earlier


@pytest.mark.parametrize("form", ["whole versions", "whole version and stream", "stream"])
def test_the_games_stay_when_a_template_with_a_larger_static_table_replaces_them(tmp_path, form):
    template = tmp_path / "template.db"
    with closing(sqlite3.connect(template)) as database, database:
        database.executescript("CREATE TABLE openings(moves); CREATE TABLE games(id INTEGER PRIMARY KEY, moves)")
        database.executemany("INSERT INTO openings VALUES (randomblob(100))", [()] * 5000)
    with running(HOSTS, {"kinds": {"game": GAME}}) as fleet:
        path = fleet.nodes["gpu"].root / "games/play.db"
        path.parent.mkdir(exist_ok=True)
        delivered = fleet.nodes["trainer"].root / "peers/gpu/games"

        def play(games: int, start_from=None, is_agent_stopped=False) -> set[bytes]:
            if is_agent_stopped:
                fleet.terminate("gpu")
            if start_from:
                shutil.move(shutil.copy(start_from, tmp_path / "next.db"), path)
            with closing(sqlite3.connect(path)) as database:
                database.executescript(f"BEGIN; {PLAY * games} COMMIT")
            if is_agent_stopped:
                started(fleet, "gpu")
            marks = marks_in(path)
            fleet.until(lambda: marks in map(marks_in, delivered.glob("play.db")), "it arrives", GENEROUS_SECONDS)
            fleet.spore("gpu", "safe", "--timeout", str(GENEROUS_SECONDS))
            return marks

        earlier = play(100, template, is_agent_stopped=True)
        if form == "stream":
            play(1)
            earlier = play(1, path)  # an exporter's save
        play(3, template, is_agent_stopped=form == "whole versions")
        fleet.until(lambda: earlier in map(marks_in, delivered.glob("play~*.db")), "it is kept", GENEROUS_SECONDS)
        assert len(list(delivered.glob("*.db"))) == 2
