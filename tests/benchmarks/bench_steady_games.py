"""Benchmarks a steady flow of game files from rented players to two trainers, in turns with Syncthing.

A case is PLAYERS:GAMES_PER_SECOND, or PLAYERS:GAMES_PER_SECOND:busy with a busy process on each core. The lag runs from
a file's close until both trainers have it. The CPU time is that of all the tool's processes, idle time included, until
ten seconds after the last arrival. Both tools use TLS, verify each file and sync it.

Needs the program `syncthing`. Prints every round and the medians, and asserts no times.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.benchmarks.peers import cpu_of
from tests.support.clusters.rental_fleet import GAMES, GUEST, TRAINERS, rental_fleet, replica_path
from tests.support.servers.syncthing import folder_of, syncthing_devices

CASES = ("10:100", "4:10", "4:10:busy")
GAME_BYTES = 20_000
REST_SECONDS = 10  # after the last arrival, so that deferred work counts
POLL_SECONDS = 0.005
LAG_SECONDS_MAX = 240


@dataclass(frozen=True, slots=True)
class Fleet:
    pids: dict[str, int]
    source: Callable[[str], Path]  # a player's directory
    replica: Callable[[str, str], Path]  # a trainer's copy of it

    def cpu_seconds(self, hosts: Sequence[str]) -> float:
        return cpu_of(*(self.pids[host] for host in hosts))


@dataclass(frozen=True, slots=True)
class Result:
    median_lag: float
    p99_lag: float
    longest_lag: float
    player_ms: float  # per game
    trainers_ms: float

    def __str__(self) -> str:
        lags = f"lag {self.median_lag:.2f} s, p99 {self.p99_lag:.2f} s, at most {self.longest_lag:.2f} s"
        return f"{lags}; {self.player_ms + self.trainers_ms:.1f} ms per game, of which its player {self.player_ms:.1f}"


@contextmanager
def spore(top: Path, players: Sequence[str]) -> Iterator[Fleet]:
    with rental_fleet(top) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "the trainers connect")
        token = fleet.token(GUEST)
        for player in players:
            fleet.rent(player, token)
        yield Fleet(
            {name: node.process.pid for name, node in fleet.nodes.items()},
            lambda player: fleet.nodes[player].root / GAMES,
            lambda trainer, player: fleet.nodes[trainer].root / replica_path(player, GAMES),
        )


@contextmanager
def syncthing(top: Path, players: Sequence[str]) -> Iterator[Fleet]:
    with syncthing_devices(top, players, TRAINERS) as pids:
        yield Fleet(
            pids,
            lambda player: folder_of(top, player, player),
            lambda trainer, player: folder_of(top, trainer, player),
        )


TOOLS = {"spore": spore, "syncthing": syncthing}


def play(fleet: Fleet, players: Sequence[str], prefix: str, count: int, rate: float) -> list[float]:
    """Write games at a steady rate, and return their lags. A game counts only after its player's earlier ones."""
    under_way = {player: deque() for player in players}
    lags = []
    written = 0
    began = time.monotonic()
    while len(lags) < count:
        while written < min(count, (time.monotonic() - began) * rate):
            player = players[written % len(players)]
            name = f"{prefix}{written:07}.game"
            (fleet.source(player) / name).write_bytes(os.urandom(GAME_BYTES))
            replicas = [str(fleet.replica(trainer, player) / name) for trainer in TRAINERS]
            under_way[player].append((time.monotonic(), replicas))
            written += 1
        for games in under_way.values():
            while games and all(map(os.path.exists, games[0][1])):
                closed_at, _ = games.popleft()
                lags.append(time.monotonic() - closed_at)
        if time.monotonic() - began > count / rate + LAG_SECONDS_MAX:
            raise SystemExit(f"{count - len(lags)} games have not arrived")
        time.sleep(POLL_SECONDS)
    return lags


@contextmanager
def busy_cores() -> Iterator[None]:
    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


def measure(tool: str, case: str, seconds: int) -> Result:
    player_count, rate, *busy = case.split(":")
    players = [f"p{number}" for number in range(int(player_count))]
    count = int(rate) * seconds
    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="steady-games-")))
        fleet = stack.enter_context(TOOLS[tool](top, players))
        for player in players:
            fleet.source(player).mkdir(parents=True, exist_ok=True)
        play(fleet, players, "first", len(players), len(players))
        os.sync()
        time.sleep(REST_SECONDS)
        if busy:
            stack.enter_context(busy_cores())
        before = [fleet.cpu_seconds(hosts) for hosts in (players, TRAINERS)]
        lags = sorted(play(fleet, players, "game", count, int(rate)))
        time.sleep(REST_SECONDS)
        after = [fleet.cpu_seconds(hosts) for hosts in (players, TRAINERS)]
    player_ms, trainers_ms = (1000 * (end - start) / count for start, end in zip(before, after, strict=True))
    return Result(lags[count // 2], lags[count * 99 // 100], lags[-1], player_ms, trainers_ms)


def median_of(results: Sequence[Result]) -> Result:
    return Result(*(statistics.median(getattr(each, name) for each in results) for name in Result.__slots__))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=CASES)
    parser.add_argument("--seconds", type=int, default=40, help="of play in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tool", choices=TOOLS, help="run only this one")
    chosen = parser.parse_args()
    tools = [chosen.tool] if chosen.tool else list(TOOLS)
    if "syncthing" in tools and not shutil.which("syncthing"):
        raise SystemExit("install Syncthing first, for example with `apt-get install syncthing`")
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    for case in chosen.cases:
        results = {tool: [] for tool in tools}
        for number in range(1, chosen.rounds + 1):
            for tool in tools:
                results[tool].append(measure(tool, case, chosen.seconds))
                print(f"{case:10} {tool:9} round {number}: {results[tool][-1]}", flush=True)
        for tool in tools:
            print(f"{case:10} {tool:9} median:  {median_of(results[tool])}", flush=True)


if __name__ == "__main__":
    main()
