"""Measures each feature through each interface, at a usual size and at ten times that. Prints a table, worst first.

    python -m tests.benchmarks.bench_interfaces [--seed 1] [--scale 1] [--rounds 3] [--list] [ROW ...]

A row is named `SCENE INTERFACE TEXT`. ROW selects the names that contain it, as in `database` or 'cli safe'.
README.md describes the method, and `interface_rows` lists the rows. Exits 1 if a row could not be measured.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from random import Random
from statistics import median_low
from typing import NamedTuple

from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.benchmarks.bench_busy_fleet import rounded
from tests.benchmarks.bench_many_runs import DEFAULTS, FIRST_SCREEN, peak_mib
from tests.benchmarks.interface_rows import ROWS, Row
from tests.benchmarks.interface_scenes import HOSTS, KINDS, MIB, SCENES, Stage
from tests.benchmarks.peers import run_checked
from tests.support.clusters.agents import running
from tests.support.components.dashboards import Visitor
from tests.support.paths import ROOT

FACTORS = (1, 10)
QUIET_SECONDS = 0.1
QUIET_SHARE = 0.1  # of a core, for both agents
SETTLE_SECONDS_MAX = 30.0
REPEAT_SECONDS = 1.5  # a row gets no further round once it has taken this long
NOISE_SECONDS = 0.05  # added to both sizes before they are divided, as is the next
NOISE_MB = 1.0

# Runs a command and prints its costs. Linux would count the memory of a larger parent as the command's peak.
LAUNCHER = """
import json, os, sys
silence = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
pid = os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ, file_actions=silence)
os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
read_bytes = int(open(f"/proc/{pid}/io").read().split()[1])
_, status, usage = os.wait4(pid, 0)
print(json.dumps([os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime, read_bytes, usage.ru_maxrss]))
"""


class Usage(NamedTuple):
    cpu_seconds: float = 0.0
    read_mb: float = 0.0
    peak_mib: float = 0.0


@dataclass(frozen=True, slots=True)
class Cost:
    command_seconds: float
    agents_seconds: float
    read_mb: float
    command_mib: float
    agent_mib: float

    @property
    def cpu_seconds(self) -> float:
        return self.command_seconds + self.agents_seconds


def agents_usage(fleet: LocalFleet, names: Iterable[str] = HOSTS) -> dict[int, Usage]:
    """Return each agent's totals by its process id, with the child processes that have ended."""
    found = {}
    for name in names:
        node = fleet.nodes[name]
        pid = node.process.pid
        own_seconds = time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3); /proc counts only hundredths
        children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        children_seconds = sum(map(int, children_ticks)) / os.sysconf("SC_CLK_TCK")
        read_bytes = int(Path(f"/proc/{pid}/io").read_text().split()[1])
        found[pid] = Usage(own_seconds + children_seconds, read_bytes / 1e6, peak_mib(node))
    return found


def used_between(before: dict[int, Usage], after: dict[int, Usage]) -> Usage:
    """Sum up the agents' costs. An agent that was restarted counts from its start."""
    pairs = [(before.get(pid, Usage()), usage) for pid, usage in after.items()]
    cpu_seconds = sum(late.cpu_seconds - early.cpu_seconds for early, late in pairs)
    read_mb = sum(late.read_mb - early.read_mb for early, late in pairs)
    return Usage(cpu_seconds, read_mb, max(usage.peak_mib for usage in after.values()))


def settle(fleet: LocalFleet) -> None:
    """Wait until the agents have finished the work that a step has left to them."""
    until = time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < until:
        before = agents_usage(fleet)
        time.sleep(QUIET_SECONDS)
        if used_between(before, agents_usage(fleet)).cpu_seconds < QUIET_SHARE * QUIET_SECONDS:
            return
    print("the agents are still busy, which adds to the figures", file=sys.stderr)


