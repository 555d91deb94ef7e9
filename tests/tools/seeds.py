"""Runs simulator seeds that no test pins, in all scenarios. The code determines the seeds. Run it in the checkout.

    python tests/tools/seeds.py [--count N] [--seconds S] [--first SEED | --of-commit] [--workers N]

Each result is appended to a file in build/seeds/, so the same command continues where it was stopped. A change to the
protocol or the simulator gives other seeds and a new file. Prints the command that repeats each failure, and then exits
with 1.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Executor, Future, ProcessPoolExecutor, wait
from hashlib import blake2b
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from simulations import SCENARIOS, Case, run
from tests.tools.compiled import needs_interpreter, run_interpreted

ROOT = Path.cwd()  # the checkout; this file may be its compiled copy
RELEASE_SEEDS = 10_000
FIRST_MIN = 10**9  # above the seeds of the tests and of nightly.py
MAIN_SCENARIOS = ("swarm", "safety", "streams", "shards", "runs", "runs-home")  # these draw their faults from the seed
MAIN_SHARE = 16  # seeds of each main scenario for one of each other scenario
SLOW_SCENARIO, SLOW_SHARE = "broadcast", 10  # one seed takes as long as 50 others
OTHER_SCENARIOS = tuple(name for name in SCENARIOS if name not in (*MAIN_SCENARIOS, SLOW_SCENARIO))
ROTATION = (*(*MAIN_SCENARIOS * MAIN_SHARE, *OTHER_SCENARIOS) * SLOW_SHARE, SLOW_SCENARIO)
PROGRESS_SEEDS = 100

Results = dict[int, str]  # each seed's first violation, or ""


def first_seed(code_hash: str) -> int:
    return FIRST_MIN + int(code_hash[:10], 16)


def scenario_of(seed: int) -> str:
    return ROTATION[seed % len(ROTATION)]


def violation_of(seed: int) -> str:
    if needs_interpreter(scenario_of(seed)):
        return str(run_interpreted("tests.tools.seeds", f"violation_of({seed})"))
    try:
        report = run(scenario_of(seed), seed=seed)
    except Exception:
        return traceback.format_exc().splitlines()[-1]
    if report.passed and report.coverage == 1.0:
        return ""
    return (*report.violations, f"{report.lost} artifacts are lost, and coverage is {report.coverage}")[0]


def results_path(root: Path) -> Path:
    """Return the file for the results of this code, including changes that are not committed."""
    code = blake2b(repr(ROTATION).encode(), digest_size=8)
    for path in sorted(path for package in ("protocol", "simulations") for path in (root / package).rglob("*.py")):
        code.update(path.read_bytes())
    return root / "build" / "seeds" / f"{code.hexdigest()}.jsonl"


def read_results(path: Path) -> Results:
    results: Results = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        try:
            seed, violation = json.loads(line)
        except ValueError:  # the process was killed while it wrote this line
            continue
        results[seed] = violation
    return results


def completed(
    pool: Executor, check: Callable[[int], str], seeds: Iterable[int], workers: int, deadline: float
) -> Iterator[tuple[int, str]]:
    """Yield each seed with its result. No seed starts after the deadline."""
    waiting = iter(seeds)
    running: dict[Future[str], int] = {}
    while True:
        free = workers - len(running) if time.monotonic() < deadline else 0
        running |= {pool.submit(check, seed): seed for seed in islice(waiting, free)}
        if not running:
            return
        for future in wait(running, return_when=FIRST_COMPLETED).done:
            yield running.pop(future), future.result()


def run_seeds(seeds: range, path: Path, execute: Callable[[list[int]], Iterable[tuple[int, str]]]) -> int:
    """Execute the seeds that have no result in `path`. Returns the exit code, for which earlier results count too."""
    results = {seed: violation for seed, violation in read_results(path).items() if seed in seeds}
    for seed, violation in results.items():
        _print_failure(seed, violation)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        for seed, violation in execute([seed for seed in seeds if seed not in results]):
            results[seed] = violation
            file.write(f"\n{json.dumps([seed, violation])}")
            file.flush()
            _print_failure(seed, violation)
            if len(results) % PROGRESS_SEEDS == 0:
                print(f"{len(results)} seeds", flush=True)
    failed = sum(map(bool, results.values()))
    print(f"{len(results)} of {len(seeds)} seeds from {seeds.start} have run, and {failed} failed")
    return 1 if failed else 0


def _print_failure(seed: int, violation: str) -> None:
    if violation:
        print(f"FAILED {Case(scenario_of(seed), seed).command}\n       {violation}", flush=True)


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--count", type=int, default=RELEASE_SEEDS)
    options.add_argument("--seconds", type=float, default=math.inf, help="start no seed after this time")
    options.add_argument("--first", type=int, help="the first seed; by default it is derived from the code")
    options.add_argument("--of-commit", action="store_true", help="derive the seeds from all files of the commit")
    options.add_argument("--workers", type=int, default=os.cpu_count() or 1)
    chosen = options.parse_args()
    first, deadline = chosen.first, time.monotonic() + chosen.seconds
    if chosen.of_commit:
        # The hash of the commit's files stays the same if it is rebased or merged without a change.
        first = first_seed(subprocess.check_output(["git", "rev-parse", "HEAD^{tree}"], cwd=ROOT, text=True))
    elif first is None:
        first = first_seed(results_path(ROOT).stem)
    with ProcessPoolExecutor(chosen.workers, max_tasks_per_child=PROGRESS_SEEDS) as pool:
        return run_seeds(
            range(first, first + chosen.count),
            results_path(ROOT),
            lambda seeds: completed(pool, violation_of, seeds, chosen.workers, deadline),
        )


if __name__ == "__main__":
    sys.exit(main())
