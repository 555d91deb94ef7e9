"""Measures the CPU time of each test, and reports the quick tests that belong in the costly tier.

The report never fails a run, because times depend on the machine. `--costs FILE` writes every test's time.
"""

import json
import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

# Five times the cost at which a test should get the marker `costly`, so that a slower machine reports few others.
QUICK_CPU_SECONDS_MAX = 0.5
REPORTED_MAX = 20


def used_cpu_seconds() -> float:
    """Return the CPU time of this process and of the children that it has waited for."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class CostMeter:
    """Runs in the process that runs the tests, and adds each phase's CPU time to its report."""

    def __init__(self) -> None:
        self._phase_began_at = used_cpu_seconds()

    def pytest_runtest_logstart(self) -> None:
        self._phase_began_at = used_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        now = used_cpu_seconds()
        report.cpu_seconds = now - self._phase_began_at
        self._phase_began_at = now
        return report


class CostReport:
    """Runs in the main process, and sums the phases of each test."""

    def __init__(self, *, names_costly_tests: bool, path: Path | None) -> None:
        self._names_costly_tests = names_costly_tests
        self._path = path
        self._cpu_seconds: Counter[str] = Counter()
        self._wall_seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_seconds[report.nodeid] += getattr(report, "cpu_seconds", 0.0)  # a crashed worker measures nothing
        self._wall_seconds[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._path is not None:
            self._write(self._path)
        costly = [(test, cost) for test, cost in self._cpu_seconds.most_common() if cost > QUICK_CPU_SECONDS_MAX]
        if not costly or not self._names_costly_tests:
            return
        terminalreporter.section(f"{len(costly)} quick tests took more than {QUICK_CPU_SECONDS_MAX} s of CPU time")
        for test, cost in costly[:REPORTED_MAX]:
            terminalreporter.write_line(f"{cost:5.2f}s {test}")
        terminalreporter.write_line("If a test is listed in every run, mark it with `costly`.")

    def _write(self, path: Path) -> None:
        costs = {}
        for test, cpu_seconds in self._cpu_seconds.items():
            costs[test] = {"cpu_seconds": round(cpu_seconds, 3), "wall_seconds": round(self._wall_seconds[test], 3)}
        path.write_text(json.dumps(costs, indent=1, sort_keys=True))
