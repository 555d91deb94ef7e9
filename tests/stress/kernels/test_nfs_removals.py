"""Checks on real NFS that a program can remove a directory while the agent has its files open."""

import pytest

from tests.support.kernels.agent_process import agent_pid
from tests.support.kernels.clusters import start_cluster
from tests.support.kernels.machines import Machine, VirtualMachine, until
from tests.support.kernels.network import private_network

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.release("kernels")]

KINDS = {
    "game": {"paths": ["games/**/*.db"], "snapshot": "sqlite", "roles": ["storage"]},
    "log": {"paths": ["logs/**/*.jsonl"], "roles": ["storage"]},
    "weights": {"paths": ["weights/**/*.dat"], "roles": ["storage"]},
    "save": {"folders": ["saves/*/"], "roles": ["storage"]},
}
# `await_reading` stops the agent once that has had a file open for a while, so the removal cannot miss the moment.
PRELUDE = """
import contextlib, glob, os, shutil, signal, sqlite3, sys, time
agent = int(sys.argv[1])

def open_names(path):
    status = os.stat(path)
    names = []
    for link in glob.glob(f"/proc/{agent}/fd/*"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(link), status):
                names.append(os.readlink(link))
    return names

def await_reading(path, meanwhile=lambda: None):
    sightings = 0
    while sightings < 3:
        sightings = sightings + 1 if open_names(path) else 0
        meanwhile()
        time.sleep(0.05)
    directory = os.path.dirname(os.path.abspath(path))
    for _ in range(20):  # a busy agent may need several turns to end a brief use of the name, such as a sync
        os.kill(agent, signal.SIGCONT)
        time.sleep(0.03)
        os.kill(agent, signal.SIGSTOP)
        time.sleep(0.5)
        if not any(name.startswith(directory) for each in glob.glob(f"{path}*") for name in open_names(each)):
            break
    print(path, "is open as", open_names(path))

def remove(directory):
    try:
        shutil.rmtree(directory)
    finally:
        os.kill(agent, signal.SIGCONT)

def write(path, mebibytes):
    os.makedirs(os.path.dirname(path))
    with open(path, "wb") as file:
        file.write(os.urandom(1 << 20) * mebibytes)
"""
DATABASE = """
os.makedirs("games/first")
database = sqlite3.connect("games/first/a.db")
database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (moves)")
while not open_names("games/first/a.db-wal"):
    with database:
        database.execute("INSERT INTO games VALUES (randomblob(2000))")
    time.sleep(0.2)
await_reading("games/first/a.db")
database.close()
remove("games/first")
"""
LOG = """
os.makedirs("logs/first")
time.sleep(1)  # until the agent watches it
os.kill(agent, signal.SIGSTOP)  # or it could finish its copy during the fsync
with open("logs/first/a.jsonl", "w") as log:
    print(("{}" + " " * 1000 + "\\n") * 60_000, file=log, flush=True)  # it is open only while it is copied
    os.fsync(log.fileno())
    os.kill(agent, signal.SIGCONT)
    await_reading(log.name, lambda: print("{}", file=log, flush=True))  # a quiet file would count as closed
remove("logs/first")
"""
LARGE_FILE = """
write(sys.argv[2], 70)  # above copy_max, so the agent reads it for the whole upload
await_reading(sys.argv[2])
remove(os.path.dirname(sys.argv[2]))
"""


@pytest.mark.parametrize("options", ["vers=4.2", "vers=3"])
def test_the_agents_open_files_do_not_make_rmtree_fail(options):
    with private_network() as network:
        server, trainer = (VirtualMachine(network, name) for name in ("server", "trainer"))
        server.serve_nfs()
        trainer.mount_nfs(server, options)
        volume = trainer.root
        trainer.root = volume / "root"
        start_cluster({Machine(network, "holder"): "storage", trainer: "training"}, KINDS, bandwidth_limit="5 MB/s")
        trainer.sh(f"mkdir {volume}/outputs && spore watch {volume}/outputs --name outputs")
        agent = agent_pid(trainer)
        print(trainer.python(PRELUDE + DATABASE, agent))
        print(trainer.python(PRELUDE + LOG, agent))
        for path in ("weights/first/a.dat", "saves/first/a.dat", f"{volume}/outputs/first/a.dat"):
            print(trainer.python(PRELUDE + LARGE_FILE, agent, path))
        until(lambda: not trainer.sh("find $ROOT/.spore/open -type f"), "the agent's links are gone")


def test_the_deletion_of_an_open_file_spreads():
    kinds = {"result": {"paths": ["results/*"], "strategy": "broadcast", "delete": "propagate"}}
    with private_network() as network:
        server, writer = (VirtualMachine(network, name) for name in ("server", "writer"))
        server.serve_nfs()
        writer.mount_nfs(server)
        reader = Machine(network, "reader")
        writer.sh("mkdir $ROOT/results && cd $ROOT/results && echo kept >kept && echo deleted >deleted")
        start_cluster({reader: "training", writer: "training"}, kinds)
        results = reader.root / "results"
        until(lambda: len([*results.glob("*")]) == 2, "both files have arrived")
        writer.sh("cd $ROOT/results && rm deleted 3<deleted")
        until(lambda: [path.name for path in results.glob("*")] == ["kept"], "the deletion has spread")
