"""A program can read a holder's copy of a database at any time, also while a stream replaces its whole versions."""

import sqlite3
import time
from contextlib import closing

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.live_databases import CREATE, FILL, PATH, PLAY, no_faults
from tests.support.components.live_files import program

pytestmark = pytest.mark.processes


@pytest.mark.ci
@pytest.mark.slow(cases=["ro"])
@pytest.mark.parametrize("mode", ["rwc", "ro"])
def test_a_reader_always_finds_the_database_while_it_outgrows_its_whole_versions(mode):
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}}
    with running(hosts, min_copies=1, copy_max="1 MiB") as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        with program(fleet.folder / "new.db") as creator:
            creator.run(f"{CREATE}; {PLAY}")
            creator.run("close")
        writer.path.parent.mkdir()
        creator.path.rename(writer.path)
        replica = fleet.nodes["b"].root / f"peers/a/{PATH}"
        fleet.until(replica.exists, "b has a whole version", GENEROUS_SECONDS)
        for statement, games in (("SELECT 1", 1), (FILL, 601), (PLAY, 602)):
            writer.run(statement)
            deadline = time.monotonic() + GENEROUS_SECONDS
            while count_games(replica, mode) != games:
                assert time.monotonic() < deadline, f"b has {games} games"
                time.sleep(0.005)
        assert list((fleet.nodes["b"].root / "peers").rglob("*.db")) == [replica]
        no_faults(fleet)


def count_games(path, mode):
    with closing(sqlite3.connect(f"file:{path}?mode={mode}", uri=True, timeout=GENEROUS_SECONDS)) as database:
        return database.execute("SELECT count(*) FROM games").fetchone()[0]
