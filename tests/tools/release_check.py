"""Runs the checks that a release must pass besides CI. `make release-check` starts it.

    python -m tests.tools.release_check [--jobs N] [STEP…]

Without arguments, it runs the steps that this version has not passed. A named step always runs. A failed step does not
stop the others. A step that has failed or was interrupted continues with the tests that have not passed.
The summary shows each step's commits, and names the steps that have passed only on other product code.
"""

import argparse
import shlex
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests import tiers
from tests.support.lengths import RELEASE_LENGTH, VARIABLE
from tests.support.paths import ROOT
from tests.tools.long_checks import PYTEST, RESULTS, Check, Results, run_checks, version_of
from tests.tools.revisions import has_same_product

JOBS = 1  # steps at a time; on two cores, the agents of several steps starve each other
WORKERS = 6  # in all steps together
STEP_WORKERS_MAX = 4  # more trainers than this starve their agents

# Waits, `safe`, a run's flush and the agent's final flush.
LATE_THREADS_FILES = (
    "tests/e2e/runs/test_waiting_jobs.py",
    "tests/e2e/runs/test_shares.py",
    "tests/e2e/runs/test_run_flush_everything.py",
    "tests/e2e/safety/test_safe.py",
    "tests/e2e/safety/test_verifier.py",
    "tests/e2e/fleet/test_lifecycle.py",
)


def _files_of(step: str) -> str:
    return " ".join(str(path.relative_to(ROOT)) for path in tiers.files_of_step(step))


def _results_folder() -> Path:
    return RESULTS / f"release-{version_of(ROOT)}"


def _continuable(name: str, command: str) -> Check:
    """Return a step whose command takes the option `--passed`."""
    passed_list = _results_folder() / f"{name}.passed"
    option = shlex.quote(f"--passed={passed_list}")
    return Check(name, f"{command} {option}", passed_list=passed_list)


def _all_tests() -> Check:
    """Return the step for `make test-all`, whose runs of pytest share one list. With `CI` set, a skipped test fails."""
    passed_list = _results_folder() / "test-all.passed"
    options = shlex.join(["-p", "tests.tools.passed_tests", f"--passed={passed_list}", "--keep-passed"])
    make = shlex.join(["make", "--no-print-directory", "test-all", f"PYTEST_OPTIONS={options}"])
    command = f"CI=true {make} && rm {shlex.quote(str(passed_list))}"
    return Check("test-all", command, runs_alone=True, passed_list=passed_list)


def all_steps(workers: int) -> list[Check]:
    steps = [_all_tests()]
    steps.append(Check("fresh-install", ".venv/bin/python -m tests.tools.fresh_install"))
    # Beside other steps, the seeds use the idle time. Slowing those would waste CPU, because their writers never pause.
    steps.append(_continuable("seeds", "nice -n 19 .venv/bin/python tests/tools/seeds.py"))
    for name in tiers.RELEASE_STEPS:
        options = f"--step {name} -n {workers} --dist worksteal --durations 10 -p tests.tools.passed_tests"
        steps.append(_continuable(name, f"{VARIABLE}={RELEASE_LENGTH} {PYTEST} {options} {_files_of(name)}"))
    # At its full length, because memory levels off only after a quarter of an hour.
    steps.append(Check("memory", f"{PYTEST} tests/stress/chaos/test_busy_fleet_soak.py"))
    late = f".venv/bin/pytest -q --up-to=system --late-threads=new -n {workers} {' '.join(LATE_THREADS_FILES)}"
    steps.append(Check("late-threads", late))
    steps.append(Check("rollout-short", ".venv/bin/python -m tests.stress.fleet short"))
    steps.append(Check("rollout", ".venv/bin/python -m tests.stress.fleet upgrade"))
    notices = f"{PYTEST} --step self-play --deadlines {_files_of('self-play')}"
    steps.append(Check("self-play-notices", notices, runs_alone=True))
    return steps


def due_names(steps: Sequence[Check], results: Results) -> list[str]:
    return [step.name for step in steps if not results.has_passed(step)]


def outdated_names(steps: Iterable[Check], results: Results) -> list[str]:
    """Return the steps that have passed, wholly or partly, on other product code than the checkout's."""
    names = []
    for step in filter(results.has_passed, steps):
        revisions = results.revisions(step)
        is_current = bool(revisions) and all(has_same_product(ROOT, revision) for revision in revisions)
        if not is_current:
            names.append(step.name)
    return names


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("steps", nargs="*")
    options.add_argument("--jobs", type=int, default=JOBS, help="steps at a time")
    chosen = options.parse_args()
    results = Results(_results_folder(), ROOT)
    names = list(dict.fromkeys(chosen.steps)) or due_names(all_steps(WORKERS), results)
    jobs = max(1, min(chosen.jobs, len(names)))
    workers = min(STEP_WORKERS_MAX, WORKERS // jobs)
    steps = {step.name: step for step in all_steps(workers)}
    if not set(names) <= set(steps):
        options.error(f"the steps are {', '.join(steps)}")
    failed = run_checks([steps[name] for name in names], results, jobs)
    print(f"\n== version {version_of(ROOT)}")
    for step in steps.values():
        print(f"{step.name:18} {results.last(step)}")
    if outdated := outdated_names(steps.values(), results):
        print("\nThese steps have passed only on other product code. Repeat those that the changes can affect:")
        print(f'make release-check STEPS="{" ".join(outdated)}"')
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
