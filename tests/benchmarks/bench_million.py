"""Measures an agent's startup time and memory with a million records, and the time for an empty node to catch up.

    python tests/benchmarks/bench_million.py [records] [manifest to keep]

The default is 1,000,000 records with three holdings each. The rows are written directly into the manifest of `a`, and
then two real agents run.
"""

import os
import shutil
import sqlite3
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from statistics import median

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.cli.demo.local_fleet import CLUSTER, LocalFleet
from protocol.clock import COUNTER_BITS
from protocol.values import MODIFIED, Digest, Holding, Record
from storage.manifest.file import prepare
from storage.manifest.rows import (
    HOLDING_COLUMNS,
    HOLDING_WIDTH,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    holding_row,
    record_row,
)

RECORDS, HOLDERS, BATCH = 1_000_000, 3, 50_000
START_SECONDS_MAX, JOIN_SECONDS_MAX = 600.0, 3_600.0
POLL_SECONDS = 0.1
FIRST_MS = 1_700_000_000_000
MIB = 1 << 20


def digest(number: int) -> Digest:
    """Return a uniformly distributed digest, so that indexes and batches behave as with real hashes."""
    return (number * 0x9E3779B97F4A7C15 % (1 << 64)).to_bytes(8, "big") * 4


def records(count: int) -> Iterator[Row]:
    for number in range(count):
        stamp = (FIRST_MS + number * 10) << COUNTER_BITS
        meta = ((MODIFIED, (FIRST_MS + number * 10) * 1_000_000),)  # like every watched file
        facts = (f"maker-{number % 50}", digest(number), digest(number + 1), 1 << 20)
        yield record_row(Record(name(number), stamp, *facts, meta=meta))


def holdings(count: int) -> Iterator[Row]:
    for number in sorted(range(count), key=digest):  # sorting halves the insert time
        for holder in range(HOLDERS):
            node = f"keeper-{(number + holder * 7) % 100:03}"
            stamp = (FIRST_MS + number * 10 + holder) << COUNTER_BITS
            yield holding_row(Holding(node, node.encode().ljust(16, b"."), digest(number), stamp))


def fill(path: Path, node: str, count: int) -> None:
    prepare(path, CLUSTER, node)
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous=OFF")
        connection.execute("PRAGMA cache_size=-65536")
        for table, columns, width, rows in (
            ("records", RECORD_COLUMNS, RECORD_WIDTH, records(count)),
            ("holdings", HOLDING_COLUMNS, HOLDING_WIDTH, holdings(count)),
        ):
            statement = f"INSERT INTO {table} ({columns}) VALUES ({', '.join('?' * width)})"
            while batch := list(islice(rows, BATCH)):
                connection.execute("BEGIN")
                connection.executemany(statement, batch)
                connection.execute("COMMIT")
        connection.execute("INSERT INTO totals (kind, artifacts, bytes) VALUES ('npz', ?, ?)", (count, count << 20))
        connection.execute("UPDATE facts SET value = '1' WHERE key = 'clean'")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def resident_mib(fleet: LocalFleet, node: str) -> float:
    process = fleet.nodes[node].process
    assert process is not None
    return psutil.Process(process.pid).memory_info().rss / MIB


def processor_seconds(fleet: LocalFleet, node: str) -> float:
    process = fleet.nodes[node].process
    assert process is not None
    times = psutil.Process(process.pid).cpu_times()
    return times.user + times.system


def name(number: int) -> str:
    return f"npz/training/run-{number // 1000:04}/batch-{number % 1000:03}.npz"


def peak_mib(fleet: LocalFleet, node: str) -> float:
    """Return the agent's peak resident memory."""
    process = fleet.nodes[node].process
    assert process is not None
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


