"""Benchmarks three real agents on loopback, with mTLS and real fsyncs. `make bench` runs it.

    latency    time from closing a 1 MiB watched file until two other agents have sent receipts
    puts       10,000 artifacts of 10 KiB in one call: ingested per second, and replicated twice per second
    syncs      the same with 4 ms added to each fsync, which shows the effect of group commit
    trickle    four watched files of 10 KiB per second: CPU time and wake-ups of each agent
    idle       resident memory and CPU use of an idle agent
    strangers  the same with 30,000 files that match no kind in one root, and the time to list them

Prints the medians and the hardware. It asserts nothing.
"""

import argparse
import json
import os
import platform
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.cli.demo.local_fleet import LocalFleet

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}, "c": {"provider": "three"}}
FILES, FILE_BYTES = 10_000, 10 << 10
DELAY_SOURCE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
#define DELAYED(name) int name(int fd) { \\
    static int (*real)(int); if (!real) real = dlsym(RTLD_NEXT, #name); usleep(4000); return real(fd); }
DELAYED(fsync) DELAYED(fdatasync) DELAYED(syncfs)
"""


def latency(folder: Path, samples: int) -> tuple[float, float]:
    """Return the p50 and p99 latency in seconds."""
    with LocalFleet(folder, HOSTS, {"settle_seconds": 0.5}) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "meshed")
        root = fleet.nodes["a"].root / "models"
        root.mkdir(parents=True)
        spent = [_one(fleet, root, number) for number in range(samples + 3)][3:]
    ordered = sorted(spent)
    p99 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
    print(
        f"1 MiB watched file → 2 receipts   p50 {statistics.median(spent) * 1e3:.0f} ms   p99 {p99 * 1e3:.0f} ms   "
        f"max {ordered[-1] * 1e3:.0f} ms   n={len(spent)}"
    )
    return statistics.median(spent), p99


def one_mebibyte(rounds: int) -> list[tuple[str, str, str]]:
    """Return the `bench_targets` row for latency. Each round writes 200 files in a new cluster."""
    p50, p99 = (statistics.median(each) * 1e3 for each in zip(*_rounds(rounds, latency, 200), strict=True))
    return [("1 MiB closed → two receipts, p50 / p99", "≤ 20 / 30 ms", f"{p50:.0f} / {p99:.0f} ms")]


def four_a_second(rounds: int) -> list[tuple[str, str, str]]:
    """Return the `bench_targets` row for CPU use. Each round writes 60 files."""
    shares = " / ".join(f"{statistics.median(each):.1f}" for each in zip(*_rounds(rounds, trickle, 60), strict=True))
    return [("four small files a second: CPU of the origin and of each receiver", "≤ 4% of a core", f"{shares}%")]


def _rounds(rounds: int, measure: Callable[[Path, int], Sequence[float]], files: int) -> Iterator[Sequence[float]]:
    for _ in range(rounds):
        with tempfile.TemporaryDirectory(prefix="spore-bench-") as folder:
            yield measure(Path(folder), files)


def trickle(folder: Path, files: int) -> list[float]:
    """Return each agent's total CPU use in percent of a core, the origin first."""
    with LocalFleet(folder, HOSTS, {}) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "meshed")
        root = fleet.nodes["a"].root / "models"
        root.mkdir(parents=True)
        _write_slowly(root, range(-4, 0))  # warm-up: creates the connections and threads
        pids = [node.process.pid for node in fleet.nodes.values() if node.process]
        before, began = [_scheduled(pid) for pid in pids], time.monotonic()
        _write_slowly(root, range(files))
        used = [_scheduled(pid) - then for pid, then in zip(pids, before, strict=True)]
        shares = [each["ns"] / 1e7 / (time.monotonic() - began) for each in used]
        fleet.ask("a", "wait", name=f"model/models/m{files - 1}.pth", copies=2, timeout_seconds=30)
    for name, share, each in zip(HOSTS, shares, used, strict=True):
        print(
            f"four files a second, agent {name}   {share:.1f}% of a core   {each['runs'] / files:.0f} wake-ups per file"
        )
    return shares


def _write_slowly(root: Path, numbers: range) -> None:
    began = time.monotonic()
    for count, number in enumerate(numbers, 1):
        (root / f"m{number}.pth").write_bytes(os.urandom(FILE_BYTES))
        time.sleep(max(0.0, began + count / 4 - time.monotonic()))


def _scheduled(pid: int) -> Counter[str]:
    """Sum the run time and run count of a process's threads (the first and third fields of `schedstat`)."""
    total = Counter[str]()
    for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with suppress(OSError):
            ns, _, runs = map(int, path.read_text().split())
            total.update(ns=ns, runs=runs)
    return total


def _one(fleet: LocalFleet, root: Path, number: int) -> float:
    """Return the seconds from renaming a file into place until `wait --copies 2` returns."""
    temp_file, name = root / ".part", f"m{number}.pth"
    temp_file.write_bytes(os.urandom(1 << 20))
    began = time.perf_counter()
    temp_file.rename(root / name)
    while True:
        try:
            fleet.ask("a", "wait", name=f"model/models/{name}", copies=2, timeout_seconds=30)
            return time.perf_counter() - began
        except Exception:
            time.sleep(0.001)


