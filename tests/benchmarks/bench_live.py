"""The lag and the cost of replicating a live SQLite database, beside Litestream.

    python -m tests.benchmarks.bench_live [PART...] [--mib 500] [--seconds 60] [--rounds 1] [--litestream PATH]

A program commits five games of 2,000 bytes a second. spore has three local agents, and Litestream one local directory.
The lag of a game runs from its commit until its bytes are in a synced file of both holders, or of that directory.

  wal         WAL mode, for spore and for Litestream (`micromamba create -p DIR -c conda-forge litestream`)
  lag         WAL mode, with `max_lag: 3s`
  through     the time of `wait` after each commit
  delete      a rollback journal
  truncate    a rollback journal that is kept, and a busy timeout, because the agent may have to lock the file
  reopen      WAL mode, closed after each game
  workers     processes that reconnect for each game; `reconnecting.py` describes the variants and the columns
  rate        commits per second at full speed, with and without agents
  syncs       the cost of the agent's syncs of the source, for a writer with `synchronous=OFF`
  many        the memory of a node with 64 live databases
"""

import argparse
import os
import shutil
import sqlite3
import statistics
import subprocess
import tempfile
import threading
import time
import urllib.request
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psutil

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import free_ports
from tests.benchmarks import reconnecting
from tests.support.clusters.agents import ROUTING, process_id, running, stopped
from tests.support.programs.self_play import create

PATH, NAME = "games/play.db", "game/a/games/play.db"
MIB = 1 << 20
GAME_SECONDS = 0.2
SEGMENT_BYTES_MAX = 16 * MIB  # larger files are not searched for new games


class Player:
    """Commits games. With `timeout=0`, any SQLITE_BUSY ends the benchmark."""

    def __init__(self, path, reopen=False, timeout=0):
        self.connect = lambda: sqlite3.connect(path, isolation_level=None, timeout=timeout)
        self.database = None if reopen else self.connect()

    def play(self):
        moves, database = os.urandom(2000), self.database or self.connect()
        database.execute("INSERT INTO games(moves) VALUES (?)", (moves,))
        if database is not self.database:
            database.close()
        return moves[:32]


class Arrivals(threading.Thread):
    """Notes how long each game takes to appear in new files of all the given directories."""

    def __init__(self, folders):
        super().__init__(daemon=True)
        self.folders, self.waiting, self.lags, self.ended = folders, {}, [], False
        self.seen = {path for folder in folders for path in self.files(folder)}

    def files(self, folder):
        return [f"{folder}/{name}" for name in os.listdir(folder) if not name.endswith(".tmp")]

    def run(self):
        while not self.ended:
            for folder in self.folders:
                for path in set(self.files(folder)) - self.seen:
                    self.seen.add(path)
                    with suppress(FileNotFoundError):
                        self.search(folder, Path(path))
            time.sleep(0.01)

    def search(self, folder, path):
        now = time.monotonic()
        content = path.read_bytes() if path.stat().st_size <= SEGMENT_BYTES_MAX else b""
        for mark, (committed, lacking) in list(self.waiting.items()):
            if mark in content:
                lacking.discard(folder)
                if not lacking:
                    self.lags.append(now - committed)
                    del self.waiting[mark]


def used(processes):
    return [(sum(each.cpu_times()[:4]), each.io_counters().write_bytes) for each in processes]


def measure(player, folders, processes, seconds):
    """Play, and return the lags and the cost per minute. Games go on until the measured ones have arrived."""
    arrivals = Arrivals(folders)
    arrivals.start()
    before, began, games = used(processes), time.monotonic(), 0
    while time.monotonic() - began < seconds:
        mark = player.play()
        arrivals.waiting[mark], games = (time.monotonic(), set(folders)), games + 1
        time.sleep(GAME_SECONDS)
    minutes = (time.monotonic() - began) / 60
    costs = [(b[0] - a[0], b[1] - a[1]) for a, b in zip(before, used(processes), strict=True)]
    played = games
    while arrivals.waiting and time.monotonic() - began < seconds + 180:
        player.play()
        played += 1
        time.sleep(GAME_SECONDS)
    arrivals.ended = True
    lags = sorted([*arrivals.lags, *[float("inf")] * len(arrivals.waiting)])
    return {
        "lag median s": statistics.median(lags),
        "lag p99 s": lags[int(0.99 * (len(lags) - 1))],
        "MiB written/min": sum(cost[1] for cost in costs) / MIB / minutes,
        "CPU s/min": sum(cost[0] for cost in costs) / minutes,
        "CPU % of the first process": 100 * costs[0][0] / minutes / 60,
        "games": played,
    }