@contextmanager
def cluster(count: int, newcomers: int, kept: str = "") -> Iterator[LocalFleet]:
    """Yield a stopped cluster in which only `a` has rows. The manifest at `kept` is filled once and then reused."""
    where = Path(tempfile.mkdtemp(prefix="spore-million-"))
    hosts = {node: {"excluded": True, "provider": node} for node in ("a", *(f"b{n}" for n in range(newcomers)))}
    try:
        with LocalFleet(where, hosts) as fleet:
            path = fleet.nodes["a"].folder / "manifest.db"
            if not (kept and Path(kept).exists()):
                fill(Path(kept or path), "a", count)
            if kept:
                shutil.copyfile(kept, path)
            os.sync()
            yield fleet
    finally:
        shutil.rmtree(where, ignore_errors=True)


def start(fleet: LocalFleet) -> float:
    """Start `a` and return the seconds until it responds."""
    begun = time.monotonic()
    fleet._launch(fleet.nodes["a"])
    fleet.until(lambda: fleet._answers("a"), "a answers", START_SECONDS_MAX)
    return time.monotonic() - begun


def join(fleet: LocalFleet, node: str, count: int) -> dict[str, float]:
    """Start an empty node and measure until it has every row, querying both agents throughout."""
    begun, used, waits = time.monotonic(), processor_seconds(fleet, "a"), {"a": 0.0, node: 0.0}

    def knows_the_last(asked: str) -> bool:
        at = time.monotonic()
        known = fleet.where(asked, name(count - 1)) is not None
        waits[asked] = max(waits[asked], time.monotonic() - at)
        time.sleep(POLL_SECONDS)
        return known

    fleet.start(node)
    fleet.until(lambda: knows_the_last("a") and knows_the_last(node), f"{node} has all", JOIN_SECONDS_MAX)
    figures = {
        "seconds": time.monotonic() - begun,
        "peak MiB": peak_mib(fleet, node),
        "CPU": processor_seconds(fleet, node),
        "CPU of a": processor_seconds(fleet, "a") - used,
        "peak MiB of a": peak_mib(fleet, "a"),
        "slowest answer": waits[node],
        "slowest answer of a": waits["a"],
    }
    assert fleet.ask(node, "status")["artifacts"] == count
    fleet.terminate(node)
    with closing(sqlite3.connect(fleet.nodes[node].folder / "manifest.db")) as connection:
        assert connection.execute("SELECT COUNT(*) FROM holdings").fetchone()[0] == HOLDERS * count
    shutil.rmtree(fleet.nodes[node].folder)
    return figures


def joining(rounds: int) -> list[tuple[str, str, str]]:
    """Return the `bench_targets` row for joining."""
    with cluster(RECORDS, rounds) as fleet:
        start(fleet)
        runs = [join(fleet, f"b{number}", RECORDS) for number in range(rounds)]
    seconds, peak = (median(run[what] for run in runs) for what in ("seconds", "peak MiB"))
    return [
        ("an empty node joins 10⁶ records, 3·10⁶ holdings", "≤ 30 s, ≤ 200 MiB", f"{seconds:.0f} s, {peak:.0f} MiB")
    ]


def main(count: int = RECORDS, kept: str = "") -> None:
    with cluster(count, 1, kept) as fleet:
        size = (fleet.nodes["a"].folder / "manifest.db").stat().st_size / MIB
        print(f"{count} records, {HOLDERS * count} holdings: {size:.0f} MiB", flush=True)
        for which in ("first (every row is folded)", "second (the tail alone is folded)"):
            fleet.terminate("a")
            took, used = start(fleet), processor_seconds(fleet, "a")
            time.sleep(20)  # its first sweep begins after 15 s
            resident = resident_mib(fleet, "a")
            print(f"start, {which}: {took:.1f} s, {used:.1f} s of CPU, {resident:.0f} MiB", flush=True)
        figures = join(fleet, "b0", count)
        print("an empty node joins:", ", ".join(f"{what} {figure:.1f}" for what, figure in figures.items()))


if __name__ == "__main__":
    main(*(int(word) if word.isdigit() else word for word in sys.argv[1:]))  # type: ignore[arg-type]
