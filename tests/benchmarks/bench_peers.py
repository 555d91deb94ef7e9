"""Measures parts of spore's data path. `make bench-peers` runs it; `bench_race` has the end-to-end times.

    streams   one large file over the bulk path alone, with 1 to 4 streams
    cores     only on request: both agents on one core, then 1, 2, 4, … cores each, then unpinned
    database  a SQLite database with appends and random updates, over 200 Mbit/s: rsync over SSH, spore
    resume    a large file whose receiver is killed halfway
    control   the receiver's API latency during a bulk transfer, and the memory of both agents

Reports the median seconds until the receiver has synced the data. The tools run in alternating rounds, and nothing is
asserted. Servers run on loopback or in their own namespaces and are stopped afterwards. `--rounds`, `--mib`
and `--db-mib` make the run smaller.
"""

import argparse
import os
import platform
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from tests.benchmarks import peers
from tests.benchmarks.peers import Link, LinkedFleet, cpu_of, fresh, wait_until

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
ROUTING = {"min_copies": 1, "settle_seconds": 0.2, "scrub_days": 0, "auto_sync_interval_seconds": 600}
KINDS = {"checkpoint": {"paths": ["checkpoints/*"]}}
PROBE_SECONDS = 0.01
Target = tuple[str, str, str]  # a `bench_targets` row: description, target, measurement


class Table:
    """Collects measurements by row and prints their medians."""

    def __init__(self) -> None:
        self.rows: dict[str, list[dict[str, float]]] = {}

    def add(self, name: str, **figures: float) -> None:
        self.rows.setdefault(name, []).append(figures)
        print(f"  {name}: " + ", ".join(f"{key} {value:.2f}" for key, value in figures.items()), flush=True)

    def median(self, name: str, key: str) -> float:
        return statistics.median(row[key] for row in self.rows[name] if key in row)

    def show(self) -> None:
        print(f"\n{'':44} {'seconds':>9} {'cpu s':>7} {'MB wire':>9} {'MiB rss':>8}  n")
        for name, rows in self.rows.items():
            cells = []
            for key, width, digits in (("seconds", 9, 2), ("cpu", 7, 2), ("wire_mb", 9, 1), ("rss_mib", 8, 0)):
                known = [row[key] for row in rows if key in row]
                cells.append(f"{statistics.median(known):{width}.{digits}f}" if known else " " * width)
            more = {k for row in rows for k in row} - {"seconds", "cpu", "wire_mb", "rss_mib"}
            rest = "".join(f"  {k} {statistics.median([row[k] for row in rows if k in row]):.3g}" for k in sorted(more))
            print(f"{name:44} {' '.join(cells)}  {len(rows)}{rest}")

    def ratio(self, ours: str, theirs: str, key: str, wanted: str) -> None:
        if ours in self.rows and theirs in self.rows:
            value = self.median(ours, key) / self.median(theirs, key)
            print(f"{key}: {ours} is {value:.2f} x {theirs} (wanted: {wanted})")

    def beside(self, ours: str, theirs: str, key: str = "seconds") -> str:
        """Format the ratio of two medians, followed by the medians themselves."""
        one, other = self.median(ours, key), self.median(theirs, key)
        return f"{one / other:.2f} x ({one:.2f} s, {other:.2f} s)"


@contextmanager
def scratch() -> Iterator[Path]:
    """Install the other tools and yield a temp directory for one measurement."""
    peers.install()
    base = Path(tempfile.mkdtemp(prefix="spore-peers-", dir=os.environ.get("SPORE_BENCH_DIR")))
    try:
        yield base
    finally:
        shutil.rmtree(base, ignore_errors=True)


# --- spore agents ---


def pids(fleet: LinkedFleet) -> list[int]:
    return [node.process.pid for node in fleet.nodes.values() if node.process is not None]


def peak_mib(fleet: LinkedFleet) -> float:
    """Return the higher of the two agents' peak resident memory."""
    found = []
    for pid in pids(fleet):
        with suppress(OSError):
            for process in (pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))):
                text = Path(f"/proc/{process}/status").read_text()
                found += [int(line.split()[1]) / 1024 for line in text.splitlines() if line.startswith("VmHWM")]
    return max(found, default=0.0)


@contextmanager
def agents(folder: Path, link: Link | None = None, **routing: Any) -> Iterator[LinkedFleet]:
    with LinkedFleet(folder, HOSTS, {**ROUTING, **routing}, {"kinds": KINDS}, link=link) as fleet:
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        yield fleet


def agent_process(fleet: LinkedFleet, name: str) -> psutil.Process:
    process = fleet.nodes[name].process
    assert process is not None
    found = psutil.Process(process.pid)
    return next((child for child in found.children(recursive=True) if "python" in child.name()), found)


def moved_in(fleet: LinkedFleet, source: Path, name: str) -> dict[str, float]:
    """Move a finished file into the sender's root, and measure until `spore safe` succeeds."""
    target = fleet.nodes["a"].root / "checkpoints" / name
    target.parent.mkdir(parents=True, exist_ok=True)
    peers.synced(source)
    cpu, began = cpu_of(*pids(fleet)), time.perf_counter()
    source.rename(target)
    peers.until_safe(fleet, "a")
    seconds = time.perf_counter() - began
    return {"seconds": seconds, "cpu": cpu_of(*pids(fleet)) - cpu, "rss_mib": peak_mib(fleet)}


# --- one large file ---


