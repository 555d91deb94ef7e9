"""Compares spore's data path with alternative tools in one run. `make bench-peers` runs it.

    large     one file: nginx TLS + curl, aria2, rsync over SSH, Syncthing, spore; the bulk path with 1 to 4 streams
    cores     only on request: both agents on one core, then 1, 2, 4, … cores each, then unpinned
    small     many files of 10 KiB: rsync over SSH, Syncthing, spore
    database  a SQLite database with appends and random updates, over 200 Mbit/s: rsync over SSH, spore
    resume    a large file whose receiver is killed halfway
    control   the receiver's API latency during a bulk transfer, and the memory of both agents

Reports the median seconds until fsync has returned on the receiver. The tools run in alternating rounds, and nothing is
asserted. Servers run on loopback or in their own namespaces and are stopped afterwards. `--rounds`, `--mib`, `--files`
and `--db-mib` make the run smaller.
"""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.ipc.client import Client
from node.ipc.errors import CommandError
from tests.benchmarks import peers
from tests.benchmarks.peers import Link, LinkedFleet, Syncthing, cpu_of, fresh, run_checked, synced, wait_until

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
ROUTING = {"min_copies": 1, "settle_seconds": 0.2, "scrub_days": 0, "auto_sync_interval_seconds": 600}
KINDS = {"checkpoint": {"paths": ["checkpoints/*"]}, "npz": {"paths": ["sets/**/*.npz"]}}
PROBE_SECONDS = 0.01
LARGE, CURL, RSYNC = (
    "large: spore agents",
    "large: nginx TLS + curl + sync",
    "large: rsync over ssh (aes128-gcm) + sync",
)
SMALL, RSYNC_SMALL = "small: spore agents", "small: rsync over ssh (aes128-gcm) + sync"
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
        before = f"; plus {self.median(ours, 'ingest'):.2f} s for spore to ingest" if key == "seconds" else ""
        return f"{one / other:.2f} x ({one:.2f} s, {other:.2f} s{before})"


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


def published(fleet: LinkedFleet, place: Callable[[Path], None], count: int = 1) -> dict[str, float]:
    """Measure wall time, CPU time and peak memory from when the receiver may start until everything is durable.

    The receiver is suspended while the sender ingests the files. That time is reported separately as `ingest`.
    """
    receiver, frozen = agent_process(fleet, "b"), time.perf_counter()
    receiver.send_signal(signal.SIGSTOP)
    try:
        place(fleet.nodes["a"].root)
        placed = time.perf_counter()
        while (accepted := fleet.ask("a", "status")["at_risk"]["artifacts"]) < count:
            assert time.perf_counter() - placed < peers.TIMEOUT_SECONDS, "not all files were ingested"
            time.sleep(0.02 + accepted * 1e-5)  # see `_until_durable`
        ingest, sent_bytes = time.perf_counter() - placed, fleet.ask("a", "status")["sent_bytes"]
        name = fleet.ask("a", "risk")[0]["name"] if count == 1 else ""
        cpu, began = cpu_of(*pids(fleet)), time.perf_counter()
    finally:
        receiver.send_signal(signal.SIGCONT)
    # A node that was suspended for long is declared dead, and no transfer starts until the agents reconnect.
    while not fleet.meshed():
        assert time.perf_counter() - frozen < peers.TIMEOUT_SECONDS, "the agents are not connected again"
        time.sleep(0.005)
        later = cpu_of(*pids(fleet)), time.perf_counter()
        if fleet.ask("a", "status")["sent_bytes"] == sent_bytes:
            cpu, began = later
    _until_durable(fleet, name)
    seconds = time.perf_counter() - began
    return {"seconds": seconds, "cpu": cpu_of(*pids(fleet)) - cpu, "rss_mib": peak_mib(fleet), "ingest": ingest}


def _until_durable(fleet: LinkedFleet, name: str) -> None:
    """Wait until nothing is at risk.

    A status request costs more with a larger backlog, so the poll interval grows with it. `flush` is avoided because it
    first scans the whole root, including the files of earlier rounds.
    """
    until = time.monotonic() + peers.TIMEOUT_SECONDS
    if name:
        fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=peers.TIMEOUT_SECONDS)
    while left := fleet.ask("a", "status")["at_risk"]["artifacts"]:
        assert time.monotonic() < until, "it did not become durable"
        time.sleep(0.02 + left * 1e-5)


