"""Runs long checks side by side and records their results, for `make release-check` and `make nightly`."""

import math
import subprocess
import time
import tomllib
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT
from tests.tools.revisions import current_revision

RESULTS = ROOT / "build/checks"
PYTEST = ".venv/bin/pytest -q --tier long"
POLL_SECONDS = 0.05
BEFORE_REVISIONS = " on "  # in a result


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    command: str  # for a shell in the checkout
    runs_alone: bool = False  # it has deadlines, or uses all cores
    passed_list: Path | None = None  # while this file exists, the command continues an earlier run


class Results:
    """A directory with one file per check, which has the check's last result and the revisions on which it ran.

    A result has several revisions if the check continued an earlier run, or if the checkout changed meanwhile.
    """

    def __init__(self, folder: Path, checkout: Path = ROOT) -> None:
        self._folder = folder
        self._checkout = checkout

    def begin(self, check: Check) -> None:
        is_continued = check.passed_list is not None and check.passed_list.exists()
        if not is_continued:
            self._revisions_path(check).unlink(missing_ok=True)
        self._add_revision(check)

    def record(self, check: Check, result: str) -> None:
        self._add_revision(check)
        revisions = dict.fromkeys(self._revisions_path(check).read_text().split())
        self._path(check).write_text(f"{result}{BEFORE_REVISIONS}{' '.join(revisions)}\n")

    def revisions(self, check: Check) -> list[str]:
        """Return the revisions of the last result."""
        return self.last(check).partition(BEFORE_REVISIONS)[2].split()

    def last(self, check: Check) -> str:
        path = self._path(check)
        return path.read_text().strip() if path.exists() else "not run"

    def has_passed(self, check: Check) -> bool:
        return self.last(check).startswith("passed")

    def ended_ns(self, check: Check) -> int:
        path = self._path(check)
        return path.stat().st_mtime_ns if path.exists() else 0

    def _path(self, check: Check) -> Path:
        return self._folder / f"{check.name}.txt"

    def _revisions_path(self, check: Check) -> Path:
        return self._folder / f"{check.name}.revisions"

    def _add_revision(self, check: Check) -> None:
        path = self._revisions_path(check)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            print(current_revision(self._checkout), file=file)


def version_of(root: Path) -> str:
    return tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]


def run_checks(checks: Iterable[Check], results: Results, jobs: int, seconds: float = math.inf) -> list[Check]:
    """Start the checks in order, and return those that fail. No check starts after `seconds`."""
    deadline = time.monotonic() + seconds
    waiting = deque(checks)
    running: dict[Check, tuple[subprocess.Popen[bytes], float]] = {}
    failed = []
    while waiting or running:
        if time.monotonic() >= deadline:
            waiting.clear()
        while waiting and _fit_together([*running, waiting[0]], jobs):
            check = waiting.popleft()
            print(f"\n== {check.name}: started", flush=True)
            results.begin(check)
            process = subprocess.Popen(check.command, shell=True, cwd=ROOT, stdin=subprocess.DEVNULL)
            running[check] = (process, time.monotonic())
        time.sleep(POLL_SECONDS)
        for check, (process, started) in list(running.items()):
            if process.poll() is None:
                continue
            del running[check]
            if process.returncode:
                failed.append(check)
            result = f"{'FAILED' if process.returncode else 'passed'} in {time.monotonic() - started:.0f} s"
            results.record(check, result)
            print(f"\n== {check.name}: {result}", flush=True)
    return failed


def _fit_together(checks: list[Check], jobs: int) -> bool:
    return len(checks) <= (1 if any(check.runs_alone for check in checks) else jobs)
