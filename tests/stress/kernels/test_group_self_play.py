"""Runs the self-play loop on two members of an NFS group, each with a kernel of its own, and a trainer outside it."""

import json
import sqlite3
import zipfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

import pytest

from tests.support.kernels.clusters import start_cluster
from tests.support.kernels.machines import Machine, VirtualMachine, until
from tests.support.kernels.network import private_network

pytestmark = pytest.mark.root

MOUNTS = ["vers=4.2", "vers=3", "vers=3,nolock"]
SAFE = "spore safe --timeout 180"
SYNCED = {"namespace": "node", "roles": ["training"], "replicas": "games/synced"}
KINDS = {
    "game": {"paths": ["games/**/*.db"], "snapshot": "sqlite", **SYNCED},
    "gamelog": {"paths": ["games/**/*.jsonl"], **SYNCED},
    "model": {"paths": ["models/*.txt"], "strategy": "broadcast", "publishers": ["training"]},
    "set": {"paths": ["sets/*"], "roles": ["training"]},
}
# Plays until ~/stop exists. It prints each game once that is on the file server, in the database and in the log.
PLAYER = """
import json, os, sqlite3, sys, time
name, journal_mode, connections, other = sys.argv[1:]
os.makedirs("games", exist_ok=True)
log = open(f"games/{name}.jsonl", "a")
database = None
number = 0
while not os.path.exists(os.path.expanduser("~/stop")):
    game = f"{name}-{number}"
    model = open("models/best.txt").read()
    if database is None:
        database = sqlite3.connect(f"games/{name}.db", timeout=60)
        database.execute(f"PRAGMA journal_mode={journal_mode}")
        database.execute("CREATE TABLE IF NOT EXISTS games(id TEXT PRIMARY KEY, model, moves)")
    with database:
        database.execute("INSERT INTO games VALUES (?, ?, ?)", (game, model, os.urandom(2000)))
    if connections == "many":
        database = database.close()
    print(json.dumps({"id": game}), file=log, flush=True)
    os.fsync(log.fileno())
    print(game)
    if os.path.exists(f"games/{other}.jsonl"):
        open(f"games/{other}.jsonl").read()
    number += 1
    time.sleep(0.3)
print("stopped")
"""
READER = """
import sqlite3, sys, time
database = sqlite3.connect(sys.argv[1], timeout=60, uri=True)
while True:
    try:
        print(database.execute("SELECT count(*) FROM games").fetchone())
    except sqlite3.DatabaseError as error:  # without locks, a read can overlap a commit
        print(error)
    time.sleep(1)
"""
ONE_GAME = """
import os, sqlite3, sys
os.makedirs("games", exist_ok=True)
database = sqlite3.connect("games/once.db")
database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(id TEXT PRIMARY KEY, model)")
with database:
    database.execute("INSERT INTO games VALUES (?, '')", sys.argv[1:])
database.close()
open("games/once.jsonl", "a").write('{"id": "%s"}\\n' % sys.argv[1])
"""
LOCKER = """
import fcntl, time
file = open("games/once.db", "r+b")
fcntl.lockf(file, fcntl.LOCK_EX, 512, 1 << 30)
print("locked")
time.sleep(600)
"""
HALF_WRITER = """
import os, time, zipfile
os.makedirs("sets", exist_ok=True)
with zipfile.ZipFile("sets/a.npz", "w") as arrays, open("sets/b.raw", "wb") as raw:
    arrays.writestr("first.npy", os.urandom(50_000))
    raw.write(bytes(100_000))
    for file in (arrays.fp, raw):
        file.flush()
        os.fsync(file.fileno())
    print("half")
    while not os.path.exists(os.path.expanduser("~/stop")):
        time.sleep(0.2)
    raw.write(bytes(100_000))
"""


