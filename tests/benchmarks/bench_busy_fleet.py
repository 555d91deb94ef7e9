"""Measures a busy self-play fleet: this checkout, the last release, and trainers that pull with rsync.

Players store games of 20 kB, every trainer wants them all, and the other hosts store nothing. The lag is the time from
the last game until every trainer's plain files have every game. Each trainer also checks each copy once a minute.

A cost per game is one host's mean cost above idle, divided by the games of the whole fleet. It includes the work that
agents defer until after the last delivery. Traffic is that of the loopback device, so run this as root, which gets a
network of its own.

With rsync, each trainer pulls each player's live files over SSH once a minute, without fsync. The players' turns are
spread over the minute. The whole cost of a pull counts, and memory is measured between pulls.

Prints the table of a shape again after each contender, and asserts no times.
"""

import argparse
import compileall
import os
import platform
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean

import psutil

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks.peers import cpu_of, ssh_command
from tests.support.clusters import busy_fleet as busy
from tests.support.clusters.agents import process_id
from tests.support.clusters.released import unpacked
from tests.support.paths import ROOT
from tests.support.programs.third_party import WITH_ONLY_LOOPBACK
from tests.support.servers.sshd import sshd_in

RELEASE = "released"
CONTENDERS = ("checkout", RELEASE, "rsync")
SHAPES = ("10:6:2:0.5", "42:17:12:5")
FIRST_COPIES_SECONDS_MAX = 240
LAG_SECONDS_MAX = 150
POLL_SECONDS = 0.5  # more frequent reads of all copies would take the agents' cores
OWN_NETWORK = "BENCH_OWN_NETWORK"  # set in the process that runs in a network namespace
CPU = "CPU ms"
WRITES = "kB written"
TRAFFIC = ("bytes", "loopback")
COUNTERS = {
    "messages sent": "spore_session_sent_messages",
    "kB of messages sent": "spore_session_sent_bytes",
    "commits": "spore_commit_groups",
    "committed effects": "spore_commit_effects",
}

Readings = dict[tuple[str, str], float]  # by meter and host
Figures = dict[str, float]  # by the label of a row


class Meters:
    """Measures what each host's process and its children use during a `with` block."""

    def __init__(self, pids: Mapping[str, int], fleet: LocalFleet | None = None) -> None:
        self._pids = pids
        self._fleet = fleet

    def __enter__(self) -> Meters:
        self._before = self._counters() | self._resources()  # in this order, the cost of a scrape does not count
        self._began = time.monotonic()
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.monotonic() - self._began
        after = self._resources() | self._counters()
        self.used = {key: after[key] - before for key, before in self._before.items()}
        self.memory_mb = {host: psutil.Process(pid).memory_info().rss / 1e6 for host, pid in self._pids.items()}

    def _resources(self) -> Readings:
        readings = {TRAFFIC: psutil.net_io_counters(pernic=True)["lo"].bytes_sent}
        for host, pid in self._pids.items():
            readings[CPU, host] = cpu_of(pid) * 1000
            readings[WRITES, host] = psutil.Process(pid).io_counters().write_bytes / 1000
        return readings

    def _counters(self) -> Readings:
        readings = {}
        for host in self._fleet.nodes if self._fleet else ():
            gauges = busy.gauges_of(self._fleet, host)
            for meter, name in COUNTERS.items():
                if name in gauges:
                    readings[meter, host] = gauges[name] / (1000 if name.endswith("_bytes") else 1)
        return readings


