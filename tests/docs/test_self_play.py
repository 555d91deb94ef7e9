"""Runs the commands and the Python code of docs/guides/self-play.md on real agents with the example's kinds."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import yaml

from node.cli.demo.local_fleet import FOREIGN, LocalFleet, free_ports
from tests.docs.pages import read
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, holds, running, started, written
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
GUIDE = read("guides/self-play.md")
SECTIONS = dict(section.split("\n", 1) for section in GUIDE.split("\n## ")[1:])
COMMAND = re.compile(r"^([\w-]+)\$ (.*)\n((?:[^$`\n]+\n)*)", re.MULTILINE)
HOSTS = {"trainer-1": {"role": "training"}, "trainer-2": {"role": "training"}, "player": {"role": "selfplay"}}
MOVES = ("Move from a shared disk", "Move to a larger disk")


class Shells:
    """A shell in the root of each host. The rental's home is `home`."""

    def __init__(self, fleet: LocalFleet, home: Path) -> None:
        self.fleet = fleet
        self.home = home
        (self.port,) = free_ports(1)
        self.roots = {name: node.root for name, node in fleet.nodes.items()} | {"spot-7": home / "project"}
        self.roots["spot-7"].mkdir()
        self.unused = {heading for heading, text in SECTIONS.items() if COMMAND.search(text)}

    def run(self, host: str, command: str) -> str:
        env = {name: value for name, value in os.environ.items() if not name.startswith(FOREIGN)}
        env |= {"HOME": str(self.home), "PATH": f"{Path(sys.executable).parent}:{env['PATH']}", **self.fleet.env}
        if host in self.fleet.nodes:
            env["SPORE_DIR"] = str(self.fleet.nodes[host].folder)
        else:
            env["SPORE_LISTEN"] = f"127.0.0.1:{self.port}"
        done = subprocess.run(
            ["bash", "-c", command], cwd=self.roots[host], env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        return done.stdout

    def follow(self, heading: str, on: str = "") -> None:
        """Run a section's commands, and check the output that it shows. TOKEN is the previous command's output."""
        printed = ""
        for host, command, shown in COMMAND.findall(SECTIONS[heading]):
            printed = self.run(on or host, command.replace("TOKEN", printed.strip()))
            assert shown in printed
        self.unused.discard(heading)


def guide_function(name: str):
    defined: dict = {}
    (code,) = (code for code in re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL) if f"def {name}(" in code)
    exec(code, defined)
    return defined[name]


def check_games(shells: Shells) -> None:
    read_games = guide_function("read_games")
    for player in ("player", "spot-7"):
        folder = shells.roots[player] / "data/games"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "games.jsonl").write_text("{}\n")
        with closing(sqlite3.connect(folder / "selfplay.db")) as database:
            database.executescript(f"CREATE TABLE games AS SELECT '{player}' AS id, 'e4' AS moves")

    def has_games(trainer: str) -> bool:
        root = shells.roots[trainer]
        has_log = (root / "data/games/synced/spot-7/data/games/games.jsonl").exists()
        return has_log and read_games(root) == {"player": "e4", "spot-7": "e4"}

    shells.fleet.until(lambda: has_games("trainer-1") and has_games("trainer-2"), "the games arrive", GENEROUS_SECONDS)


def check_promotion(shells: Shells, trainer: str) -> bytes:
    model = b"weights" + os.urandom(100_000)
    (shells.roots[trainer] / "candidate.pth").write_bytes(model)
    shells.follow("Promote a model", on=trainer)
    wait_for_model(shells, model)
    return model


def wait_for_model(shells: Shells, model: bytes) -> None:
    read_model = guide_function("read_model")
    paths = [root / "models/best.pth" for root in shells.roots.values()]
    shells.fleet.until(lambda: all(read_model(path) == model for path in paths), "the model arrives", GENEROUS_SECONDS)


@pytest.mark.main
def test_the_guide_gives_a_working_loop(tmp_path: Path) -> None:
    example = ROOT / "distributed_hosts.yaml"
    kinds = yaml.safe_load(example.read_text())["kinds"]
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running(HOSTS, {"kinds": kinds}, env=env, ignore_files=["candidate.pth", example.name]) as fleet:
        shells = Shells(fleet, tmp_path)
        shutil.copy(example, shells.roots["trainer-1"])
        shells.follow("Describe the fleet", on="trainer-1")
        try:
            shells.follow("Add rented players")
            check_games(shells)
            models = [check_promotion(shells, trainer) for trainer in ("trainer-1", "trainer-2", "trainer-1")]
            assert "add --yes" in shells.run("trainer-1", "! spore rm 'model/models/*' --version newest 2>&1")
            shells.follow("Roll a model back")
            wait_for_model(shells, models[-2])
            shells.follow("See the players")
            (headings,) = re.findall(r"^player .*", SECTIONS["See the players"], re.MULTILINE)
            assert " ".join(headings.split()) in " ".join(shells.run("trainer-2", "spore peers").split())
            shells.run("spot-7", "mkdir -p src/__pycache__")
            shells.run("spot-7", "echo code | tee {.,src}/{a,b}.py src/__pycache__/a.pyc")
            shells.run("spot-7", "git init --bare ../origin && git init && git remote add origin ../origin")
            shells.run("spot-7", "git add '*.py' && git -c user.name=a -c user.email=a@example.com commit -m code")
            shells.run("spot-7", "git push origin HEAD && git remote set-url origin git.invalid:origin")
            shells.follow("Keep a window of games")
            shells.follow("Clean up")
            read_games = guide_function("read_games")
            fleet.until(lambda: list(read_games(shells.roots["trainer-2"])) == ["player"], "the copies are deleted")
            assert read_games(shells.roots["spot-7"])["spot-7"] == "e4"
        finally:
            shells.run("spot-7", "spore stop --now || true")
    assert shells.unused == {"Withdraw a model", *MOVES}  # test_self_play_systems.py runs the first