def cores(table: Table, base: Path, rounds: int, size: int) -> None:
    usable = sorted(os.sched_getaffinity(0))
    pinnings = {"both on one core": (usable[:1], usable[:1])}
    for count in (1 << power for power in range((len(usable) // 2).bit_length())):
        pinnings[f"{count} for each"] = (usable[:count], usable[count : 2 * count])
    pinnings[f"both on all {len(usable)}"] = (usable, usable)
    with agents(base / "agents-cores") as fleet:
        for number, (what, pinning) in enumerate(list(pinnings.items()) * rounds):
            for node, allowed in zip("ab", pinning, strict=True):
                for thread in agent_process(fleet, node).threads():  # later threads inherit the affinity
                    with suppress(ProcessLookupError):
                        os.sched_setaffinity(thread.id, allowed)
            source = base / f"cores{number}"
            fresh(source, size, 2_000 + number)
            table.add(f"cores: {what}", **moved_in(fleet, source, source.name))
            fleet.spore("a", "rm", f"checkpoint/checkpoints/{source.name}")


def streams(table: Table, folder: Path, rounds: int, size: int) -> None:
    """Measure the bulk path alone between two processes, with one to four connections."""
    from tests.benchmarks.bench_bulk import Pair

    folder.mkdir()
    pair = Pair(folder)
    try:
        for number in range(rounds):
            for count in range(1, 5):
                content = folder / "content"
                fresh(content, size, 10_000 + number * 4 + count)
                record = pair.hold_file(content, f"model/{number}-{count}")
                seconds, _ = pair.fetch(record, streams=count)
                table.add(f"streams: spore bulk path, {count} stream{'s' * (count > 1)}", seconds=seconds)
    finally:
        pair.close()


# --- resuming after a kill; API latency during a transfer ---


def resume(table: Table, base: Path, rounds: int, size: int) -> None:
    for number in range(rounds):
        folder = base / f"resume{number}"
        folder.mkdir()
        with Link() as link, agents(folder / "agents", link) as fleet:
            content = folder / "content"
            fresh(content, size, 500 + number)
            wire = link.transferred_bytes()
            root = fleet.nodes["a"].root / "checkpoints"
            root.mkdir(parents=True)
            content.rename(root / "large")
            wait_until(lambda: link.transferred_bytes() - wire > size // 2, "half has arrived", every=0.002)  # noqa: B023
            fleet.kill("b")
            at_kill = link.transferred_bytes() - wire
            fleet.start("b")
            up, began = link.transferred_bytes(), time.perf_counter()
            wait_until(lambda: link.transferred_bytes() - up > 1 << 20, "the transfer resumes", every=0.002)  # noqa: B023
            first = time.perf_counter() - began
            fleet.until(lambda: fleet.ask("a", "status")["at_risk"]["artifacts"] == 0, "it is durable", 600)
            total = link.transferred_bytes() - wire
            framing = 1.045  # TCP, IP, Ethernet and TLS overhead of a full frame, including ACKs
            table.add(
                "resume: spore agents, killed at half",
                first_byte_seconds=first,
                killed_at_mb=at_kill / 1e6,
                sent_again_mb=max(0.0, total / framing - size) / 1e6,
                rss_mib=peak_mib(fleet),
            )
        shutil.rmtree(folder)


def control(table: Table, base: Path, rounds: int, size: int) -> None:
    """Measure the latency of the receiver's local API during a bulk transfer."""
    with agents(base / "agents-control") as fleet:
        for number in range(rounds):
            content = base / "content"
            fresh(content, size, 700 + number)
            spent: list[float] = []
            over = threading.Event()
            thread = threading.Thread(target=_probe, args=(fleet, spent, over))
            thread.start()
            try:
                moved_in(fleet, content, f"control{number}")
            finally:
                over.set()
                thread.join()
            ordered = sorted(spent)
            if ordered:
                p99 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
                table.add("control: the receiver's API latency", p99_ms=p99 * 1e3, probes=float(len(ordered)))


def _probe(fleet: LinkedFleet, spent: list[float], over: threading.Event) -> None:
    while not over.wait(PROBE_SECONDS):
        began = time.perf_counter()
        with suppress(CommandError, OSError), Client(fleet.nodes["b"].folder) as client:
            client.ask("peers")
            spent.append(time.perf_counter() - began)


def verdict(table: Table) -> None:
    print()
    for change, wire in (("_append", "at most 1.05"), ("_update", "at most 0.25")):
        theirs = f"database{change}: rsync over ssh"
        table.ratio(f"database{change}: spore agents", theirs, "wire_mb", wire)
        table.ratio(f"database{change}: spore agents", theirs, "seconds", "at most 1.0")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", default=["streams", "database", "resume", "control"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, default=1024, help="size of the large file; resume uses four times this")
    parser.add_argument("--db-mib", type=int, default=512)
    chosen = parser.parse_args()
    table = Table()
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, {platform.python_version()}")
    with scratch() as base:
        try:
            if "streams" in chosen.what:
                streams(table, base / "streams", chosen.rounds, chosen.mib << 20)
            if "cores" in chosen.what:
                cores(table, base, chosen.rounds, chosen.mib << 20)
            if "database" in chosen.what:
                from tests.benchmarks.bench_databases import database

                database(table, base, chosen.rounds, chosen.db_mib << 20)
            if "resume" in chosen.what:
                resume(table, base, chosen.rounds, chosen.mib << 22)
            if "control" in chosen.what:
                control(table, base, chosen.rounds, chosen.mib << 20)
        finally:
            table.show()
            verdict(table)


if __name__ == "__main__":
    main()
