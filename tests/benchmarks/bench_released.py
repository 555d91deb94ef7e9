"""Compares `put` and watched files with the last release: `python tests/benchmarks/bench_released.py [ROUNDS]`."""

import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from tests.support.clusters.released import unpacked  # noqa: E402

FIGURES = {"watched, p50 ms": r"p50 (\d+)", "accepted/s": r"accepted (\d+)/s", "two receipts/s": r"receipts (\d+)/s"}


def measured(code: Path) -> list[int]:
    said = subprocess.check_output(
        [sys.executable, "tests/benchmarks/bench_agents.py", "latency", "puts"], cwd=code, text=True
    )
    return [int(re.findall(pattern, said)[0]) for pattern in FIGURES.values()]


def main(rounds: int = 5) -> None:
    with tempfile.TemporaryDirectory() as folder:
        old = unpacked(Path(folder), "tests")
        runs: dict[Path, list[list[int]]] = {old: [], ROOT: []}
        for number in range(rounds):
            for code in (ROOT, old) if number % 2 else (old, ROOT):
                runs[code].append(measured(code))
                print("now" if code == ROOT else "released", *runs[code][-1], flush=True)
    for index, name in enumerate(FIGURES):
        then, now = ([run[index] for run in each] for each in runs.values())
        print(f"{name}: {statistics.median(now) / statistics.median(then):.2f} x; released {then}, now {now}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
