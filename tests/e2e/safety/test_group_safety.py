"""`safe` on each member of a group, while a player writes a database and a log in their root."""

import subprocess
import sys

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running

pytestmark = pytest.mark.processes

PER_NODE = {"namespace": "node", "roles": ["training"]}
KINDS = {"game": {"paths": ["*.db"], "snapshot": "sqlite", **PER_NODE}, "log": {"paths": ["*.jsonl"], **PER_NODE}}
PLAYER = """
import os, sqlite3, time
database = sqlite3.connect("games.db")
database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(moves)")
log = open("games.jsonl", "a")
for _ in range(6000):
    with database:
        database.execute("INSERT INTO games VALUES (?)", (os.urandom(2000),))
    print("{}", file=log, flush=True)
    time.sleep(0.1)
"""


@pytest.mark.main
def test_every_member_is_safe_only_while_the_busy_files_get_their_copies(tmp_path):
    member = {"role": "selfplay", "root": str(tmp_path)}
    hosts = {"a": {"role": "training"}, "b": member, "c": member}
    with running(hosts, {"kinds": KINDS}, min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        replicas = fleet.nodes["a"].root / "peers"
        with subprocess.Popen([sys.executable, "-c", PLAYER], cwd=tmp_path) as player:
            try:
                fleet.until((replicas / "b/games.db").exists, "the first games arrive", GENEROUS_SECONDS)
                for node in "bc":
                    assert fleet.ask(node, "safe", deadline_seconds=GENEROUS_SECONDS, local=True)["safe"]
                assert [path.name for path in replicas.iterdir()] == ["b"]
                fleet.terminate("a")
                for node in "bc":
                    assert not fleet.ask(node, "safe", deadline_seconds=2, local=True)["safe"]
            finally:
                player.kill()
