"""Measures the CPU time that running trials cost their home node, and the lag of their output.

    python -m tests.benchmarks.bench_trials [--trials 64] [--machines 8] [--seconds 30]

Each trial is a `spore run` on a guest. It saves once, and then prints and logs ten lines a second. The lag lasts from
printing a batch's first line until the home can read it. It is measured afterwards, because polling costs CPU time.
All machines share this one's cores, which adds to the lag.
"""

import argparse
import json
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.rented import Machine

TRIAL = """
import json, os, sys, time
os.chdir(sys.argv[1])
with open("t", "wb") as file:
    file.write(os.urandom(100_000))
os.rename("t", "step-1.pt")
with open("metrics.jsonl", "a") as log:
    for step in range(10_000):
        line = json.dumps({"step": step, "at": time.time()})
        print(line, flush=True)
        print(line, file=log, flush=True)
        time.sleep(0.1)
"""
ROUTING = {"max_disk_usage_percent": 99, "min_free_disk_percent": 1}
WARM_UP_SECONDS = 15.0
LAG_SECONDS = 15.0
POLL_SECONDS = 0.05
FOLLOWED_MAX = 4


def start_trial(machine: Machine, name: str) -> None:
    script = machine.disk / f"{name}.py"
    script.write_text(TRIAL)
    machine.outputs = machine.disk / name
    machine._log = machine.disk / f"{name}.log"  # each trial reads its own output back from this file
    machine.start(name, [*machine.script(str(script)), machine.outputs])
    machine.heard("step")


def usage_of(processes: list[psutil.Process]) -> tuple[float, int]:
    """Return the CPU seconds and the written bytes so far."""
    cpu_seconds = sum(sum(each.cpu_times()[:2]) for each in processes)
    return cpu_seconds, sum(each.io_counters().write_bytes for each in processes)


def report_costs(groups: dict[str, list[psutil.Process]], seconds: float) -> None:
    before = {name: usage_of(processes) for name, processes in groups.items()}
    time.sleep(seconds)
    for name, processes in groups.items():
        cpu_seconds, written_bytes = usage_of(processes)
        share = (cpu_seconds - before[name][0]) / seconds
        mebibytes = (written_bytes - before[name][1]) / 2**20 * 60 / seconds
        print(f"{name:20} {share:6.1%} of a core, {mebibytes:.0f} MiB written a minute", flush=True)


def report_lag(fleet: LocalFleet, runs: list[str]) -> None:
    positions: dict[str, dict[str, int]] = {}
    lags = []
    until = time.monotonic() + LAG_SECONDS
    while time.monotonic() < until:
        for run in runs:
            pieces = fleet.ask("home", "run_log", run=run, after=positions.get(run))["pieces"]
            lines = "".join(piece["text"] for piece in pieces).splitlines()
            if lines and run in positions:
                lags.append(time.time() - json.loads(lines[0])["at"])
            if lines:
                positions[run] = {piece["session"]: piece["end"] for piece in pieces}
        time.sleep(POLL_SECONDS)
    print(f"output lag           median {statistics.median(lags):.2f} s, at most {max(lags):.2f} s, n={len(lags)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=64)
    parser.add_argument("--machines", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=30)
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spore-trials-")))
        fleet = stack.enter_context(LocalFleet(folder / "fleet", {"home": {}}, ROUTING))
        fleet.start()
        machines = [stack.enter_context(Machine(folder / f"m{number}")) for number in range(options.machines)]
        for machine in machines:
            node = machine.disk.name
            token = fleet.spore("home", "token", "--guest", "--write", f"{node}-*", "--json").stdout
            machine.join(json.loads(token)["token"], node)
        wrappers = {}
        for number in range(options.trials):
            machine = machines[number % len(machines)]
            name = f"{machine.disk.name}-{number}"
            start_trial(machine, name)
            wrappers[name] = psutil.Process(machine.process.pid)
        time.sleep(WARM_UP_SECONDS)
        print(f"{options.trials} trials on {options.machines} guests", flush=True)
        home = fleet.nodes["home"].process
        assert home is not None
        groups = {
            "the home": [psutil.Process(home.pid)],
            "all guests' agents": [psutil.Process(machine.agent.pid) for machine in machines],
            "all `spore run`": list(wrappers.values()),
        }
        report_costs(groups, options.seconds)
        report_lag(fleet, list(wrappers)[:FOLLOWED_MAX])


if __name__ == "__main__":
    main()