@dataclass(slots=True)
class Workload:
    """The players and the trainers' checks, which are the same for all contenders."""

    shape: busy.Shape
    options: argparse.Namespace
    players: dict[str, busy.Player]
    copy_of: Callable[[str, str], Path]  # the directory in which a trainer has a player's games
    last_game_at: float = 0.0

    def turn_seconds(self, player: str) -> float:
        """Return the time within a round at which the trainers pull and check a player's games."""
        return self.options.seconds * (self.shape.players.index(player) + 0.5) / len(self.players)

    def run(self, pull: Callable[[str, str], None] = lambda trainer, player: None) -> tuple[int, int]:
        """Play all rounds. Returns the numbers of games and of unreadable copies."""
        began = time.monotonic()

        def count_unreadable(trainer: str) -> int:
            unreadable = 0
            for number, player in product(range(self.options.rounds), self.players):
                due = began + number * self.options.seconds + self.turn_seconds(player)
                time.sleep(max(0, due - time.monotonic()))
                pull(trainer, player)
                unreadable += not self.players[player].is_readable(self.copy_of(trainer, player))
            return unreadable

        with ThreadPoolExecutor(len(self.shape.trainers)) as pool:
            counts = pool.map(count_unreadable, self.shape.trainers)
            games = busy.play(list(self.players.values()), self.shape.game_seconds, self.seconds)
            self.last_game_at = time.monotonic()
            return games, sum(counts)

    @property
    def seconds(self) -> float:
        return self.options.rounds * self.options.seconds

    def wait_for_trainers(self, seconds: float) -> int:
        """Wait until every copy has every game, and return the number of copies that are still behind."""
        deadline = time.monotonic() + seconds
        pairs = product(self.shape.trainers, self.players)
        behind = [(self.players[player], self.copy_of(trainer, player)) for trainer, player in pairs]
        while True:
            behind = [(player, copy) for player, copy in behind if not player.is_complete(copy)]
            if not behind or time.monotonic() >= deadline:
                return len(behind)
            time.sleep(POLL_SECONDS)

    def delivery(self, lag_seconds: float, behind: int, unreadable: int) -> Figures:
        copies = len(self.players) * len(self.shape.trainers)
        return {
            "lag of the last games, s": lag_seconds,
            f"copies that stayed behind, of {copies}": behind,
            f"unreadable copies in {copies * self.options.rounds} checks": unreadable,
        }

    def costs(self, games: int, playing: Meters, idle: Meters | None = None) -> Figures:
        shape = self.shape
        idle_rates = Counter({key: used / idle.seconds for key, used in idle.used.items()} if idle else {})
        extra = Counter({key: used - idle_rates[key] * playing.seconds for key, used in playing.used.items()})
        delivered = games * len(shape.trainers)
        figures = {"fleet: traffic per delivered game, times its size": extra[TRAFFIC] / delivered / busy.GAME_BYTES}
        for meter in (CPU, WRITES):
            figures[f"fleet: {meter} per delivered game"] = sum(extra[meter, host] for host in shape.hosts) / delivered
        meters = [meter for meter in (CPU, WRITES, *COUNTERS) if (meter, shape.players[0]) in extra]
        for role, hosts in (("stores nothing", shape.others), ("trainer", shape.trainers), ("player", shape.players)):
            idle_cpu = mean(idle_rates[CPU, host] for host in hosts)
            busy_cpu = idle_cpu + mean(extra[CPU, host] for host in hosts) / self.seconds
            figures[f"{role}: % of a core"] = busy_cpu / 10
            if idle_cpu:
                figures[f"{role}: times its idle CPU"] = busy_cpu / idle_cpu
            figures[f"{role}: memory, MB"] = mean(playing.memory_mb.get(host, 0) for host in hosts)
            for meter in meters:
                figures[f"{role}: {meter} per game"] = mean(extra[meter, host] for host in hosts) / games
            for meter in meters if idle else ():
                figures[f"{role}: {meter} per idle second"] = mean(idle_rates[meter, host] for host in hosts)
        return figures


def new_player(stack: ExitStack, folder: Path, options: argparse.Namespace) -> busy.Player:
    player = busy.FilePlayer(folder) if options.loose else busy.DatabasePlayer(folder, options.mib)
    return stack.enter_context(closing(player))


def measure_agents(stack: ExitStack, shape: busy.Shape, options: argparse.Namespace, release: Path | None) -> Figures:
    fleet = stack.enter_context(busy.busy_fleet(shape, release, loose=options.loose))
    players = {name: new_player(stack, fleet.nodes[name].root / busy.GAMES, options) for name in shape.players}
    workload = Workload(shape, options, players, partial(busy.copy_of, fleet))
    for _ in range(2):  # a database becomes a stream once it changes after its first copy
        for player in players.values():
            player.play()
        if behind := workload.wait_for_trainers(FIRST_COPIES_SECONDS_MAX):
            return {"first copies that never arrived": behind}
    pids = {host: process_id(fleet, host) for host in shape.hosts}
    time.sleep(options.deferred)
    with Meters(pids, fleet) as idle:
        time.sleep(options.idle)
    with Meters(pids, fleet) as playing:
        games, unreadable = workload.run()
        behind = workload.wait_for_trainers(LAG_SECONDS_MAX)
        lag_seconds = time.monotonic() - workload.last_game_at
        time.sleep(options.deferred)
    return workload.delivery(lag_seconds, behind, unreadable) | workload.costs(games, playing, idle)


