"""Benchmarks a self-play fleet with the example's kinds and intervals, in turns with rsync. Needs root.

Two trainers and three players each have a network namespace with a limited uplink.

    small, large   seconds from a game's commit until a program reads it on both trainers (target: 10 s)
    model          seconds from a promotion until all players load the model with its checksum, and their ratio to the
                   time in which one copy crosses the trainer's uplink (target: 2)

rsync starts at the moment of the commit or promotion, with one process per receiver and without encryption or fsync. It
sends a database's backup, because a copy of a live file can be damaged. Both send the model to the other trainer too.
Prints every run and a summary, and asserts no times.
"""

import argparse
import os
import platform
import random
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.example_fleet import example, example_routing, without_metadata_service
from tests.support.clusters.netns import Machines, machines, spread
from tests.support.programs import self_play_programs as programs

TRAINERS = ("trainer-1", "trainer-2")
PLAYERS = ("player-1", "player-2", "vast-1")
TOOLS = ("spore", "rsync")
PORT = 7946
GAME_BYTES = 200_000
WAIT_SECONDS_MAX = 120


@dataclass(frozen=True, slots=True)
class Bench:
    fleet: LocalFleet
    network: Machines

    def root(self, tool: str, host: str) -> Path:
        return self.fleet.nodes[host].root if tool == "spore" else self.fleet.folder / "rsync" / host

    def serve_rsync(self, host: str, stack: ExitStack) -> None:
        root = self.root("rsync", host)
        root.mkdir(parents=True)
        config = root.with_suffix(".conf")
        config.write_text(f"use chroot = no\nuid = root\ngid = root\n[in]\npath = {root}\nread only = no\n")
        words = ["rsync", "--daemon", "--no-detach", f"--config={config}", f"--address={self.network.address(host)}"]
        daemon = stack.enter_context(subprocess.Popen([*self.network.inside(host), *words], stdin=subprocess.DEVNULL))
        stack.callback(daemon.terminate)

    def rsync(self, sender: str, receivers: Sequence[str], target: str, *arguments: str) -> None:
        command = [*self.network.inside(sender), "rsync", "--mkpath", "--ignore-times", *arguments]
        urls = [f"rsync://{self.network.address(host)}/in/{target}" for host in receivers]
        copies = [subprocess.Popen([*command, url]) for url in urls]
        if any(copy.wait() for copy in copies):
            raise SystemExit("rsync failed")

    def wait_for_all(self, hosts: Sequence[str], has_it: Callable[[str], bool]) -> None:
        waiting = set(hosts)

        def is_done() -> bool:
            waiting.difference_update([host for host in waiting if has_it(host)])
            return not waiting

        self.fleet.until(is_done, f"delivery to {', '.join(hosts)}", WAIT_SECONDS_MAX)

    def game_seconds(self, tool: str, player: str, count: int = 1) -> float:
        source = self.root(tool, player) / programs.GAMES
        replica = f"{programs.SYNCED}/{player}/{programs.GAMES}"
        game = programs.store(source, count, game_bytes=GAME_BYTES)[-1]
        committed_at = time.monotonic()
        if tool == "rsync":
            backup = source.with_suffix(".backup")
            with programs.connect(source) as database, closing(sqlite3.connect(backup)) as copy:
                database.backup(copy)
            self.rsync(player, TRAINERS, replica, str(backup))

        def reads_game(trainer: str) -> bool:
            path = self.root(tool, trainer) / replica
            return path.exists() and game in programs.read(path)

        self.wait_for_all(TRAINERS, reads_game)
        return time.monotonic() - committed_at

    def model_seconds(self, tool: str, size_bytes: int) -> float:
        trainer, other_trainer = TRAINERS
        label = os.urandom(8).hex()
        root = self.root(tool, trainer)
        promoted_at = programs.promote(root, label, size_bytes)
        if tool == "rsync":
            self.rsync(trainer, [other_trainer, *PLAYERS], "", "--whole-file", "--recursive", str(root / "models"))

        def loads_model(host: str) -> bool:
            """Check the start of the file first, because hashing the old model would take the agents' cores."""
            try:
                with (self.root(tool, host) / programs.MODEL).open("rb") as file:
                    is_new = label.encode() in file.read(100)
            except FileNotFoundError:
                return False
            return is_new and programs.load(self.root(tool, host), programs.MODEL) == label

        self.wait_for_all(PLAYERS, loads_model)
        seconds = time.monotonic() - promoted_at
        self.wait_for_all([other_trainer], loads_model)
        return seconds


@contextmanager
def connected() -> Iterator[Bench]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spore-self-play-")))
        network = stack.enter_context(machines(*TRAINERS, *PLAYERS))
        hosts = {}
        for host in network.nodes:
            role = "training" if host in TRAINERS else "selfplay"
            hosts[host] = {"address": f"{network.address(host)}:{PORT}", "domain": host, "role": role}
        fleet = LocalFleet(folder, hosts, example_routing(), {"kinds": example()["kinds"]}, without_metadata_service())
        stack.enter_context(fleet)
        spread(fleet, network)
        bench = Bench(fleet, network)
        for host in hosts:
            bench.serve_rsync(host, stack)
            stack.callback(fleet.kill, host)
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected", WAIT_SECONDS_MAX)
        yield bench


def compare(name: str, runs: int, measure: Callable[[str], float], minimum_seconds: float | None = None) -> None:
    results: dict[str, list[float]] = {tool: [] for tool in TOOLS}
    for _ in range(runs):
        time.sleep(random.random())  # so that the runs do not fall into step with an agent's timers
        for tool in TOOLS:
            results[tool].append(measure(tool))
    for tool, seconds in results.items():
        median = statistics.median(seconds)
        line = f"{name:14} {tool}  median {median:5.2f} s, longest {max(seconds):5.2f} s"
        if minimum_seconds:
            line += f", median {median / minimum_seconds:.2f} x the minimum of {minimum_seconds:.1f} s"
        print(line, [round(run, 2) for run in seconds], flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--games", type=int, default=5, help="runs for each database")
    parser.add_argument("--models", type=int, default=3, help="promotions")
    parser.add_argument("--database-mb", type=int, default=500, help="size of the large database")
    parser.add_argument("--model-mb", type=int, default=100)
    parser.add_argument("--mbit", type=int, default=200, help="bandwidth of each uplink")
    chosen = parser.parse_args()
    if os.geteuid() != 0:
        raise SystemExit("network namespaces need root")
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, {chosen.mbit} Mbit/s")
    databases = (("small", PLAYERS[0], 1), ("large", PLAYERS[1], chosen.database_mb))
    with connected() as bench:
        for _, player, size_mb in databases:
            for tool in TOOLS:
                bench.game_seconds(tool, player, size_mb * 1_000_000 // GAME_BYTES)
        os.sync()
        for host in bench.network.nodes:
            bench.network.limit(host, f"{chosen.mbit}mbit")
        for name, player, size_mb in databases:
            compare(f"{name}, {size_mb} MB", chosen.games, partial(bench.game_seconds, player=player))
        os.sync()
        promote = partial(bench.model_seconds, size_bytes=chosen.model_mb * 1_000_000)
        compare(f"model, {chosen.model_mb} MB", chosen.models, promote, chosen.model_mb * 8 / chosen.mbit)


if __name__ == "__main__":
    main()
