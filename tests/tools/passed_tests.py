"""A pytest plugin with which a failed or interrupted run continues with the tests that have not passed."""

from pathlib import Path

import pytest


class PassedTests:
    """Lists the passed tests in a file, and deletes it once all have passed. Workers only read the file.

    If several runs of pytest share the file, the command that starts them deletes it.
    """

    def __init__(self, path: Path, is_worker: bool, is_shared: bool) -> None:
        self._is_shared = is_shared
        self._path = path
        self._is_worker = is_worker
        self._earlier = set(path.read_text().splitlines()) if path.exists() else set()
        self._called: set[str] = set()

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._earlier]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        has_known_fault = hasattr(report, "wasxfail")
        if self._is_worker or not (report.passed or has_known_fault):
            return
        if report.when == "call":
            self._called.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._called:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("a") as file:
                print(report.nodeid, file=file)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._earlier:
            terminalreporter.write_line(f"{len(self._earlier)} tests had passed in an earlier run, and were left out")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._is_worker:
            return
        if self._earlier and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if session.exitstatus == pytest.ExitCode.OK and not self._is_shared:
            self._path.unlink(missing_ok=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--passed", type=Path, help="the file that lists the tests that have passed")
    parser.addoption("--keep-passed", action="store_true", help="keep that file, because further runs share it")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    config.pluginmanager.register(PassedTests(config.option.passed, is_worker, config.option.keep_passed))
