"""Checks a group's database replicas on real NFS, where locks stay on each host or outlive their host."""

import json

import pytest

from tests.support.kernels.agent_process import agent_pid
from tests.support.kernels.clusters import start_cluster
from tests.support.kernels.machines import Machine, VirtualMachine, until
from tests.support.kernels.network import private_network

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.release("kernels")]

KINDS = {
    "game": {
        "paths": ["games/*.db"],
        "namespace": "node",
        "snapshot": "sqlite",
        "roles": ["training"],
        "replicas": "synced",
    }
}
REPLICA = "synced/player/games/selfplay.db"
PLAYER = """
import os, sqlite3, time
os.makedirs("games", exist_ok=True)
database = sqlite3.connect("games/selfplay.db")
database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id INTEGER PRIMARY KEY, moves)")
while True:
    with database:
        database.execute("INSERT INTO games (moves) VALUES (randomblob(2000))")
    time.sleep(0.2)
"""
# Fails on the first error, and ends once it has seen this many states.
READER = """
import contextlib, glob, sqlite3, sys, time
counts = set()
while len(counts) < int(sys.argv[1]):
    for path in glob.glob("synced/*/games/*.db"):
        with contextlib.closing(sqlite3.connect(path, timeout=200)) as database:
            database.execute(f"PRAGMA journal_mode{sys.argv[2]}")
            if database.execute("SELECT 1 FROM sqlite_master").fetchall():
                database.execute("BEGIN")
                counts.add(len(database.execute("SELECT moves FROM games").fetchall()))
                time.sleep(0.3)
                assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    time.sleep(0.2)
"""
STUCK_READER = f"""
import sqlite3, time
database = sqlite3.connect("{REPLICA}", timeout=200)
database.execute("BEGIN")
database.execute("SELECT count(*) FROM games").fetchall()
print("locked")
time.sleep(3600)
"""
# Stops the agent in the middle of an update: it has its journal, SQLite's locks and the lock file.
AGENT_STOPPER = f"""
import os, signal, sys, time
def is_updating():
    try:
        return os.path.getsize("{REPLICA}-journal") > 0
    except OSError:
        return False
while True:
    if is_updating():
        os.kill(int(sys.argv[1]), signal.SIGSTOP)
        time.sleep(1)
        if is_updating():
            break
        os.kill(int(sys.argv[1]), signal.SIGCONT)
"""


def start_group(network, fetcher_options, other_options):
    """Return the two members of a group that receives a player's games. The first one updates the replica."""
    server, fetcher, other = (VirtualMachine(network, name) for name in ("server", "d", "e"))
    server.serve_nfs()
    fetcher.mount_nfs(server, fetcher_options)
    other.mount_nfs(server, other_options)
    player = Machine(network, "player")
    start_cluster({player: "selfplay", fetcher: "training", other: "training"}, KINDS)
    player.start_python(PLAYER, log="player.log")
    return fetcher, other


def status_of(machine):
    return json.loads(machine.run("spore status --json").output)


@pytest.mark.parametrize(
    ("fetcher_options", "reader_options", "journal_mode", "scope"),
    [
        pytest.param("vers=3", "vers=3,nolock", "", "one_host", id="reader-without-locks"),
        pytest.param("vers=3,nolock", "vers=3,nolock", "=WAL", "one_host", id="nolock-wal"),
        pytest.param("vers=4.2", "vers=4.2", "", "all_hosts", id="locks"),
    ],
)
def test_no_read_of_a_replica_fails(fetcher_options, reader_options, journal_mode, scope):
    with private_network() as network:
        fetcher, reader = start_group(network, fetcher_options, reader_options)
        until(lambda: status_of(fetcher)["store"]["locks"] == scope, "the locks are tested")
        reader.python(READER, 15, journal_mode)
        assert ("file locks on the root" in reader.run("spore doctor").output) == (scope == "one_host")
        assert bool(fetcher.run("ls $ROOT/.spore/replaced 2>/dev/null").output) == (scope == "one_host")


@pytest.mark.parametrize("holder", ["agent", "reader"])
def test_a_dead_hosts_lock_does_not_freeze_a_replica_on_nfs_3(holder):
    with private_network() as network:
        fetcher, other = start_group(network, "vers=3", "vers=3")
        # Until then, each update replaces the file, so a reader could lock one that is no longer the replica.
        until(lambda: status_of(fetcher)["store"]["locks"] == "all_hosts", "the locks are tested")
        other.python(READER, 2, "")
        if holder == "agent":
            victim, survivor = fetcher, other
            victim.python(AGENT_STOPPER, agent_pid(victim))
        else:
            victim, survivor = other, fetcher
            victim.start_python(STUCK_READER, log="reader.log")
            until(lambda: "locked" in victim.sh("cat reader.log"), "the reader has its lock")
        inode_line = f"stat --format %i $ROOT/{REPLICA}"
        inode = survivor.sh(inode_line)
        victim.cut_power()
        try:
            until(lambda: survivor.run(inode_line).output != inode, "the replica is replaced")
        finally:
            print(survivor.run("spore status; spore logs; ls -l $ROOT/synced/*/games").output)
        survivor.python(READER, 5, "")
        assert survivor.sh("find $ROOT/synced -name '*.db'").split() == [f"{survivor.root}/{REPLICA}"]