def puts(folder: Path, label: str, env: dict[str, str]) -> float:
    with LocalFleet(folder, HOSTS, {}, env=env) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "meshed")
        source = folder / "source"
        source.mkdir()
        for number in range(FILES):
            (source / f"f{number:05}").write_bytes(os.urandom(FILE_BYTES))
        names = [str(path) for path in sorted(source.iterdir())]
        before = sum(sum(psutil.Process(n.process.pid).cpu_times()[:2]) for n in fleet.nodes.values() if n.process)
        put_before = sum(_of_children())
        began = time.perf_counter()
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "node.cli",
                "put",
                *names,
                "--kind",
                "checkpoint",
                "--json",
                "--dir",
                str(fleet.nodes["a"].folder),
            ],
            capture_output=True,
            text=True,
            check=False,
            cwd=Path(__file__).resolve().parents[2],
        )
        accepted = time.perf_counter() - began
        if done.returncode or len(json.loads(done.stdout)) != FILES:
            raise SystemExit(f"put failed: {done.stderr}")
        fleet.until(lambda: fleet.ask("a", "status")["at_risk"]["artifacts"] == 0, "all have two receipts", 300)
        durable = time.perf_counter() - began
        status = fleet.ask("a", "status")
        agents = [psutil.Process(node.process.pid) for node in fleet.nodes.values() if node.process]
        processor = sum(sum(process.cpu_times()[:2]) for process in agents) - before + sum(_of_children()) - put_before
    print(
        f"{FILES} x 10 KiB in one call{label}   accepted {FILES / accepted:.0f}/s   "
        f"two receipts {FILES / durable:.0f}/s   ({accepted:.1f} s, {durable:.1f} s, {processor:.1f} s of CPU "
        f"time in all)  wal {status['wal']}"
    )
    return durable


def _of_children() -> tuple[float, float]:
    """Return the user and system CPU time of the child processes that have exited."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime, used.ru_stime


def idle(folder: Path, seconds: float, strangers: int = 0) -> None:
    with LocalFleet(folder, HOSTS, {}) as fleet:
        second = list(fleet.nodes)[1]
        for number in range(strangers):
            path = fleet.nodes[second].root / f"runs/{number % 30}/{number}.log"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"log")
        fleet.start()
        fleet.until(fleet.meshed, "meshed")
        if strangers:
            fleet.until(lambda: fleet.ask(second, "unprotected")["files"] == strangers, "counted")
            answers = [_seconds(lambda: fleet.ask(second, "unprotected")) for _ in range(9)]
            command = [_seconds(lambda: fleet.spore(second, "risk")) for _ in range(9)]
            both = f"{statistics.median(answers) * 1000:.0f} ms, `spore risk` after {statistics.median(command):.2f} s"
            print(f"{strangers:,} unprotected files in the root of {second}: listed after {both}")
        time.sleep(5)
        processes = {name: psutil.Process(node.process.pid) for name, node in fleet.nodes.items() if node.process}
        before = {name: sum(process.cpu_times()[:2]) for name, process in processes.items()}
        time.sleep(seconds)
        for name, process in processes.items():
            share = (sum(process.cpu_times()[:2]) - before[name]) / seconds * 100
            print(f"idle agent {name}   {process.memory_info().rss / 2**20:.0f} MiB resident   {share:.2f}% of a core")


def _seconds(work: Callable[[], object]) -> float:
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


def delayed_syncs(folder: Path) -> dict[str, str]:
    """Compile a preload library that adds 4 ms to every fsync, and return the environment that loads it."""
    folder.mkdir()
    (folder / "delay.c").write_text(DELAY_SOURCE)
    library = folder / "delay.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", str(library), str(folder / "delay.c"), "-ldl"], check=True)
    return {"LD_PRELOAD": str(library)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", default=["latency", "puts", "syncs", "idle"])
    parser.add_argument("--samples", type=int, default=60)
    chosen = parser.parse_args()
    base = Path(tempfile.mkdtemp(prefix="spore-bench-"))
    print(
        f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, "
        f"Python {platform.python_version()}, no bandwidth limit, three agents on loopback"
    )
    try:
        if "latency" in chosen.what:
            latency(base / "latency", chosen.samples)
        if "puts" in chosen.what or "syncs" in chosen.what:
            plain = puts(base / "puts", "", {})
            if "syncs" in chosen.what and shutil.which("cc"):
                slow = puts(base / "syncs", ", fsync + 4 ms", delayed_syncs(base / "delay"))
                print(f"with 4 ms added to each fsync: {slow / plain:.2f} times as long")
        if "trickle" in chosen.what:
            trickle(base / "trickle", chosen.samples)
        if "idle" in chosen.what:
            idle(base / "idle", 20)
        if "strangers" in chosen.what:
            idle(base / "strangers", 130, strangers=30_000)  # two scans
    finally:
        shutil.rmtree(base, ignore_errors=True)


if __name__ == "__main__":
    main()
