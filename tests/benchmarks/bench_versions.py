"""How large a manifest grows in a fleet that plays for months: `python tests/benchmarks/bench_versions.py`.

A thousand names get a new version each, again and again; three nodes hold it and withdraw the one before. Rows go as
the core lets them go: the record of a replaced version at once, what its holders withdrew after ten minutes. At 20
versions a second (a hundred machines, a snapshot each 5 s) those are 12,000 versions. Prints the size of the file.
"""

from __future__ import annotations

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
REMEMBERED = 12_000  # versions whose withdrawn holdings are still there
LOOKS = (10_000, 100_000, 1_000_000)


def held(version: int, present: bool) -> list[Holding]:
    stamp = (1 << 57) + 2 * version + (not present)
    return [Holding(f"n{node}", bytes([node] * 16), digest(version), stamp, present) for node in range(HOLDERS)]


def replaced(first: int, before: dict[str, Record], withdrawn: deque[Holding]) -> Batch:
    """Each name gets its next version."""
    records, holdings, gone = [], [], []
    for number in range(NAMES):
        version = first + number
        name = f"game/n{number % 97}/games/{number}.db"
        if name in before:
            gone.append(before[name].key)
            withdrawn.extend(held(version - NAMES, present=False))
            holdings += held(version - NAMES, present=False)
        before[name] = Record(name, (1 << 57) + 2 * version, f"n{number % 97}", digest(version), digest(version), 1000)
        records.append(before[name])
        holdings += held(version, present=True)
    forgotten = [withdrawn.popleft().key for _ in range(len(withdrawn) - REMEMBERED * HOLDERS)]
    return Batch(Rows(tuple(records), tuple(holdings)), forget_records=tuple(gone), forget_holdings=tuple(forgotten))


async def play(path: Path) -> None:
    manifest = await Manifest.open(path, cluster="bench", node="n0")
    before: dict[str, Record] = {}
    withdrawn: deque[Holding] = deque()
    for first in range(0, LOOKS[-1], NAMES):
        await manifest.apply([replaced(first, before, withdrawn)])
        if first + NAMES in LOOKS:
            size = sum(file.stat().st_size for file in path.parent.glob("manifest.db*"))
            print(f"{first + NAMES:>9,} versions of {NAMES:,} names: {size / 1e6:.1f} MB", flush=True)
    await manifest.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="spore-versions-") as folder:
        asyncio.run(play(Path(folder) / "manifest.db"))