def run_program(stage: Stage, row: Row, arguments: Sequence[str]) -> Usage:
    env = {**os.environ, **stage.fleet.env, "SPORE_DIR": str(stage.fleet.nodes[row.node].folder)}
    env["PYTHONPATH"] = f"{ROOT}:{ROOT / 'client'}"
    command = [sys.executable, "-IS", "-c", LAUNCHER, sys.executable, *arguments]
    done = run_checked(command, env=env, cwd=stage.fleet.folder, stdin=subprocess.DEVNULL)
    code, cpu_seconds, read_bytes, peak_kib = json.loads(done.stdout)
    assert code in row.codes, f"exit code {code}: {done.stderr[-300:]}"
    return Usage(cpu_seconds, read_bytes / 1e6, peak_kib * 1024 / MIB)


def request_dashboard(stage: Stage, node: str, request: str) -> None:
    """Open the dashboard, send one request and close it again, so that no response is cached and no refresh follows."""
    visitor = Visitor(stage.fleet.ask(node, "page")["url"])
    try:
        if request.startswith("{"):
            answer = visitor.ask(**json.loads(request))
            assert "error" not in answer, answer
            return
        with visitor.response(*request.split()) as response:
            assert response.status == 200, response.read()
            missing = set(FIRST_SCREEN) if request.endswith("/stream") else set()
            while missing:
                missing.discard(next(response))
    finally:
        stage.fleet.ask(node, "page", close=True)


def perform(stage: Stage, row: Row, text: str) -> Usage:
    """Call the feature, and return the costs of the command or the Python program, if there is one."""
    match row.interface:
        case "cli":
            return run_program(stage, row, ["-m", "node.cli", *shlex.split(text)])
        case "python":
            module = "spore.ranges" if "spore.ranges" in text else "spore"
            return run_program(stage, row, ["-c", f"import {module}; {text}"])
        case "dashboard":
            request_dashboard(stage, row.node, text)
        case _:
            row.step(stage)
    return Usage()


def measure_once(stage: Stage, row: Row) -> Cost:
    fleet = stage.fleet
    if row.before is not None:
        row.before(stage)
        settle(fleet)
    number = next(stage.numbers)
    text = row.text.format(source=stage.source, out=fleet.folder / f"out-{number}", n=number, **stage.names)
    for node in fleet.nodes.values():
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")  # resets the peak memory
    before = agents_usage(fleet, row.agents)
    command = perform(stage, row, text)
    settle(fleet)
    agents = used_between(before, agents_usage(fleet, row.agents))
    read_mb = command.read_mb + agents.read_mb
    return Cost(command.cpu_seconds, agents.cpu_seconds, read_mb, command.peak_mib, agents.peak_mib)


def measure(stage: Stage, row: Row, rounds: int) -> Cost:
    """Return the medians of a row's rounds."""
    until = time.monotonic() + REPEAT_SECONDS
    costs = [measure_once(stage, row)]
    while len(costs) < rounds and time.monotonic() < until:
        costs.append(measure_once(stage, row))
    return Cost(*map(median_low, zip(*map(astuple, costs), strict=True)))


def name_of(scene: str, row: Row) -> str:
    text = re.sub(r"\{(\w+)\}", lambda found: found[1].upper(), row.text)
    return f"{scene} {row.interface} {text.format()}"


def size_of(scene: str, scale: float) -> int:
    return max(1, round(SCENES[scene].usual * scale))


def measure_scene(scene: str, size: int, rows: Sequence[Row], options: argparse.Namespace) -> dict[Row, Cost]:
    """Return the costs of the rows that could be measured, on a new fleet with the default settings."""
    costs = {}
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running(HOSTS, {"kinds": KINDS}, env=env, min_copies=1, **DEFAULTS) as fleet, ExitStack() as stack:
        began = time.monotonic()
        stage = Stage(fleet, size, Random(f"{options.seed} {scene}"), stack)
        SCENES[scene].fill(stage)
        settle(fleet)
        print(f"{scene}: {size:,} {SCENES[scene].unit} after {time.monotonic() - began:.0f} s", file=sys.stderr)
        for row in rows:
            try:
                costs[row] = measure(stage, row, options.rounds)
                print(f"  {name_of(scene, row)}: {' | '.join(cells(costs[row]))}", file=sys.stderr)
            except (Exception, SystemExit) as error:  # the other rows are still worth their set-up
                print(f"  {name_of(scene, row)} FAILED: {error!r}", file=sys.stderr)
        for name in fleet.nodes:  # a final flush would only take time
            with suppress(subprocess.TimeoutExpired):
                fleet.kill(name)
    return costs