class Cluster(NamedTuple):
    trainer: Machine
    d: VirtualMachine
    e: VirtualMachine

    def in_databases(self, column: str = "id") -> Counter[str]:
        found: Counter[str] = Counter()
        for path in self.trainer.root.glob("games/**/*.db"):
            with closing(sqlite3.connect(path, timeout=30)) as database, suppress(sqlite3.OperationalError):
                found.update(value for (value,) in database.execute(f"SELECT {column} FROM games"))
        return found

    def in_logs(self) -> Counter[str]:
        lines = (line for path in self.trainer.root.glob("games/**/*.jsonl") for line in path.read_text().splitlines())
        return Counter(json.loads(line)["id"] for line in lines)

    def has(self, games: set[str]) -> bool:
        return games <= self.in_databases().keys() and games <= self.in_logs().keys()

    def replicas(self) -> list[str]:
        top = self.trainer.root / "games/synced"
        return sorted(str(path.relative_to(top)) for path in top.rglob("*") if path.suffix in (".db", ".jsonl"))

    def promote(self, model: str) -> None:
        self.trainer.sh(f"mkdir -p $ROOT/models && printf {model} >~/next && mv ~/next $ROOT/models/best.txt")


@contextmanager
def running(options: str, **routing: object) -> Iterator[Cluster]:
    with private_network() as network:
        server, d, e = (VirtualMachine(network, name) for name in ("server", "d", "e"))
        server.serve_nfs()
        d.mount_nfs(server, options)
        e.mount_nfs(server, options)
        trainer = Machine(network, "trainer")
        start_cluster({trainer: "training", d: "selfplay", e: "selfplay"}, KINDS, **routing)
        try:
            yield Cluster(trainer, d, e)
        except BaseException:
            for machine in (trainer, d, e):
                with suppress(OSError):  # it has no power
                    print(machine.run("tail -n 5 *.log; spore logs; head $ROOT/.spore/claims/turn-*", 20).output)
            raise


def played(member: Machine) -> set[str]:
    return {line for line in member.sh("cat player.log").splitlines() if line.startswith(f"{member.name}-")}


def stop_player(member: Machine) -> set[str]:
    member.sh("touch stop")
    until(lambda: member.sh("cat player.log").endswith("stopped\n"), f"the player on {member.name} to stop")
    return played(member)


def start_players(cluster: Cluster) -> None:
    """One player connects for each game, and the other keeps a WAL open."""
    cluster.promote("first")
    for member in (cluster.d, cluster.e):
        until(lambda: not member.run("ls $ROOT/models && cat $ROOT/models/best.txt").code, "the model")  # noqa: B023
    cluster.d.start_python(PLAYER, "d", "delete", "many", "e", log="player.log")
    cluster.e.start_python(PLAYER, "e", "wal", "one", "d", log="player.log")
    until(lambda: cluster.has({"d-3", "e-3"}), "the first games")


def kill(member: VirtualMachine) -> set[str]:
    """Cut a member's power after games that its agent has not seen. Return its games."""
    member.sh("kill -STOP $(cat .spore/agent.pid)")
    seen = len(played(member))
    until(lambda: len(played(member)) > seen + 3, "more games")
    games = played(member)
    member.cut_power()
    return games


def check_the_end(cluster: Cluster, dying: str) -> None:
    survivors = [member for member in (cluster.d, cluster.e) if member.name != dying]
    games = kill(getattr(cluster, dying)) if dying else set()
    for member in survivors:
        games |= stop_player(member)
    until(lambda: cluster.has(games), "every game")

    assert set(cluster.in_databases().values()) == set(cluster.in_logs().values()) == {1}
    assert cluster.replicas() == [f"d/games/{name}.{ending}" for name in "de" for ending in ("db", "jsonl")]
    for member in survivors:
        member.sh(SAFE)


@pytest.mark.main
def test_the_last_games_of_a_dead_member_arrive_exactly_once() -> None:
    with running("vers=4.2", auto_sync_interval_seconds=2) as cluster:
        start_players(cluster)
        check_the_end(cluster, "e")