# --- one large file ---


def large_file(rounds: int) -> list[Target]:
    table, what = Table(), "an existing 1 GiB file, accepted → one receipt"
    with scratch() as base:
        _large_in_turns(table, base, rounds, 1 << 30, aria=False)
    return [
        (f"{what}, beside nginx + curl", "≤ 1.0 x", table.beside(LARGE, CURL)),
        ("the same, beside rsync over ssh", "≤ 0.55 x", table.beside(LARGE, RSYNC)),
        ("the same, CPU time beside nginx + curl", "≤ 1.3 x", table.beside(LARGE, CURL, "cpu")),
    ]


def large(table: Table, base: Path, rounds: int, size: int) -> None:
    _large_in_turns(table, base, rounds, size, aria=True)
    for number in range(rounds):
        _syncthing_large(table, base / f"st{number}", size, 1_000 + number)
    streams(table, base / "streams", rounds, size)


def _large_in_turns(table: Table, base: Path, rounds: int, size: int, aria: bool) -> None:
    source = base / "source"
    with (
        peers.nginx(base / "nginx", source) as (url, nginx_pid),
        peers.sshd(base / "sshd") as daemon,
        agents(base / "agents") as fleet,
    ):
        for number in range(rounds):
            name = f"large{number}"
            fresh(source / name, size, number + 1)
            _curl(table, base, url, name, nginx_pid)
            if aria:
                _aria(table, base, url, name, nginx_pid)
            _rsync_large(table, base, source / name, daemon)
            figures = published(fleet, lambda root, name=name: _take(source / name, root / "checkpoints" / name))  # type: ignore[misc]
            table.add(LARGE, **figures)
            fleet.spore("a", "rm", f"checkpoint/checkpoints/{name}")
            (source / name).unlink()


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
            figures = published(fleet, lambda root, source=source: _take(source, root / "checkpoints" / source.name))  # type: ignore[misc]
            table.add(f"cores: {what}", **figures)
            fleet.spore("a", "rm", f"checkpoint/checkpoints/{source.name}")
            source.unlink()


