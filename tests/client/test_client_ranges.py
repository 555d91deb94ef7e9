"""The client's reader serves the ranges of a live database from a temporary copy."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import spore
from spore.ranges import Reader
from tests.support.clusters.agents import HOSTS, running

pytestmark = pytest.mark.processes


def test_a_live_database_is_read_by_ranges() -> None:
    with running(HOSTS) as fleet:
        directory = fleet.nodes["a"].folder
        path = Path(spore.status(directory=directory).facts["store"]["root"], "games/live.db")
        path.parent.mkdir(exist_ok=True)
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(id); INSERT INTO games VALUES (1)")
            fleet.until(lambda: any(each.stream for each in spore.ls(directory=directory)), "it has a snapshot")
            with Reader(spore.ls(directory=directory)[0], directory=directory) as reader:
                assert (reader.type, reader.files(), reader.read([("", 7, 6)])) == ("file", {}, [b"format"])
                with pytest.raises(spore.Refused, match="has no range"):
                    reader.read([("", reader.size, 1)])
                with pytest.raises(spore.NotFound):
                    reader.read([("inside", 0, 1)])