class RsyncFleet:
    """An sshd for each player, and a shell for each trainer, whose counters include those of its finished pulls."""

    def __init__(self, stack: ExitStack, shape: busy.Shape, folder: Path) -> None:
        self._folder = folder
        self._servers = {name: stack.enter_context(sshd_in(folder / f"sshd-{name}")) for name in shape.players}
        shell = partial(subprocess.Popen, ["sh"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._shells = {name: stack.enter_context(shell()) for name in shape.trainers}
        self.pids = {name: int((server.folder / "pid").read_text()) for name, server in self._servers.items()}
        self.pids |= {name: process.pid for name, process in self._shells.items()}

    def copy_of(self, trainer: str, player: str) -> Path:
        return self._folder / trainer / player

    def pull(self, trainer: str, player: str) -> None:
        options = ["-a", "--exclude=*-shm", "--exclude=.new", "-e", ssh_command(self._servers[player])]
        paths = [f"127.0.0.1:{self._folder / player}/", str(self.copy_of(trainer, player))]
        shell = self._shells[trainer]
        print(shlex.join(["rsync", *options, *paths]), "</dev/null >&2; echo $?", file=shell.stdin, flush=True)
        if code := int(shell.stdout.readline()):
            raise SystemExit(f"rsync from {player} to {trainer} ended with {code}")


def measure_rsync(stack: ExitStack, shape: busy.Shape, options: argparse.Namespace, folder: Path) -> Figures:
    fleet = RsyncFleet(stack, shape, folder)
    players = {name: new_player(stack, folder / name, options) for name in shape.players}
    workload = Workload(shape, options, players, fleet.copy_of)
    for name, player in players.items():
        for trainer in shape.trainers:
            # In another process, because closing a database's file here would release the player's locks.
            (folder / trainer).mkdir(exist_ok=True)
            subprocess.run(["cp", "-a", folder / name, fleet.copy_of(trainer, name)], check=True)
        # Add the games since the previous turn, so that the first pull carries a whole round like any later one.
        for _ in range(round((options.seconds - workload.turn_seconds(name)) / shape.game_seconds)):
            player.play()
    with Meters(fleet.pids) as playing:
        games, unreadable = workload.run(fleet.pull)
    # The last games arrive in the next round. No file changes any more, so its pauses are added instead of slept.
    lag_seconds = time.monotonic() - workload.last_game_at
    with ThreadPoolExecutor(len(shape.trainers)) as pool:
        for name, player in players.items():
            waiting = [trainer for trainer in shape.trainers if not player.is_complete(fleet.copy_of(trainer, name))]
            if waiting:
                began = time.monotonic()
                list(pool.map(partial(fleet.pull, player=name), waiting))
                lag_seconds = max(lag_seconds, workload.turn_seconds(name)) + time.monotonic() - began
    return workload.delivery(lag_seconds, workload.wait_for_trainers(0), unreadable) | workload.costs(games, playing)


def measure(contender: str, shape: busy.Shape, options: argparse.Namespace) -> Figures:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spore-bench-")))
        if contender == "rsync":
            return measure_rsync(stack, shape, options, folder)
        release = None
        if contender == RELEASE:
            release = unpacked(folder)
            compileall.compile_dir(release, quiet=1)  # or all agents would compile it at once
        return measure_agents(stack, shape, options, release)


def print_table(title: str, results: Mapping[str, Figures]) -> None:
    def print_row(label: str, cells: Iterable[str]) -> None:
        print(f"| {label:56} |", *(f"{cell:>9} |" for cell in cells), flush=True)

    print(f"\n{title}\n")
    print_row("", results)
    print_row("---", ["---:"] * len(results))
    for label in dict.fromkeys(label for figures in results.values() for label in figures):
        print_row(label, [rounded(figures[label]) if label in figures else "-" for figures in results.values()])


def rounded(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{round(value, 3):.3g}"


def fleet_shape(text: str) -> busy.Shape:
    hosts, players, trainers, game_seconds = text.split(":")
    return busy.Shape.of(int(hosts), int(players), int(trainers), float(game_seconds))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shapes", nargs="*", type=fleet_shape, help="HOSTS:PLAYERS:TRAINERS:SECONDS_PER_GAME")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--loose", action="store_true", help="write one file per game instead of a database")
    parser.add_argument("--mib", type=float, default=12, help="initial size of each database")
    parser.add_argument("--rounds", type=int, default=1, help="rounds of play, each with one pull and one check")
    parser.add_argument("--seconds", type=float, default=60, help="length of a round")
    parser.add_argument("--idle", type=float, default=30, help="seconds for which idle agents are measured")
    parser.add_argument("--deferred", type=float, default=35, help="seconds to wait for deferred work")
    options = parser.parse_args()
    if os.geteuid() != 0:
        print("Without root, the traffic includes that of other programs on the loopback device.")
    elif OWN_NETWORK not in os.environ:
        command = [*WITH_ONLY_LOOPBACK, str(ROOT), shlex.join([sys.executable, *sys.orig_argv[1:]])]
        os.execvpe(command[0], command, {**os.environ, OWN_NETWORK: "1"})
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}", flush=True)
    for shape in options.shapes or map(fleet_shape, SHAPES):
        title = f"{shape}, in files of their own" if options.loose else f"{shape}, in databases of {options.mib:g} MiB"
        results = {}
        for contender in options.contenders:
            began = time.monotonic()
            results[contender] = measure(contender, shape, options)
            print_table(f"{title} ({contender} took {time.monotonic() - began:.0f} s)", results)


if __name__ == "__main__":
    main()
