"""The self-play guide's fleet as its operator uses it: through a shell on each host, and with alerts."""

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.commands.workflows.background import process_of
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, logged_problems, written
from tests.support.clusters.example_fleet import example, example_routing, without_metadata_service
from tests.support.clusters.netns import Machines
from tests.support.clusters.rental_fleet import GAMES, replica_path
from tests.support.paths import ROOT
from tests.support.servers.webhooks import write_settings

HOME = "home"  # a trainer and the issuer; it sends the alerts
TRAINER = "trainer"
PLAYER = "player"
MODEL = "models/best.pth"
THRESHOLDS = ("problem_after", "holder_full_after", "no_live_copy_after")


@dataclass(slots=True)
class OperatedFleet(LocalFleet):
    cleanups: ExitStack = field(default_factory=ExitStack)  # they run after the agents have ended
    network: Machines | None = None
    games: dict[str, bytes] = field(default_factory=dict)  # those that the trainers must have, by their path there
    tokens: dict[str, str] = field(default_factory=dict)  # with which each rental has joined

    def play(self, node: str = PLAYER, size_bytes: int = 20_000) -> str:
        """Write a game, and return its path."""
        path = f"{GAMES}/{len(self.games)}.game"
        content = self.games[replica_path(node, path)] = os.urandom(size_bytes)
        written(self, node, path, content)
        return path

    def await_games(self) -> None:
        for path, content in self.games.items():
            holds(self, HOME, path, content)
            holds(self, TRAINER, path, content)

    def work(self) -> None:
        """Check that a new model and all games, including a new one, reach their readers."""
        self.play()
        model = os.urandom(20_000)
        written(self, HOME, MODEL, model)
        self.await_games()
        holds(self, TRAINER, MODEL, model)
        holds(self, PLAYER, MODEL, model)

    def rent(self, name: str, kind: str = "--ephemeral", *options: str) -> None:
        request = ("token", kind, "--role", "selfplay", *options)
        token = self.until(lambda: self.spore(HOME, *request, check=False).stdout, "a token", GENEROUS_SECONDS)
        self.nodes[name] = Node(name, self.folder / name, 0)
        self.tokens[name] = token.strip()
        self.spore(name, "join", self.tokens[name], "--node", name)
        self.start(name)
        holds(self, name, MODEL, (self.nodes[HOME].root / MODEL).read_bytes())

    def write_hosts_file(self, *nodes: str, **changes: Any) -> None:
        for node in nodes:
            (self.nodes[node].folder / HOSTS_FILE_NAME).write_text(self.hosts_file(**changes))

    def inside(self, node: str) -> tuple[str, ...]:
        return self.network.inside(node) if self.network else ()

    def paste(self, node: str, line: str) -> None:
        """Run a line in a shell on a host. It must succeed."""
        path = f"{self.folder}/current/bin:{os.environ['PATH']}"
        env = {**os.environ, **self.env, "PATH": path, "SPORE_DIR": str(self.nodes[node].folder)}
        command = [*self.inside(node), "sh", "-c", line]
        done = subprocess.run(command, cwd=self.folder, env=env, input="", capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"`{line}` on {node}: {done.stdout}{done.stderr}"

    def send_alerts(self, *, promptly: bool) -> None:
        thresholds = [f"{name}: 1s" for name in THRESHOLDS if promptly]
        write_settings(self.nodes[HOME].folder, "\n".join([f"to: {self.folder}/hook", *thresholds]))

    def alerts(self) -> list[dict[str, Any]]:
        lines = (self.folder / "alerts").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if line]

    def stop(self) -> None:
        """Kill the agents, including those that a pasted command has started."""
        for name, node in self.nodes.items():
            self.kill(name)
            with suppress(CommandError, psutil.NoSuchProcess), Client(node.folder) as client:
                agent = psutil.Process(process_of(client))
                for process in (agent.parent(), agent):  # a supervisor would start it again
                    if process is not None and str(node.folder) in process.cmdline():
                        process.kill()


def write_script(path: Path, line: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o700)


@contextmanager
def operated_fleet(*more_players: str) -> Iterator[OperatedFleet]:
    """Yield the stopped hosts, with the example's kinds and intervals."""
    roles = {HOME: "training", TRAINER: "training", PLAYER: "selfplay"} | dict.fromkeys(more_players, "selfplay")
    hosts: Mapping[str, dict[str, Any]] = {
        name: {"role": role, "provider": name, "metrics_port": free_ports(1)[0]} for name, role in roles.items()
    }
    kinds = example()["kinds"]
    kinds["gamefile"] = {**kinds["gamelog"], "paths": [f"{GAMES}/**/*.game"]}
    with tempfile.TemporaryDirectory(prefix="spore-agents-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        (folder / "alerts").touch()
        write_script(folder / "hook", f"{{ cat; echo; }} >> {shlex.quote(name)}/alerts")
        spore = shlex.join(["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "node.cli"])
        write_script(folder / "current/bin/spore", f'exec {spore} "$@"')
        fleet = OperatedFleet(folder, hosts, example_routing(), {"kinds": kinds}, without_metadata_service())
        with fleet.cleanups, fleet:
            try:
                yield fleet
            except BaseException as failure:
                failure.add_note(logged_problems(fleet))
                raise
