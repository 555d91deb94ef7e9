"""A working fleet is upgraded from the last release host by host, with default settings, and loses nothing."""

import sqlite3
import sys
import threading
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, lines, running
from tests.support.clusters.live_databases import CREATE, FILL, PLAY
from tests.support.clusters.rented import Machine
from tests.support.clusters.versions import runs
from tests.support.paths import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.release("upgrades")]

GAME_SECONDS = 0.5
KINDS = {
    "game": {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite", "roles": ["training"]},
    "record": {"paths": ["records/*"], "namespace": "node", "roles": ["training"]},
}
ORDER = ("nfs-1", "gpu", "guest", "learner", "nfs-2")  # in between, the NFS group has both versions
# Saves the step that the file `step` names, until that is "end".
TRAINER = """
import pathlib, sys, time, zipfile
outputs, saved = pathlib.Path(sys.argv[1]), ""
print("training", flush=True)
while (step := (outputs.parent / "step").read_text()) != "end":
    if step not in ("", saved):
        with zipfile.ZipFile(outputs / "last.pt", "w") as save:
            save.writestr("step", step)
        saved = step
    time.sleep(0.1)
"""


class Player:
    """Keeps a database open, and stores each game in it and in a file. It never waits for an agent."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.name = name
        self.games = 0
        self.rows = 0
        self._is_over = threading.Event()

    @contextmanager
    def playing(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            playing = pool.submit(self._play)
            try:
                yield
            finally:
                self._is_over.set()
                playing.result()

    def _play(self) -> None:
        for folder in ("games", "records"):
            (self.root / folder).mkdir(exist_ok=True)
        with closing(sqlite3.connect(self.root / f"games/{self.name}.db", timeout=GENEROUS_SECONDS)) as database:
            database.executescript(f"{CREATE}; {FILL}")
            while not self._is_over.wait(GAME_SECONDS):
                database.executescript(PLAY)
                (self.root / f"records/{self.name}-{self.games}").write_text(f"game {self.games}")
                (self.rows,) = database.execute("SELECT count(*) FROM games").fetchone()
                self.games += 1

    def await_delivery(self, fleet: LocalFleet) -> None:
        """Wait until the learner has each game so far, and has it under one node's name only."""
        peers = fleet.nodes["learner"].root / "peers"
        games = self.games
        rows = self.rows

        def has_files() -> bool:
            found = ([*peers.glob(f"*/records/{self.name}-{game}")] for game in range(games))
            return [[file.read_text() for file in files] for files in found] == [[f"game {n}"] for n in range(games)]

        fleet.until(has_files, f"the learner has the files of {self.name}", GENEROUS_SECONDS)
        fleet.until(lambda: len(self.delivered(fleet)) >= rows, f"it has the rows of {self.name}", GENEROUS_SECONDS)

    def delivered(self, fleet: LocalFleet) -> list[bytes]:
        replicas = fleet.nodes["learner"].root.glob(f"peers/*/games/{self.name}*.db")
        return [moves for replica in replicas for moves in moves_in(replica)]


def moves_in(path: Path) -> list[bytes]:
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return [moves for (moves,) in database.execute("SELECT moves FROM games ORDER BY id")]
    return []


def join_guest(fleet: LocalFleet, code: Path) -> None:
    scope = ("--role", "selfplay", "--write", "game/*", "--write", "record/*")
    token = released.released_spore(fleet, code, "learner", "token", "--guest", *scope).strip()
    fleet.nodes["guest"] = Node("guest", fleet.folder / "guest", 0)
    released.python(code, "-m", "node.cli", "join", token, str(fleet.folder / "guest"), "--node", "guest")
    released.keep_released(fleet, code, "guest")
    fleet.start("guest")


def restored_step(fleet: LocalFleet, target: Path) -> str:
    if fleet.spore("learner", "restore", "run7", str(target), check=False).returncode:
        return ""
    return zipfile.ZipFile(target / "last.pt").read("step").decode() if (target / "last.pt").exists() else ""


@pytest.mark.main
def test_a_fleet_with_a_guest_an_nfs_group_and_a_run_is_upgraded_while_games_flow(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path / "code", "spore_command.py")
    shared = {"role": "selfplay", "root": str(tmp_path / "shared")}
    (tmp_path / "shared").mkdir()
    hosts = {"learner": {"role": "training"}, "gpu": {}, "nfs-1": shared, "nfs-2": shared}
    routing = dict.fromkeys(ROUTING) | {"nfs_sharing_groups": [["nfs-1", "nfs-2"]]}
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with (
        running(hosts, {"kinds": KINDS}, env=env, prefix=("env", "-C", str(code)), **routing) as fleet,
        Machine(tmp_path / "gpu", {"SPORE_DIR": str(fleet.nodes["gpu"].folder)}) as machine,
    ):
        join_guest(fleet, code)
        assert {runs(fleet, node) for node in ORDER} == {code}
        step = machine.outputs.parent / "step"
        step.write_text("first")
        machine.start("run7", [sys.executable, "-c", TRAINER, machine.outputs], prefix=("env", "-C", str(code)))
        machine.heard("training")
        players = [Player(tmp_path / "shared", "group"), Player(fleet.nodes["guest"].root, "guest")]

        def await_work(label: str) -> None:
            """Wait until the learner has all games, a new one of each player, and a new save."""
            step.write_text(label)
            before = {player: player.games for player in players}
            fleet.until(lambda: all(player.games > before[player] for player in players), "new games are played")
            for player in players:
                player.await_delivery(fleet)
            fleet.until(lambda: restored_step(fleet, tmp_path / label) == label, f"the save {label}", GENEROUS_SECONDS)

        with ExitStack() as stack:
            for player in players:
                stack.enter_context(player.playing())
            await_work("released")
            for node in ORDER:
                fleet.terminate(node)
                released.upgrade(fleet, node)
                fleet.start(node)
                await_work(f"after-{node}")
            assert {runs(fleet, node) for node in ORDER} == {ROOT}

            fleet.terminate("learner")  # a rollback
            released.keep_released(fleet, code, "learner")
            fleet.start("learner")
            await_work("last")

        step.write_text("end")
        assert machine.wait() == 0, machine.said()
        for player in players:
            player.await_delivery(fleet)
            assert player.delivered(fleet) == moves_in(player.root / f"games/{player.name}.db")
        assert {row["policy"] for row in fleet.ask("learner", "peers") if row["node"] in hosts} == {"same"}
        assert [line for node in ORDER for line in lines(fleet, node) if "Traceback" in line] == []

        for node in set(ORDER) - {"learner"}:
            fleet.kill(node)
        assert restored_step(fleet, tmp_path / "alone") == "last"
