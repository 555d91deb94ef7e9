"""Measures the work per GiB that more cores would not speed up, from a closed checkpoint to two durable copies.

For each agent it prints the CPU seconds per GiB in all, those with the GIL held, and those of the busiest thread other
than the event loop. The larger of the last two limits the agent on a machine with many cores and a fast link. All are
CPU times, so other load on the machine changes them little. It needs a C compiler for `gil_sampler.c`.

    watched      one file moved into the root, until `spore safe` succeeds
    file         `spore put --wait` of one file from outside the root
    checkpoint   the same for a directory of eight files
    run          `spore run` of a program that moves a directory of two files into its output directory
"""

import argparse
import os
import struct
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil

from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks import peers
from tests.benchmarks.bench_race import cache, large_file, until_idle
from tests.support.clusters.agents import process_id

HOSTS = {name: {"provider": name} for name in "abc"}
COUNTERS = struct.Struct("=QQ")  # of gil_sampler.c

Work = Callable[[], object]


class Spent(NamedTuple):
    cpu_seconds: float
    gil_seconds: float
    thread_seconds: float


def put(fleet: LocalFleet, source: Path) -> Work:
    cache(source)
    return lambda: fleet.spore("a", "put", str(source), "--kind", "checkpoint", "--wait", "2", "--timeout", "280")


def watched(fleet: LocalFleet, base: Path, size: int) -> Work:
    source, folder = large_file(base / "w.bin", size), fleet.nodes["a"].root / "checkpoints"
    folder.mkdir(parents=True, exist_ok=True)
    return lambda: (source.rename(folder / source.name), peers.until_safe(fleet, "a"))


def checkpoint(fleet: LocalFleet, base: Path, size: int) -> Work:
    for number in range(8):
        large_file(base / f"step-1/part-{number}.bin", size // 8)
    return put(fleet, base / "step-1")


def run(fleet: LocalFleet, base: Path, size: int) -> Work:
    large_file(base / "saved/pytorch_model.bin", size // 4)
    large_file(base / "saved/optimizer.pt", size * 3 // 4)
    (base / "saved/trainer_state.json").write_text('{"global_step": 100}')
    spore = fleet.command("a", "run")[:-2]
    options = ["--name", "large", "--dir", f"{base}/outputs", "--wait", "280"]
    command = [*spore, *options, "--", "mv", f"{base}/saved", f"{base}/outputs/checkpoint-100"]
    return lambda: peers.run_checked(command, env={**os.environ, "SPORE_DIR": str(fleet.nodes["a"].folder)})


ROWS: dict[str, Callable[[LocalFleet, Path, int], Work]] = {
    "watched": watched,
    "file": lambda fleet, base, size: put(fleet, large_file(base / "w.bin", size)),
    "checkpoint": checkpoint,
    "run": run,
}


def spent(base: Path, pid: int) -> Spent:
    gil_microseconds, thread_microseconds = COUNTERS.unpack((base / str(pid)).read_bytes())
    return Spent(sum(psutil.Process(pid).cpu_times()[:2]), gil_microseconds / 1e6, thread_microseconds / 1e6)


def peak_mib(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) // 1024


def measure(base: Path, row: str, gib: float) -> None:
    sampler, source = base / "sampler.so", Path(__file__).with_name("gil_sampler.c")
    peers.run_checked(["cc", "-D_GNU_SOURCE", "-O2", "-shared", "-fPIC", "-o", str(sampler), str(source)])
    with LocalFleet(base / "fleet", HOSTS, env={"LD_PRELOAD": str(sampler), "GIL_SAMPLES": str(base)}) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        work = ROWS[row](fleet, base, int(gib * 2**30))
        pids = {name: process_id(fleet, name) for name in HOSTS}
        until_idle(list(pids.values()))
        before = {name: spent(base, pid) for name, pid in pids.items()}
        began = time.perf_counter()
        work()
        print(f"{row}: {gib:g} GiB in {time.perf_counter() - began:.1f} s; seconds per GiB:")
        for name, pid in pids.items():
            after = spent(base, pid)
            cpu = (after.cpu_seconds - before[name].cpu_seconds) / gib
            gil = (after.gil_seconds - before[name].gil_seconds) / gib
            figures = f"CPU {cpu:.2f}, GIL {gil:.2f}, busiest thread {after.thread_seconds / gib:.2f}"
            print(f"  {'origin' if name == 'a' else 'receiver':8} {figures}; {peak_mib(pid)} MiB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help="all by default")
    parser.add_argument("--gib", type=float, default=4.0)
    options = parser.parse_args()
    if unknown := [row for row in options.rows if row not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; there are {', '.join(ROWS)}")
    for row in options.rows or ROWS:
        with tempfile.TemporaryDirectory(prefix="spore-serial-", dir=os.environ.get("SPORE_BENCH_DIR")) as base:
            measure(Path(base), row, options.gib)


if __name__ == "__main__":
    main()
