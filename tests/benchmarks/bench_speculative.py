"""Measures the time from closing a file until it has two receipts, with and without speculative upload.

Each run starts agents on loopback, writes a watched file at a steady rate, rewrites its header and closes it.
Prints every run and the medians, with the bytes that the origin has sent as a multiple of the file. Asserts only that
the copies match the file.
"""

import argparse
import filecmp
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import holders, running

MIB = 1 << 20
KINDS = ("checkpoint", "model")


def write(path: Path, mib: int, bytes_per_second: float) -> None:
    block, began = bytearray(os.urandom(MIB)), time.monotonic()
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb", buffering=0) as file:
        for count in range(1, mib + 1):
            block[:16] = os.urandom(16)  # makes every chunk unique
            file.write(block)
            time.sleep(max(0.0, began + count * MIB / bytes_per_second - time.monotonic()))
        file.seek(0)
        file.write(b"header")


def seconds_until_safe(fleet: LocalFleet, name: str) -> float:
    closed = time.monotonic()
    while not ((facts := fleet.where("a", name)) and facts["durable"]):
        assert time.monotonic() - closed < 300, "it did not become durable"
        time.sleep(0.02)
    return time.monotonic() - closed


def one_run(
    speculative: bool, mib: int, bytes_per_second: float, kind: str = "checkpoint", nodes: int = 3
) -> tuple[float, float]:
    """Return the seconds from the close to two receipts, and the origin's egress once every copy exists."""
    hosts, env = {name: {"provider": name} for name in "abcdefgh"[:nodes]}, {"SPORE_GUESSES": str(speculative)}
    with running(hosts, env=env, auto_sync_interval_seconds=None, min_copies=2) as fleet:
        relpath = f"{kind}s/big.pth"
        path, name = fleet.nodes["a"].root / relpath, f"{kind}/{relpath}"
        write(path, mib, bytes_per_second)
        seconds = seconds_until_safe(fleet, name)
        fleet.until(lambda: kind != "model" or len(holders(fleet, "a", name)) == nodes, "every node has the model", 300)
        for node in holders(fleet, "a", name) - {"a"}:
            assert filecmp.cmp(path, fleet.nodes[node].root / relpath, shallow=False)
        return seconds, fleet.ask("a", "status")["sent_bytes"] / (mib * MIB)


def safe_after_close(rounds: int) -> list[tuple[str, str, str]]:
    """Return the `bench_targets` rows. Receivers write checkpoints with direct I/O, and models through the cache."""
    runs = [{kind: one_run(True, 1024, 100e6, kind)[0] for kind in KINDS} for _ in range(rounds)]
    whats = ("1 GiB written at 100 MB/s, then closed → two receipts: a checkpoint", "the same: a model")
    taken = ([run[kind] for run in runs] for kind in KINDS)
    return [
        (what, "≤ 1.0 s", f"{statistics.median(seconds):.2f} s (at most {max(seconds):.2f} s)")
        for what, seconds in zip(whats, taken, strict=True)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--mb-per-second", type=float, default=100.0)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--kind", choices=KINDS, default=KINDS[0])
    parser.add_argument("--nodes", type=int, choices=range(3, 9), default=3)
    given = parser.parse_args()
    runs: dict[str, list[tuple[float, float]]] = {"on": [], "off": []}
    for _ in range(given.runs):
        for mode, taken in runs.items():
            taken.append(one_run(mode == "on", given.mib, given.mb_per_second * 1e6, given.kind, given.nodes))
            seconds, egress = taken[-1]
            print(
                f"speculative {mode:3} {seconds:6.2f} s  egress {egress:.2f} x  load {os.getloadavg()[0]:.1f}",
                flush=True,
            )
    print(f"{given.mib} MiB at {given.mb_per_second:g} MB/s, medians of {given.runs}:")
    for mode, taken in runs.items():
        seconds, egress = map(statistics.median, zip(*taken, strict=True))
        print(f"speculative {mode:3} {seconds:.2f} s from the close to two receipts; the origin sent {egress:.2f} x")


if __name__ == "__main__":
    main()
