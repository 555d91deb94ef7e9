"""Runs simulator seeds that no test pins, in all scenarios. Run it in the checkout.

    python tests/tools/seeds.py [--count N] [--first SEED | --of-commit] [--workers N] [--passed FILE]

By default, the project's version determines the seeds. Prints the class of each failure and the command that repeats
and shrinks it. Exits with 1 only if a class blocks a release (simulations/checks/failures.py).
"""

import argparse
import gc
import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from hashlib import blake2b
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from simulations import SCENARIOS, Case
from simulations.checks.failures import Failure
from simulations.reporting.report import report
from simulations.scenarios import build_case
from tests.tools.long_checks import version_of

ROOT = Path.cwd()  # the checkout; this file may be its compiled copy
RELEASE_SEEDS = 1_000
FIRST_MIN = 10**9  # above the seeds of the tests
# These draw their faults from the seed.
MAIN_SCENARIOS = ("swarm", "safety", "streams", "self-play", "shards", "runs", "runs-home", "originals")
MAIN_SHARE = 16  # seeds of each main scenario for one of each other scenario
SLOW_SCENARIO, SLOW_SHARE = "broadcast", 10  # one seed takes as long as 50 others
OTHER_SCENARIOS = tuple(name for name in SCENARIOS if name not in (*MAIN_SCENARIOS, SLOW_SCENARIO))
ROTATION = (*(*MAIN_SCENARIOS * MAIN_SHARE, *OTHER_SCENARIOS) * SLOW_SHARE, SLOW_SCENARIO)
PROGRESS_SEEDS = 100

Findings = dict[str, str]  # the first violation of each class, by the class's value


def first_seed(hex_hash: str) -> int:
    return FIRST_MIN + int(hex_hash[:10], 16)


def first_seed_of_version(version: str) -> int:
    """Return a seed of the slow scenario, which a release's seeds could otherwise miss."""
    seed = first_seed(blake2b(version.encode()).hexdigest())
    return seed - seed % len(ROTATION) + ROTATION.index(SLOW_SCENARIO)


def scenario_of(seed: int) -> str:
    return ROTATION[seed % len(ROTATION)]


def findings_of(seed: int) -> Findings:
    case = Case(scenario_of(seed), seed)
    gc.collect()  # the previous world has cycles, and a run disables the collector
    try:
        world = build_case(case)
        world.run()
        result = report(world, case.scenario, case.command)
    except Exception:
        return {Failure.UNCLASSIFIED.value: traceback.format_exc().splitlines()[-1]}
    if result.lost:
        world.oracle.violation(f"{result.lost} artifacts are lost", Failure.LOSS)
    if result.coverage != 1.0:
        world.oracle.violation(f"coverage is {result.coverage}")
    return {failure.value: line for failure, line in world.oracle.failures.items()}


def print_results(results: Iterable[tuple[int, Findings]]) -> int:
    """Print each failure as it arrives, and then the failing seeds by class. Returns the exit code."""
    failing: dict[Failure, list[int]] = {}
    count = 0
    for count, (seed, findings) in enumerate(results, 1):
        for name, line in findings.items():
            failure = Failure(name)
            failing.setdefault(failure, []).append(seed)
            print(f"{_heading(failure)}: {Case(scenario_of(seed), seed).command}\n       {line}", flush=True)
        if count % PROGRESS_SEEDS == 0:
            print(f"{count} seeds", flush=True)
    print(f"{count} seeds have run, and {len(set().union(*failing.values()))} had a failure")
    for failure, seeds in failing.items():
        print(f"{_heading(failure)}:", ", ".join(f"{scenario_of(seed)} {seed}" for seed in sorted(seeds)))
    return int(any(failure.blocks for failure in failing))


def continued(
    seeds: Iterable[int], passed: Path, run: Callable[[list[int]], Iterable[Findings]]
) -> Iterator[tuple[int, Findings]]:
    """Run the seeds that the file `passed` does not list, and add those without any failure to it."""
    earlier = set(passed.read_text().split()) if passed.exists() else set()
    due = [seed for seed in seeds if str(seed) not in earlier]
    if earlier:
        print(f"{len(earlier)} seeds had passed in an earlier run, and are left out", flush=True)
    passed.parent.mkdir(parents=True, exist_ok=True)
    for seed, findings in zip(due, run(due), strict=True):
        if not findings:
            with passed.open("a") as file:
                print(seed, file=file)
        yield seed, findings


def _heading(failure: Failure) -> str:
    return f"{'FAILED' if failure.blocks else 'not blocking'} ({failure.value})"


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--count", type=int, default=RELEASE_SEEDS)
    options.add_argument("--first", type=int, default=first_seed_of_version(version_of(ROOT)))
    options.add_argument("--of-commit", action="store_true", help="derive the seeds from all files of the commit")
    options.add_argument("--workers", type=int, default=os.cpu_count() or 1)
    options.add_argument("--passed", type=Path, help="a file that lists the passed seeds until all have passed")
    chosen = options.parse_args()
    first = chosen.first
    if chosen.of_commit:
        # The hash of the commit's files stays the same if it is rebased or merged without a change.
        first = first_seed(subprocess.check_output(["git", "rev-parse", "HEAD^{tree}"], cwd=ROOT, text=True))
    seeds = range(first, first + chosen.count)
    print(f"{len(seeds)} seeds from {first}", flush=True)
    gc.freeze()
    with ProcessPoolExecutor(chosen.workers) as pool:
        run = partial(pool.map, findings_of)
        if chosen.passed is None:
            return print_results(zip(seeds, run(seeds), strict=True))
        exit_code = print_results(continued(seeds, chosen.passed, run))
    if exit_code == 0:
        chosen.passed.unlink(missing_ok=True)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
