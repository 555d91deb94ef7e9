"""Measures the manifest's size after months of new versions: `python tests/benchmarks/bench_versions.py`.

A thousand names repeatedly get a new version. Three nodes hold each version and retract the previous one. Rows are
deleted as in the core: a replaced record immediately, and retracted holdings after ten minutes. At 20 versions per
second (100 machines, one snapshot every 5 s), ten minutes are 12,000 versions.
"""

import asyncio
import sys
import tempfile
from collections import deque
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from protocol.values import Batch, Holding, Record, Rows
from storage.manifest.manifest import Manifest
from tests.benchmarks.bench_manifest import digest

NAMES, HOLDERS = 1_000, 3
RETAINED_VERSIONS = 12_000  # versions whose retracted holdings are still stored
REPORT_AT = (10_000, 100_000, 1_000_000)


def held(version: int, present: bool) -> list[Holding]:
    stamp = (1 << 57) + 2 * version + (not present)
    return [Holding(f"n{node}", bytes([node] * 16), digest(version), stamp, present) for node in range(HOLDERS)]


def replaced(first: int, before: dict[str, Record], retracted: deque[Holding]) -> Batch:
    """Return the batch that gives every name its next version."""
    records, holdings, gone = [], [], []
    for number in range(NAMES):
        version = first + number
        name = f"game/n{number % 97}/games/{number}.db"
        if name in before:
            gone.append(before[name].key)
            retracted.extend(held(version - NAMES, present=False))
            holdings += held(version - NAMES, present=False)
        before[name] = Record(name, (1 << 57) + 2 * version, f"n{number % 97}", digest(version), digest(version), 1000)
        records.append(before[name])
        holdings += held(version, present=True)
    forgotten = [retracted.popleft().key for _ in range(len(retracted) - RETAINED_VERSIONS * HOLDERS)]
    return Batch(Rows(tuple(records), tuple(holdings)), forget_records=tuple(gone), forget_holdings=tuple(forgotten))


async def play(path: Path) -> None:
    manifest = await Manifest.open(path, cluster="bench", node="n0")
    before: dict[str, Record] = {}
    retracted: deque[Holding] = deque()
    for first in range(0, REPORT_AT[-1], NAMES):
        await manifest.apply([replaced(first, before, retracted)])
        if first + NAMES in REPORT_AT:
            size = sum(file.stat().st_size for file in path.parent.glob("manifest.db*"))
            print(f"{first + NAMES:>9,} versions of {NAMES:,} names: {size / 1e6:.1f} MB", flush=True)
    await manifest.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="spore-versions-") as folder:
        asyncio.run(play(Path(folder) / "manifest.db"))
