"""Simulates a busy self-play fleet, and prints each role's work per node and game, and the lag of the games.

A shape is HOSTS:PLAYERS:TRAINERS:SECONDS_PER_GAME. The remaining hosts store nothing. Each player adds games of 20 kB
to a live database, and every trainer wants all of them. The counts run from the first game until `--tail` seconds
after the last, without the work of an idle node. They cover sent messages and committed rows.

Exits with 1 unless every game is durable within 2 s and on every trainer within 10 s, without a violation.
"""

import argparse
import sys
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from protocol.fleet import DEFAULT_KINDS, MIB, Bandwidth, Fleet, Host, Routing
from simulations.checks.delivery import Lag
from simulations.workloads.options import Options, with_writes
from simulations.workloads.script import Write
from simulations.world import World, gc_disabled

GAME_BYTES = 20_000
PROVIDERS = 5
IDLE_MS = 5_000  # the end of the warm-up, in which the idle rates are measured
SECONDS_MAX = {None: 2.0, "training": 10.0}
# Every node commits every row, so one second of 500 players takes five CPU minutes and 3 GB.
LARGE = ("64:50:12:0.5", "514:500:12:0.5", "--seconds=1", "--tail=12", "--warm-up=8", "--mib=0")
TOTALS = ("messages", "commits", "rows", "control bytes")


@dataclass(frozen=True)
class Result:
    games: int
    per_game: dict[str, dict[str, float]]  # by role: the TOTALS and each type of message, per node
    lags: tuple[Lag, ...]
    manifests: int  # how many different ones there are at the end
    violations: list[str]


def fleet_of(size: int, players: int, trainers: int) -> Fleet:
    groups = (("other", "coordinator", size - players - trainers), ("trainer", "training", trainers))
    hosts = {}
    for prefix, role, count in (*groups, ("player", "selfplay", players)):
        for at in range(count):
            name = f"{prefix}{at}"
            hosts[name] = Host(name, f"{name}:7946", f"p{at % PROVIDERS}", role=role, excluded=prefix == "other")
    game = replace(DEFAULT_KINDS[0], strategy="broadcast", roles=("training",))
    return Fleet("simulated", Routing(bandwidth_limit=Bandwidth(None)), (game, *DEFAULT_KINDS[1:]), hosts)


def counts_at(world: World, at_ms: int) -> dict[str, Counter[str]]:
    """Run until a time, and return the totals of each role."""
    world.schedule.run_until(at_ms)
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for name, node in world.nodes.items():
        meter = node.meter
        totals = (meter.messages.total(), meter.commits, meter.rows, meter.control_bytes)
        counts[world.fleet.host(name).role].update(dict(zip(TOTALS, totals, strict=True)) | meter.messages)
    return counts


@gc_disabled()
def measure(
    shape: str,
    seconds: int = 60,
    tail: int = 35,
    warm_up: int = 45,
    mib: int = 12,
    form: str = "database",
    latency_ms: int = 0,
    seed: int = 1,
) -> Result:
    *sizes, every = shape.split(":")
    fleet = fleet_of(*map(int, sizes))
    write = Write("player*", "game", GAME_BYTES, round(float(every) * 1000), form, mib * MIB)
    first_ms = warm_up * 1000
    last_ms = first_ms + seconds * 1000
    options = Options(len(fleet.hosts), last_ms, what_if=True, first_write_ms=first_ms, equal_latency_ms=latency_ms)
    world = World(with_writes(options, (write,)), fleet, seed)
    world.start()
    world.clients.schedule()
    quiet = counts_at(world, first_ms - IDLE_MS)
    before = counts_at(world, first_ms)
    after = counts_at(world, last_ms + tail * 1000)

    lags = world.env.deliveries.lags()
    games = lags[0].arrived + lags[0].missing
    idle_periods = (seconds + tail) * 1000 / IDLE_MS
    per_game: dict[str, dict[str, float]] = defaultdict(dict)
    for role, nodes in Counter(host.role for host in fleet.hosts.values()).items():
        for what, count in after[role].most_common():
            idle = (before[role][what] - quiet[role][what]) * idle_periods
            per_game[role][what] = (count - before[role][what] - idle) / nodes / games
    manifests = len({node.disk.catalog.sketch().fold() for node in world.nodes.values()})
    return Result(games, per_game, lags, manifests, world.oracle.violations)


def show(result: Result, seconds: int) -> bool:
    """Print a result, and return whether it meets the targets."""
    for role, counts in result.per_game.items():
        rates = (f"{counts[what] * result.games / seconds:.1f} {what}" for what in TOTALS)
        types = (f"{what} {count:.3f}" for what, count in counts.items() if what not in TOTALS and count >= 0.001)
        print(f"  {role}, per node and game:", ", ".join(f"{counts[what]:.3f} {what}" for what in TOTALS))
        print("    per second of play:", ", ".join(rates))
        print("    messages:", ", ".join(types))
    holds = not result.violations
    for lag in result.lags:
        print(f"  {lag.role or 'durable'}: median {lag.median_seconds} s, max {lag.max_seconds} s, {lag.missing} never")
        holds &= not lag.missing and (lag.max_seconds or 0) <= SECONDS_MAX[lag.role]
    print(f"  different manifests at the end: {result.manifests}", *result.violations[:5], sep="\n  ", flush=True)
    return holds


def main(*words: str) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="*", default=["10:6:2:0.5"])
    parser.add_argument("--seconds", type=int, default=60, help="of play")
    parser.add_argument("--tail", type=int, default=35, help="seconds after the last game")
    parser.add_argument("--warm-up", type=int, default=45, help="seconds before the first game")
    parser.add_argument("--mib", type=int, default=12, help="the size of each database before the first game")
    parser.add_argument("--form", choices=("database", "files"), default="database")
    parser.add_argument("--latency-ms", type=int, default=0, help="1 is like loopback; default: 10 to 90")
    parser.add_argument("--seed", type=int, default=1)
    arguments = vars(parser.parse_args(words))
    holds = True
    for shape in arguments.pop("shapes"):
        began = time.process_time()
        result = measure(shape, **arguments)
        print(f"{shape}: {result.games} games, simulated in {time.process_time() - began:.0f} CPU seconds")
        holds &= show(result, arguments["seconds"])
    return int(not holds)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
