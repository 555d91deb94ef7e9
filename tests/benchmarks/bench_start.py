"""The CPU time that an agent and a command need to start, beside the last release.

    python -m tests.benchmarks.bench_start [--rounds 7]

The rounds alternate between the two versions. Each starts a new node whose two peers are running. The second row shows
whether a cost has only moved behind the first answer.
"""

import argparse
import compileall
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import running
from tests.support.clusters.released import PACKAGES, unpacked
from tests.support.paths import ROOT

SPORE = [sys.executable, "-m", "node.cli"]


def cpu_seconds(pid: int) -> float:
    """Return a running process's CPU time, from the clock that clock_getcpuclockid(3) would return."""
    return time.clock_gettime(~pid << 3 | 2)


def command_cpu_seconds(code: Path, *arguments: object) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([*SPORE, *map(str, arguments)], cwd=code, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def wait_for_answer(fleet: LocalFleet, node: str, agent: subprocess.Popen[bytes]) -> None:
    while agent.poll() is None:
        with suppress(CommandError):
            fleet.ask(node, "status")
            return
        time.sleep(0.005)
    raise SystemExit(f"{node} did not start: {fleet.last_lines(node)}")


def measured(fleet: LocalFleet, node: str, code: Path, scratch: Path) -> dict[str, float]:
    folder, file = fleet.nodes[node].folder, scratch / f"{node}.bin"
    file.write_bytes(os.urandom(1 << 20))
    with fleet.nodes[node].log.open("wb") as log:
        agent = subprocess.Popen([*SPORE, "agent", folder], cwd=code, stderr=log)
    try:
        wait_for_answer(fleet, node, agent)
        rows = {"agent, until it answers": cpu_seconds(agent.pid)}
        put = command_cpu_seconds(code, "put", file, "--kind", "model", "--wait", 2, "--timeout", 60, "--dir", folder)
        rows["agent, until a file has two copies"] = cpu_seconds(agent.pid)
        rows["spore put"] = put
        rows["spore get"] = command_cpu_seconds(
            code, "get", f"model/{file.name}", "-o", scratch / node, "--dir", folder
        )
        rows["spore safe"] = command_cpu_seconds(code, "safe", "--deadline", 60, "--dir", folder)
        return rows
    finally:
        agent.kill()
        agent.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    starters = {f"{version}-{number}": {"excluded": True} for number in range(rounds) for version in ("old", "new")}
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}, **starters}
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as name, running(hosts, only=("a", "b")) as fleet:
        codes = {"old": unpacked(Path(name, "released")), "new": ROOT}
        for package in (code / package for code in codes.values() for package in PACKAGES):
            compileall.compile_dir(package, quiet=1)  # as an installation does
        for node in starters:
            version = node.partition("-")[0]
            for row, value in measured(fleet, node, codes[version], Path(name)).items():
                seconds[row][version].append(value)
    for row, values in seconds.items():
        ratio = statistics.median(new / old for old, new in zip(values["old"], values["new"], strict=True))
        old, new = statistics.median(values["old"]), statistics.median(values["new"])
        print(f"{row}: {new:.2f} s of CPU, released {old:.2f} s, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
