"""Rotates through the system tests and the long checks within a time budget. `make nightly` starts it.

    [TEST_LENGTH=0.1] python -m tests.tools.nightly [--minutes M] [--jobs N] [--list] [PREFIX…]

The check whose last run is oldest starts first. No check starts after the budget, but running ones finish: the longest
would otherwise never end. Each length has its own rotation. At the length of `make release-check`, that command's tests
are left out. A PREFIX selects checks by name.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Iterable

from tests import tiers
from tests.support.lengths import LENGTH, RELEASE_LENGTH, scaled
from tests.support.paths import ROOT
from tests.tools.long_checks import PYTEST, RESULTS, Check, Results, run_checks

MINUTES = 480
JOBS = 4  # more than a small machine has cores, because most tests wait for agents
SEEDS = 10_000
TESTS = f"{PYTEST} --step {tiers.NO_STEP}" if LENGTH == RELEASE_LENGTH else PYTEST
CONDA = (
    "make -s .venv/conda/.installed && .venv/conda/bin/python tests/tools/optional_features.py"
    " && .venv/conda/bin/spore demo"
)


def files_with_long_tests() -> list[str]:
    listing = subprocess.run(
        f"{TESTS} --collect-only", shell=True, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False
    )
    if listing.returncode:
        raise SystemExit(f"{listing.stdout}\npytest cannot collect the long tests")
    return sorted({line.partition("::")[0] for line in listing.stdout.splitlines() if "::" in line})


def simulation(name: str, command: str) -> Check:
    """Return a check for a script in this directory. Only a full run is worth the minutes that compiling takes."""
    folder = "$(.venv/bin/python tests/tools/compiled.py)" if LENGTH >= 1 else "."
    return Check(name, f'.venv/bin/python "{folder}"/tests/tools/{command}', runs_alone=True)


def all_checks(test_files: Iterable[str]) -> list[Check]:
    modules = sorted({path.stem for path in (ROOT / "tests/mutants").glob("*.py")} - {"run", "mutant"})
    first_seed = int(time.time()) * SEEDS
    return [
        Check("conda", CONDA),
        Check("fresh-install", ".venv/bin/python -m tests.tools.fresh_install"),
        Check("system", "CI=true make --no-print-directory test-system", runs_alone=True),
        Check("extended", "CI=true make --no-print-directory test-extended", runs_alone=True),
        Check("rollout-short", ".venv/bin/python -m tests.stress.fleet short"),
        Check("rollout", ".venv/bin/python -m tests.stress.fleet full"),
        Check("rollout-upgrade", ".venv/bin/python -m tests.stress.fleet upgrade"),
        *(Check(file.removeprefix("tests/"), f"{TESTS} {file}") for file in test_files),
        *(
            Check(f"mutants/{name}", f".venv/bin/python tests/mutants/run.py --workers 1 --of {name}")
            for name in modules
        ),
        Check("deadlines", f"{PYTEST} --deadlines", runs_alone=True),
        simulation("large", "large_simulations.py large"),
        simulation("figures", "large_simulations.py figures"),
        simulation("seeds", f"seeds.py --count {scaled(SEEDS)} --first {first_seed}"),
    ]


def rotate(checks: Iterable[Check], results: Results, jobs: int, seconds: float) -> list[Check]:
    """Run the oldest checks, and return those that fail. A failed check also waits for its next turn."""
    return run_checks(sorted(checks, key=results.ended_ns), results, jobs, seconds)


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("prefixes", nargs="*", default=[""])
    options.add_argument("--minutes", type=float, default=MINUTES)
    options.add_argument("--jobs", type=int, default=JOBS, help="checks at a time")
    options.add_argument("--list", action="store_true", help="only print each check's last result")
    chosen = options.parse_args()
    results = Results(RESULTS / f"nightly-{LENGTH:g}")
    checks = [check for check in all_checks(files_with_long_tests()) if check.name.startswith(tuple(chosen.prefixes))]
    if not checks:
        options.error("no check has such a name; see --list")
    failed = [] if chosen.list else rotate(checks, results, chosen.jobs, chosen.minutes * 60)
    for check in checks:
        if chosen.list or not results.has_passed(check):
            print(f"{results.last(check):32} {check.name}")
    print(f"{sum(map(results.has_passed, checks))} of {len(checks)} checks passed their last run")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
