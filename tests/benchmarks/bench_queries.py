"""Measures the latency of the CLI's queries over the local socket, on an agent with a large manifest.

python tests/benchmarks/bench_queries.py [records]        (default 1,000,000; each with three holdings)
"""

import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from tests.benchmarks.bench_million import RECORDS, START_SECONDS_MAX, fill, processor_seconds

ROUNDS = 15


def main(count: int = RECORDS) -> None:
    where = Path(tempfile.mkdtemp(prefix="spore-questions-"))
    run = f"npz/training/run-{count // 2000:04}"
    try:
        with LocalFleet(where / "fleet", {"a": {"excluded": True}}) as fleet:
            folder = fleet.nodes["a"].folder
            fill(folder / "manifest.db", "a", count)
            fleet._launch(fleet.nodes["a"])
            fleet.until(lambda: fleet._answers("a"), "a answers", START_SECONDS_MAX)
            with Client(folder) as client:
                questions: dict[str, Callable[[], object]] = {
                    "ls of one name": lambda: list(client.rows("ls", glob=f"{run}/batch-500.npz")),
                    "ls of 100 names": lambda: list(client.rows("ls", glob=f"{run}/batch-1*")),
                    "ls of 1,000 names": lambda: list(client.rows("ls", glob=f"{run}/*")),
                    "age": lambda: client.ask("age"),
                    "risk": lambda: client.ask("risk"),
                    "where": lambda: client.ask("where", name=f"{run}/batch-500.npz"),
                    "status": lambda: client.ask("status"),
                    "recommend": lambda: client.ask("recommend"),
                }
                for what, ask in questions.items():
                    before, spent = processor_seconds(fleet, "a"), [_timed(ask) for _ in range(ROUNDS)]
                    used_ms = (processor_seconds(fleet, "a") - before) / ROUNDS * 1e3
                    print(
                        f"{what:20} {min(spent) * 1e3:7.1f} ms at least, {statistics.median(spent) * 1e3:7.1f} median, "
                        f"{used_ms:6.1f} ms of the agent's CPU time",
                        flush=True,
                    )
            with Client(folder) as client:
                began = time.monotonic()
                first = list(islice(client.rows("ls"), 1))
                print(f"ls of everything: the first of {count} names after {(time.monotonic() - began) * 1e3:.0f} ms")
                assert first
    finally:
        shutil.rmtree(where, ignore_errors=True)


def _timed(ask: Callable[[], object]) -> float:
    began = time.perf_counter()
    ask()
    return time.perf_counter() - began


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