def growth(usual: Cost, large: Cost) -> float:
    """Return the factor by which the CPU time or the bytes read have grown, whichever is higher."""
    cpu = (large.cpu_seconds + NOISE_SECONDS) / (usual.cpu_seconds + NOISE_SECONDS)
    reads = (large.read_mb + NOISE_MB) / (usual.read_mb + NOISE_MB)
    return max(cpu, reads)


def cells(cost: Cost) -> tuple[str, str, str]:
    cpu = f"{cost.command_seconds:.2f} + {cost.agents_seconds:.2f}"
    return cpu, rounded(cost.read_mb), f"{cost.command_mib:.0f} + {cost.agent_mib:.0f}"


def print_table(results: Sequence[tuple[str, Row, Cost, Cost]]) -> None:
    print("| scene | interface | operation | growth | allowed | CPU seconds | MB read | peak MiB |")
    print("|---|---|---|---:|---:|---|---|---|")
    for scene, row, usual, large in sorted(results, key=lambda each: -growth(*each[2:]) / each[1].allowed):
        text = name_of(scene, row).split(" ", 2)[2]
        operation = text if row.interface == "files" else f"`{text}`"
        figures = ["; ".join(pair) for pair in zip(cells(usual), cells(large), strict=True)]
        line = [scene, row.interface, operation, f"{growth(usual, large):.1f}", str(row.allowed), *figures]
        print("|", " | ".join(line), "|")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=[""], metavar="ROW", help="a part of a row's name; all by default")
    parser.add_argument("--seed", type=int, default=1, help="of the content, and of the names that are looked up")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the sizes of all scenes")
    parser.add_argument("--rounds", type=int, default=3, help="of a quick row; the table has the medians")
    parser.add_argument("--list", action="store_true", help="only print the names of the selected rows")
    return parser.parse_args()


def select(parts: Sequence[str]) -> dict[str, list[Row]]:
    """Return the selected rows by scene. The name of a scene selects only that scene."""

    def matches(part: str, scene: str, row: Row) -> bool:
        return part == scene if part in SCENES else part in name_of(scene, row)

    for part in parts:
        if not any(matches(part, scene, row) for scene, rows in ROWS.items() for row in rows):
            raise SystemExit(f"no row matches {part!r}; --list prints their names")
    chosen = {scene: [row for row in ROWS[scene] if any(matches(p, scene, row) for p in parts)] for scene in ROWS}
    return {scene: rows for scene, rows in chosen.items() if rows}


def main() -> None:
    options = parse_options()
    selected = select(options.rows)
    if options.list:
        print(*(name_of(scene, row) for scene, rows in selected.items() for row in rows), sep="\n")
        return
    results = []
    failed = []
    for scene, rows in selected.items():
        usual, large = (
            measure_scene(scene, factor * size_of(scene, options.scale), rows, options) for factor in FACTORS
        )
        results += [(scene, row, usual[row], large[row]) for row in rows if row in usual and row in large]
        failed += [name_of(scene, row) for row in rows if row not in usual or row not in large]
    sizes = ", ".join(f"{scene} {size_of(scene, options.scale):,} {SCENES[scene].unit}" for scene in selected)
    print(f"Seed {options.seed}. Usual sizes: {sizes}. Cells have `usual; ten times`, and `command + agents`.\n")
    print_table(results)
    if failed:
        raise SystemExit(f"not measured: {', '.join(failed)}")


if __name__ == "__main__":
    main()