@pytest.mark.soak
@pytest.mark.release("kernels")
@pytest.mark.parametrize("dying", ["", "d", "e"])
@pytest.mark.parametrize("options", MOUNTS)
def test_every_game_of_two_members_arrives_exactly_once(options: str, dying: str) -> None:
    with running(options, auto_sync_interval_seconds=5) as cluster:
        start_players(cluster)
        # Without locks, SQLite takes a running writer's journal for a crashed one's, and rolls it back if it may write.
        mode = "ro" if "nolock" in options else "rw"
        reader = cluster.e.start_python(READER, f"file:games/d.db?mode={mode}", log="reader.log")
        for model in ("second", "third", "fourth", "fifth"):  # more than the kind keeps
            cluster.promote(model)
            until(lambda: cluster.in_databases("model")[model], f"a game of the {model} model")  # noqa: B023
        cluster.e.sh(f"kill {reader}")  # if its host died during a read, its lock would block the other player
        for member in (cluster.d, cluster.e):
            member.sh(SAFE)
            assert "modified by a user" not in member.sh("spore logs --lines 10000")
        check_the_end(cluster, dying)


@pytest.mark.soak
@pytest.mark.release("kernels")
@pytest.mark.parametrize("options", MOUNTS)
def test_safe_covers_the_games_that_the_other_member_has_just_played(options: str) -> None:
    """No scan is due, and the idle member has cached the attributes of both files."""
    with running(options, auto_sync_interval_seconds=3600) as cluster:
        d, e = cluster.d, cluster.e
        for number, (player, asked) in enumerate([(e, d), (e, d), (d, e), (e, e)]):
            asked.run("ls -lR $ROOT/games")
            player.python(ONE_GAME, number)
            asked.sh(SAFE)
        e.sh("spore stop")
        e.python(ONE_GAME, 4)
        d.sh(SAFE)
        d.cut_power()
        e.cut_power()
        until(lambda: cluster.has(set("01234")), "every game")
        assert cluster.replicas() == ["d/games/once.db", "d/games/once.jsonl"]


@pytest.mark.soak
@pytest.mark.release("kernels")
def test_the_lock_of_a_dead_writer_does_not_keep_its_last_game_from_the_trainer() -> None:
    """An NFS 3 server keeps that lock. A player holds it without a journal at the end of each commit."""
    with running("vers=3", auto_sync_interval_seconds=5) as cluster:
        d, e = cluster.d, cluster.e
        for number in range(2):
            e.python(ONE_GAME, number)
            e.sh(SAFE)
        e.sh("kill -STOP $(cat .spore/agent.pid)")
        e.start_python(ONE_GAME + LOCKER, 2, log="player.log")
        until(lambda: "locked" in e.sh("cat player.log"), "the lock")
        e.cut_power()
        until(lambda: cluster.has(set("012")), "every game")
        d.sh(SAFE)


@pytest.mark.soak
@pytest.mark.release("kernels")
@pytest.mark.parametrize("options", MOUNTS)
def test_the_idle_member_leaves_a_half_written_file_to_its_writer(options: str) -> None:
    with running(options, auto_sync_interval_seconds=2) as cluster:
        sets = cluster.trainer.root / "sets"
        cluster.e.start_python(HALF_WRITER, log="writer.log")
        until(lambda: "half" in cluster.e.sh("cat writer.log"), "the first halves")
        refusal = cluster.d.run("spore safe --timeout 15")
        assert refusal.code
        assert "sets/" in refusal.output
        assert not [*sets.glob("*")]

        cluster.e.sh("touch stop")
        until(lambda: len([*sets.glob("*")]) == 2, "both files")
        assert zipfile.is_zipfile(sets / "a.npz")
        assert (sets / "b.raw").stat().st_size == 200_000
        cluster.d.sh(SAFE)
