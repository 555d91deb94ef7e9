"""An SSH backup logs in once, however many databases it stores."""

import sqlite3
from contextlib import closing

import pytest

from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.servers.sshd import below, sshd_in

pytestmark = [pytest.mark.system, pytest.mark.main]

KINDS = {"kinds": {"game": {"paths": ["games/*.db"], "snapshot": "sqlite"}}}
DATABASES = 3


def test_a_backup_of_several_databases_logs_in_once_and_restores_them(tmp_path):
    backup = tmp_path / "backup"
    with sshd_in(tmp_path / "sshd", settings=f"SetEnv HOME={tmp_path}") as sshd, running({"a": {}}, KINDS) as fleet:
        node = fleet.nodes["a"]
        (node.root / "games").mkdir(exist_ok=True)
        for number in range(DATABASES):
            with closing(sqlite3.connect(node.root / f"games/{number}.db")) as database:
                database.executescript(f"CREATE TABLE games AS SELECT {number}")
        fleet.until(lambda: len(fleet.rows("a", "ls")) == DATABASES, "the databases are recorded", GENEROUS_SECONDS)
        entry = {"host": "127.0.0.1", "path": str(backup), "schedule": "0 0 1 1 *", "ssh": sshd.section()}
        (node.folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(allowed_external_storage=[entry]))
        fleet.spore("a", "reload")
        fleet.until(lambda: fleet.ask("a", "status")["external"][0]["done_for"], "it is done", GENEROUS_SECONDS)
        assert sshd.logins() == 1
        server = int((sshd.folder / "pid").read_text())
        fleet.until(lambda: not below(server), "the connection is closed", GENEROUS_SECONDS)
    with running({"a": {}}, KINDS) as fleet:
        fleet.spore("a", "adopt", str(backup))
        for number in range(DATABASES):
            fleet.spore("a", "get", f"game/a/games/{number}.db", "-o", str(tmp_path / f"{number}.db"))
            with closing(sqlite3.connect(tmp_path / f"{number}.db")) as database:
                assert database.execute("SELECT * FROM games").fetchall() == [(number,)]
