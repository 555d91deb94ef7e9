"""The fleet of the self-play guide with one file per game: two trainers, and rentals that come and go."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet, Node
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.example_fleet import example, example_routing, without_metadata_service
from tests.support.paths import ROOT
from tests.support.programs import self_play_programs as programs

TRAINERS = ("t1", "t2")  # the first is the issuer
GAMES = "data/games"
GAME_BYTES = 2_000
MODEL_BYTES = 500_000
TOKEN_USES = 100
MEMBER = ("--ephemeral", "--role", "selfplay")
GUEST = ("--guest", "--role", "selfplay")


def game_path(number: int) -> str:
    return f"{GAMES}/{number:06}.game"


def replica_path(rental: str, path: str) -> str:
    return f"{programs.SYNCED}/{rental}/{path}"


@dataclass(slots=True)
class RentalFleet(LocalFleet):
    """Runs all agents and commands from the packages in `code`."""

    code: Path = ROOT

    def launch(self, name: str) -> None:
        """Start an agent without waiting for it."""
        if self.code != ROOT:
            self.nodes[name].prefix = ("env", "-C", str(self.code))
        self._launch(self.nodes[name])

    def output(self, name: str, *arguments: str, seconds: float = GENEROUS_SECONDS) -> str:
        """Run a command on a node. Raises `subprocess.SubprocessError`."""
        command = [sys.executable, "-m", "node.cli", *arguments, "--dir", str(self.folder / name)]
        return subprocess.check_output(
            command, cwd=self.code, env={**os.environ, **self.env}, text=True, timeout=seconds
        )

    def token(self, options: Sequence[str]) -> str:
        """Create a token. The options may override its uses and its lifetime."""
        answer = self.output(TRAINERS[0], "token", "--uses", str(TOKEN_USES), "--ttl", "7d", *options, "--json")
        return str(json.loads(answer)["token"])

    def rent(self, name: str, token: str, seconds: float = GENEROUS_SECONDS) -> None:
        self.nodes[name] = Node(name, self.folder / name, 0)
        self.output(name, "join", token, "--node", name, seconds=seconds)
        self.launch(name)

    def destroy(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.nodes.pop(name).folder, ignore_errors=True)

    def has_model(self, name: str) -> bool:
        return bool(programs.load(self.nodes[name].root, programs.MODEL))

    def write_game(self, name: str, number: int) -> None:
        path = self.nodes[name].root / game_path(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")
        temporary.write_bytes(os.urandom(GAME_BYTES))
        temporary.rename(path)

    def is_delivered(self, name: str, path: str, trainers: Sequence[str] = TRAINERS) -> bool:
        return all((self.nodes[trainer].root / replica_path(name, path)).exists() for trainer in trainers)


@contextmanager
def rental_fleet(folder: Path, code: Path = ROOT) -> Iterator[RentalFleet]:
    """Yield the stopped trainers in a directory, which are created if necessary. Kills all agents at the end."""
    hosts = {name: {"role": "training", "provider": name} for name in TRAINERS}
    kinds = example()["kinds"]
    kinds["gamefile"] = {**kinds["gamelog"], "paths": [f"{GAMES}/**/*.game"]}
    kinds["openings"] = {"paths": ["openings/*"], "roles": ["selfplay"]}  # the hosts file must name a token's role
    fleet = RentalFleet(folder, hosts, example_routing(), {"kinds": kinds}, without_metadata_service(), code=code)
    if (folder / TRAINERS[0]).exists():
        fleet.nodes = {name: Node(name, folder / name, 0) for name in TRAINERS}
    else:
        fleet.prepare()
    try:
        yield fleet
    finally:
        for name in fleet.nodes:
            fleet.kill(name)