def test_a_model_is_not_loaded_without_its_own_checksum(tmp_path: Path) -> None:
    read_model = guide_function("read_model")
    (tmp_path / "best.pth").write_bytes(b"old")
    assert read_model(tmp_path / "best.pth") is None
    (tmp_path / "best.pth.sha256").write_text("0" * 64)
    assert read_model(tmp_path / "best.pth") is None


def add_game(path: Path, game: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path, timeout=GENEROUS_SECONDS, isolation_level=None)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS games(id)")
        database.execute("INSERT INTO games VALUES (?)", (game,))


def games_in(root: Path) -> list[str]:
    """Return the games of all databases in a root, with repetitions."""
    games = []
    for path in root.glob("games/**/*.db"):
        with closing(sqlite3.connect(path, timeout=GENEROUS_SECONDS)) as database:
            games += [game for (game,) in database.execute("SELECT id FROM games")]
    return sorted(games)


def expect_everywhere(fleet: LocalFleet, files: dict[str, bytes], games: list[str]) -> None:
    """Wait until each host has exactly these shared files, and each trainer has each of these games once."""

    def is_complete(host: str) -> bool:
        root = fleet.nodes[host].root
        paths = (path for top in ("runs", "queue", "peers/shared") for path in (root / top).rglob("*"))
        try:
            found = {str(path.relative_to(root)): path.read_bytes() for path in paths if path.is_file()}
        except FileNotFoundError:
            return False
        return found == files and (host == "player" or games_in(root) == games)

    for host in fleet.nodes:
        fleet.until(partial(is_complete, host), f"{host} has {sorted(files)} and {games}", GENEROUS_SECONDS)


def test_a_fleet_moves_from_a_shared_disk_and_a_root_to_another_file_system(tmp_path: Path) -> None:
    (kinds,) = re.findall(r"```yaml\n(.*?)```", SECTIONS[MOVES[0]], re.DOTALL)
    files = {f"queue/{number}.bin": os.urandom(100_000) for number in range(4)} | {"runs/a/result.txt": b"old"}
    old = write_folder(tmp_path / "old", files)
    add_game(old / "games/old.db", "first")
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as large,
        LocalFleet(tmp_path / "fleet", HOSTS, ROUTING, yaml.safe_load(kinds), env) as fleet,
    ):
        shells = Shells(fleet, tmp_path)
        roots = shells.roots
        *copies, (_, check, _) = COMMAND.findall(SECTIONS[MOVES[0]])
        for host, command, _ in copies:
            roots[host].mkdir(exist_ok=True)
            shells.run(host, command.replace("/mnt/old", str(old)))
        started(fleet)
        for host in HOSTS:
            shells.run(host, check)
        for host, path in zip(HOSTS, list(files), strict=False):  # each host consumes a shard
            (roots[host] / path).unlink()
            del files[path]
        files["runs/a/result.txt"] = b"new"
        written(fleet, "player", "runs/a/result.txt", b"new")
        add_game(roots["player"] / "games/new.db", "second")
        expect_everywhere(fleet, files, ["first", "second"])

        root = roots["trainer-1"]
        roots["trainer-1"] = tmp_path  # the shell must not begin in the root, which is absent for a moment
        try:
            for host, command, _ in COMMAND.findall(SECTIONS[MOVES[1]]):
                shells.run(host, command.replace("/srv/go", str(root)).replace("/mnt/large", large))
            assert root.stat().st_dev != tmp_path.stat().st_dev
            for host in ("trainer-1", "trainer-2"):
                files[f"runs/{host}.txt"] = host.encode()
                written(fleet, host, f"runs/{host}.txt", host.encode())
            add_game(roots["player"] / "games/new.db", "third")
            add_game(root / "games/old.db", "fourth")
            holds(fleet, "player", "runs/trainer-1.txt", b"trainer-1")
            (root / "queue/3.bin").unlink()
            del files["queue/3.bin"]
            expect_everywhere(fleet, files, ["first", "fourth", "second", "third"])
            shells.run("trainer-1", check)
            assert not [row["name"] for row in fleet.rows("trainer-2", "ls") if "~" in row["name"]]
        finally:
            shells.run("trainer-1", "spore stop --now || true")
