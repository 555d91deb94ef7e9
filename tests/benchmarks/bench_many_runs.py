"""Compares a cluster after 3,000 runs and 1,000 departed guests with one after 30 and 10.

    python -m tests.benchmarks.bench_many_runs [--runs 30 3000] [--days 365] [--idle-seconds 60]

A member and a guest each finish one real run, which `tests.support.clusters.many_runs` multiplies and spreads over the
days. A third of the runs are those of guests. Commands are timed as whole processes, with `--json`, three times each.
"First" is the first call after the agent's start. The clusters idle side by side, and are timed in turns.
"""

import argparse
import http.client
import json
import os
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from hashlib import sha256

import psutil

from protocol.maintenance.sweep import FIRST_MS
from tests.support.clusters.agents import ROUTING, running
from tests.support.clusters.many_runs import HOUR_MS, multiply
from tests.support.clusters.rented import Machine

HOSTS = {"home": {"provider": "one"}, "gpu": {"provider": "two"}}
DEFAULTS = dict.fromkeys(ROUTING)
TRAINER = 'cd "$0"; head -c 10000 /dev/urandom >t; mv t step-1.pt; echo "$0" | tee train.log'
FIRST_SCREEN = {b"event: %s\n" % part for part in (b"status", b"fleet", b"runs", b"watches")}


def train(fleet, name):
    folder = fleet.folder / name
    words = ["run", "--name", name, "--dir", folder, "--", "sh", "-c", TRAINER, folder]
    env = {**os.environ, "SPORE_DIR": str(fleet.nodes["gpu"].folder)}
    subprocess.run([sys.executable, "-m", "node.cli", *words], env=env, check=True, capture_output=True)


def fill(fleet, runs, days):
    train(fleet, "own")
    token = json.loads(fleet.spore("home", "token", "--guest", "--write", "rented/*", "--json").stdout)["token"]
    with Machine(fleet.folder / "disk") as machine:
        assert machine.join(token, "visitor").run("rented", ["sh", "-c", TRAINER, machine.outputs]) == 0
        machine.spore("stop")
    fleet.stop()
    apart_ms = int(days * 24 * HOUR_MS / runs)
    multiply(fleet, "own", [number for number in range(2, runs) if number % 3], apart_ms)
    multiply(fleet, "rented", range(3, runs, 3), apart_ms, guest="visitor")
    os.sync()


def timed(work, *arguments):
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def median(work, *arguments):
    return statistics.median(timed(work, *arguments) for _ in range(3))


def restart_seconds(fleet):
    fleet.terminate("home")
    return timed(fleet.start, "home")


def open_dashboard(fleet):
    """Run `spore ui`, and receive the data of the first screen."""
    page = json.loads(fleet.spore("home", "ui", "--json").stdout)
    with closing(http.client.HTTPConnection("127.0.0.1", page["port"])) as connection:
        connection.request("GET", "/api/stream")
        nonce = json.load(connection.getresponse())["life"]
        key = sha256(page["url"].partition("=")[2].encode()).hexdigest()
        credential = sha256((nonce + key).encode()).hexdigest()
        connection.request("GET", "/api/stream", headers={"Authorization": f"Bearer {credential}"})
        response = connection.getresponse()
        missing = set(FIRST_SCREEN)
        while missing:
            missing.discard(next(response))
    fleet.ask("home", "page", close=True)


def cpu_seconds(fleet):
    return sum(sum(psutil.Process(node.process.pid).cpu_times()[:2]) for node in fleet.nodes.values())


def is_quiet(fleet):
    before = cpu_seconds(fleet)
    time.sleep(5)
    return cpu_seconds(fleet) - before < 0.15


def peak_mib(node):
    with open(f"/proc/{node.process.pid}/status") as lines:
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024


def commands(fleet, runs):
    figures = {"first runs, s": timed(fleet.spore, "home", "runs", "--json")}
    assert [row["protection"] for row in fleet.ask("home", "runs")] == ["protected"] * runs
    for node, command in (("home", "runs"), ("home", "status"), ("gpu", "safe")):
        figures[f"{command}, s"] = median(fleet.spore, node, command, "--json")
    figures["copies that safe confirms"] = fleet.ask("gpu", "safe", deadline_seconds=60)["confirmed"]
    figures["dashboard, s"] = median(open_dashboard, fleet)
    before = cpu_seconds(fleet)
    figures["one more run, s"] = statistics.median(timed(train, fleet, f"more-{number}") for number in range(3))
    figures["one more run, agents' CPU s"] = (cpu_seconds(fleet) - before) / 3
    figures["an agent's peak memory, MiB"] = max(map(peak_mib, fleet.nodes.values()))
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, nargs=2, default=[30, 3000])
    parser.add_argument("--days", type=float, default=365)
    parser.add_argument("--idle-seconds", type=float, default=60)
    options = parser.parse_args()
    with ExitStack() as stack:
        fleets = {}
        figures = {}
        for runs in options.runs:
            fleet = fleets[runs] = stack.enter_context(running(HOSTS, **DEFAULTS))
            fill(fleet, runs, options.days)
            figures[runs] = {"the agent's start, s": statistics.median(restart_seconds(fleet) for _ in range(3))}
            fleet.start("gpu")
        time.sleep(FIRST_MS / 1000)
        fleet.until(lambda: is_quiet(fleet), "the first sweep has read all records", 300)
        before = {runs: cpu_seconds(fleet) for runs, fleet in fleets.items()}
        time.sleep(options.idle_seconds)
        for runs, fleet in fleets.items():
            figures[runs]["idle agents, % of a core"] = 100 * (cpu_seconds(fleet) - before[runs]) / options.idle_seconds
        for runs, fleet in fleets.items():
            figures[runs] |= commands(fleet, runs)
    few, many = figures.values()
    print(f"{'runs':30}{options.runs[0]:10}{options.runs[1]:10}     ratio")
    for name in few:
        print(f"{name:30}{few[name]:10.2f}{many[name]:10.2f}{many[name] / max(few[name], 0.001):10.1f}")


if __name__ == "__main__":
    main()