@contextmanager
def agents(sections=None):
    """Yield three agents with default settings, and a function that returns the bytes that they have sent."""
    ports = dict(zip("abc", free_ports(3), strict=True))
    hosts = {node: {"provider": node, "metrics_port": port} for node, port in ports.items()}
    hosts = {"b": hosts["b"], "c": hosts["c"], "a": {**hosts["a"], "ephemeral": True}}

    def sent():
        pages = [urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read().decode() for port in ports.values()]
        names = ("spore_sent_payload_bytes ", "spore_session_sent_bytes ")
        return sum(float(line.split()[1]) for page in pages for line in page.splitlines() if line.startswith(names))

    with running(hosts, sections, **{**dict.fromkeys(ROUTING), "flush_seconds": 2}) as fleet:
        yield fleet, sent


def protected(fleet, player):
    """Play until the stream and the holders' plain files exist."""
    for _ in range(2):
        player.play()
        time.sleep(2.5)
        fleet.ask("a", "wait", name=NAME, copies=2, timeout_seconds=3600)
    notes = [fleet.nodes[node].root / ".spore/live" for node in "bc"]
    fleet.until(lambda: all(any(each.glob("*.json")) for each in notes), "the holders have plain files", 3600)
    time.sleep(3)


def changed_bytes_per_game(folder):
    create(folder / "count.db", 1)
    with closing((player := Player(folder / "count.db")).database):
        for _ in range(100):
            player.play()
        return (folder / "count.db-wal").stat().st_size / 100


def spore(asked, mode="WAL", reopen=False, sections=None):
    with agents(sections) as (fleet, sent):
        create(fleet.nodes["a"].root / PATH, asked.mib, mode)
        player = Player(fleet.nodes["a"].root / PATH, reopen, timeout=60 * (mode == "TRUNCATE"))
        if not reopen:
            player.database.execute(f"PRAGMA journal_mode={mode}")
        protected(fleet, player)
        holders = [str(fleet.nodes[node].root / ".spore/versions") for node in "bc"]
        before = sent()
        figures = measure(player, holders, [psutil.Process(process_id(fleet, node)) for node in "abc"], asked.seconds)
        changed = figures.pop("games") * changed_bytes_per_game(fleet.folder)
        return figures | {"wire per copy / changed pages": (sent() - before) / 2 / changed}


