"""Measures the time from closing a file until it has two receipts, with and without speculative upload.

Each run starts three agents on loopback, writes a watched file at a steady rate, rewrites its header and closes it.
Prints every run and the medians, and asserts only that the copies match the file.
"""

from __future__ import annotations

import argparse
import filecmp
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from node.demo.local_fleet import LocalFleet
from tests.support.agents import running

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


def one_run(speculative: bool, mib: int, bytes_per_second: float, kind: str = "checkpoint") -> float:
    with running(env={"SPORE_GUESSES": str(speculative)}, auto_sync_interval_seconds=None, min_copies=2) as fleet:
        relpath = f"{kind}s/big.pth"
        path = fleet.nodes["a"].root / relpath
        write(path, mib, bytes_per_second)
        seconds = seconds_until_safe(fleet, f"{kind}/{relpath}")
        for node in "bc":
            assert filecmp.cmp(path, fleet.nodes[node].root / relpath, shallow=False)
        return seconds


def safe_after_close(rounds: int) -> list[tuple[str, str, str]]:
    """Return the `bench_targets` rows. Receivers write checkpoints with direct I/O, and models through the cache."""
    runs = [{kind: one_run(True, 1024, 100e6, kind) for kind in KINDS} for _ in range(rounds)]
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
    given = parser.parse_args()
    seconds: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(given.runs):
        for speculative, taken in seconds.items():
            taken.append(one_run(speculative, given.mib, given.mb_per_second * 1e6, given.kind))
            print(
                f"speculative {'on ' if speculative else 'off'}  {taken[-1]:6.2f} s  load {os.getloadavg()[0]:.1f}",
                flush=True,
            )
    on, off = (statistics.median(taken) for taken in seconds.values())
    print(f"{given.mib} MiB at {given.mb_per_second:g} MB/s, from the close to two receipts, medians of {given.runs}:")
    print(f"{on:.2f} s with speculative upload, {off:.2f} s without: {on / off:.2f} of the time")


if __name__ == "__main__":
    main()