def _take(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    os.link(source, target)


def _curl(table: Table, base: Path, url: str, name: str, server: int) -> None:
    target, cpu = base / "curl.out", cpu_of(server)
    began, ours = time.perf_counter(), sum(os.times()[2:4])
    run_checked(["curl", "-sS", "--cacert", str(base / "nginx/cert.pem"), "-o", str(target), f"{url}/{name}"])
    synced(target)
    spent = sum(os.times()[2:4]) - ours + cpu_of(server) - cpu
    table.add(CURL, seconds=time.perf_counter() - began, cpu=spent)
    target.unlink()


def _aria(table: Table, base: Path, url: str, name: str, server: int) -> None:
    target, cpu = base / "aria.out", cpu_of(server)
    began, ours = time.perf_counter(), sum(os.times()[2:4])
    command = ["aria2c", "-q", "-x4", "-s4", "--file-allocation=falloc", "--allow-overwrite=true"]
    run_checked(
        [*command, f"--ca-certificate={base}/nginx/cert.pem", "-d", str(base), "-o", target.name, f"{url}/{name}"]
    )
    synced(target)
    spent = sum(os.times()[2:4]) - ours + cpu_of(server) - cpu
    table.add("large: nginx TLS + aria2 -x4 + sync", seconds=time.perf_counter() - began, cpu=spent)
    target.unlink()


def _rsync_large(table: Table, base: Path, source: Path, daemon: Any) -> None:
    target = base / "rsync.out"
    began = time.perf_counter()
    run_checked(["rsync", "-W", "-e", peers.ssh_command(daemon), str(source), f"127.0.0.1:{target}"])
    synced(target)
    table.add(RSYNC, seconds=time.perf_counter() - began)
    target.unlink()


def _syncthing_large(table: Table, folder: Path, size: int, seed: int) -> None:
    roots = (folder / "from", folder / "to")
    fresh(roots[0] / "large", size, seed)
    table.add("large: Syncthing", seconds=syncthing_seconds(folder, roots))
    shutil.rmtree(folder)


def syncthing_seconds(folder: Path, roots: tuple[Path, Path]) -> float:
    with Syncthing(folder, roots) as both:
        both.scan()
        began = time.perf_counter()
        both.go()
        wait_until(both.done, "Syncthing is done", every=0.05)
        return time.perf_counter() - began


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
                table.add(f"large: spore bulk path, {count} stream{'s' * (count > 1)}", seconds=seconds)
    finally:
        pair.close()


# --- many small files ---


def loose_files(rounds: int) -> list[Target]:
    table = Table()
    with scratch() as base:
        _small_in_turns(table, base, rounds, 20_000)
    return [
        (
            "20,000 loose files of 10 KiB, accepted → receipts, beside rsync over ssh",
            "≤ 1.5 x",
            table.beside(SMALL, RSYNC_SMALL),
        )
    ]


def small(table: Table, base: Path, rounds: int, files: int) -> None:
    _small_in_turns(table, base, rounds, files)
    folder = base / "st-small"
    roots = (folder / "from", folder / "to")
    many_files(roots[0], files, 99)
    table.add("small: Syncthing", seconds=syncthing_seconds(folder, roots))


def _small_in_turns(table: Table, base: Path, rounds: int, files: int) -> None:
    """Nothing is deleted until the end, because some file systems create files slowly for minutes after deletions."""
    with peers.sshd(base / "sshd-small") as daemon, agents(base / "agents-small") as fleet:
        for number in range(rounds):
            source = base / f"small{number}"
            many_files(source, files, number)
            target = base / f"small-rsync{number}"
            began = time.perf_counter()
            run_checked(["rsync", "-r", "-W", "-e", peers.ssh_command(daemon), f"{source}/", f"127.0.0.1:{target}/"])
            synced(target)
            table.add(RSYNC_SMALL, seconds=time.perf_counter() - began)

            def place(root: Path, source: Path = source, number: int = number) -> None:
                (root / "sets").mkdir(parents=True, exist_ok=True)
                os.rename(source, root / "sets" / f"set{number}")

            table.add(SMALL, **published(fleet, place, files))


def many_files(folder: Path, files: int, seed: int) -> None:
    chance = Random(seed)
    for number in range(files):
        path = folder / f"{number % 100:02}" / f"{number}.npz"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(chance.randbytes(10 << 10))
    synced(folder)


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

            def place(root: Path, content: Path = content, number: int = number) -> None:
                (root / "checkpoints").mkdir(parents=True, exist_ok=True)
                content.rename(root / "checkpoints" / f"control{number}")

            thread.start()
            try:
                published(fleet, place)
            finally:
                over.set()
                thread.join()
            ordered = sorted(spent[1:])  # the first request waited while the receiver was suspended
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
    table.ratio(LARGE, CURL, "seconds", "at most 1.0")
    table.ratio(LARGE, CURL, "cpu", "at most 1.3")
    table.ratio(LARGE, RSYNC, "seconds", "at most 0.55")
    table.ratio(LARGE, "large: Syncthing", "seconds", "at most 0.5")
    table.ratio(SMALL, RSYNC_SMALL, "seconds", "at most 1.5")
    table.ratio(SMALL, "small: Syncthing", "seconds", "at most 0.1")
    for change, wire in (("_append", "at most 1.05"), ("_update", "at most 0.25")):
        theirs = f"database{change}: rsync over ssh"
        table.ratio(f"database{change}: spore agents", theirs, "wire_mb", wire)
        table.ratio(f"database{change}: spore agents", theirs, "seconds", "at most 1.0")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", default=["large", "small", "database", "resume", "control"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mib", type=int, default=1024, help="size of the large file; resume uses four times this")
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--db-mib", type=int, default=512)
    chosen = parser.parse_args()
    table = Table()
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, {platform.python_version()}")
    with scratch() as base:
        try:
            if "large" in chosen.what:
                large(table, base, chosen.rounds, chosen.mib << 20)
            if "cores" in chosen.what:
                cores(table, base, chosen.rounds, chosen.mib << 20)
            if "small" in chosen.what:
                small(table, base, chosen.rounds, chosen.files)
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