def litestream(asked):
    with tempfile.TemporaryDirectory() as name:
        path, replica = Path(name, "play.db"), Path(name, "replica")
        create(path, asked.mib)
        player = Player(path, timeout=5)
        command = [asked.litestream, "replicate", path, f"file://{replica}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                while not any(replica.glob("ltx/0/*.ltx")) or psutil.Process(process.pid).cpu_percent(35) > 3:
                    assert process.poll() is None, "litestream has ended"  # its first compactions copy everything
                    player.play()
                    time.sleep(1)
                figures = measure(player, [str(replica / "ltx/0")], [psutil.Process(process.pid)], asked.seconds)
            finally:
                process.kill()
    return {key: value for key, value in figures.items() if key != "games"}


def through(asked):
    with agents() as (fleet, _), Client(fleet.nodes["a"].folder) as client:
        create(fleet.nodes["a"].root / PATH, asked.mib)
        player, waits = Player(fleet.nodes["a"].root / PATH), []
        protected(fleet, player)
        began = time.monotonic()
        while time.monotonic() - began < asked.seconds:
            player.play()
            committed = time.monotonic()
            client.ask("wait", name=NAME, copies=2)
            waits.append(time.monotonic() - committed)
            time.sleep(GAME_SECONDS)
    return {"median ms": 1000 * statistics.median(waits), "p99 ms": 1000 * sorted(waits)[int(0.99 * (len(waits) - 1))]}


def rate(asked):
    """Alternates every two seconds. The holders are frozen throughout, as if they had processors of their own."""

    def commits(player):
        began, count = time.monotonic(), 0
        while time.monotonic() - began < 2:
            player.play()
            count += 1
        return count / 2

    with agents() as (fleet, _):
        create(fleet.nodes["a"].root / PATH, asked.mib)
        create(fleet.folder / "alone.db", asked.mib)
        watched, alone = Player(fleet.nodes["a"].root / PATH), Player(fleet.folder / "alone.db")
        protected(fleet, watched)
        pairs = []
        with stopped(fleet, "b", "c"):
            for _ in range(max(3, int(asked.seconds / 6))):
                beside = commits(watched)
                time.sleep(2)
                pairs.append((beside, commits(alone)))
    return {
        "commits/s": statistics.median(b for _, b in pairs),
        "with / without": statistics.median(a / b for a, b in pairs),
    }


def syncs(asked):
    """Time each commit of a writer that never syncs, at 200 games a second, with and without an agent."""

    def commit_seconds(player):
        began, times = time.monotonic(), []
        while time.monotonic() - began < 2:
            before = time.perf_counter()
            player.play()
            times.append(time.perf_counter() - before)
            time.sleep(0.005)
        return times

    with agents() as (fleet, _):
        create(fleet.nodes["a"].root / PATH, asked.mib)
        create(fleet.folder / "alone.db", asked.mib)
        players = {"with": Player(fleet.nodes["a"].root / PATH), "without": Player(fleet.folder / "alone.db")}
        for player in players.values():
            player.database.execute("PRAGMA synchronous=OFF")
        protected(fleet, players["with"])
        os.sync()
        times = {case: [] for case in players}
        with stopped(fleet, "b", "c"):
            for _ in range(max(3, int(asked.seconds / 6))):
                for case, player in players.items():
                    times[case] += commit_seconds(player)
                    time.sleep(1)
    figures = {}
    for case, seconds in times.items():
        figures[f"median ms {case}"] = 1000 * statistics.median(seconds)
        figures[f"p99 ms {case}"] = 1000 * statistics.quantiles(seconds, n=100)[-1]
        figures[f"worst ms {case}"] = 1000 * max(seconds)
    return figures


def many(asked):
    with agents() as (fleet, _), ExitStack() as stack:
        players = []
        for number in range(64):
            create(path := fleet.nodes["a"].root / f"games/{number}.db", max(9, asked.mib // 64))
            players.append(Player(path))
            stack.callback(players[-1].database.close)
            players[-1].play()
        agent, peak, began = psutil.Process(process_id(fleet, "a")), 0, time.monotonic()
        while time.monotonic() - began < asked.seconds:
            for player in players:
                player.play()
            peak = max(peak, agent.memory_info().rss)
            time.sleep(1)
        return {"peak MiB": peak / MIB, "worst lag s": max(fleet.ask("a", "status")["lag_seconds"].values())}


PARTS = {
    "wal": {"spore": spore, "litestream": litestream},
    "lag": {"spore": lambda asked: spore(asked, sections={"kinds": {"game": {"max_lag": "3s"}}})},
    "through": {"spore": through},
    "delete": {"spore": lambda asked: spore(asked, "DELETE")},
    "truncate": {"spore": lambda asked: spore(asked, "TRUNCATE")},
    "reopen": {"spore": lambda asked: spore(asked, reopen=True)},
    "rate": {"spore": rate},
    "syncs": {"spore": syncs},
    "many": {"spore": many},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=[*PARTS, "workers"])
    parser.add_argument("--mib", type=int, default=500, help="more than 8")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--litestream", default=shutil.which("litestream"))
    reconnecting.add_options(parser)
    asked = parser.parse_args()
    for part in asked.parts:
        if part == "workers":
            reconnecting.run(asked)
            continue
        tools = {tool: run for tool, run in PARTS[part].items() if tool == "spore" or asked.litestream}
        rounds = [{tool: run(asked) for tool, run in tools.items()} for _ in range(asked.rounds)]
        for tool in tools:
            medians = {key: statistics.median(each[tool][key] for each in rounds) for key in rounds[0][tool]}
            print(
                f"{part}, {asked.mib} MiB, {tool}:", "; ".join(f"{k} {v:.2f}" for k, v in medians.items()), flush=True
            )


if __name__ == "__main__":
    main()
