"""Marks the assertions that fail because of a fault in docs/known-faults.md.

Unlike pytest's `xfail`, this covers only the assertions, so a test whose set-up breaks still fails. The test
continues after them. If the rest passes, tests/conftest.py reports the test as `xfailed`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

_occurred: list[str] = []  # the titles of the faults that the running test has met


@contextmanager
def known_fault(title: str) -> Iterator[None]:
    """Expect an assertion of the right behavior to fail. `title` is the bold title of the fault's entry."""
    try:
        yield
    except AssertionError:
        _occurred.append(title)
        return
    pytest.fail(f"The known fault {title!r} did not occur. If it is fixed, remove its entry and keep the assertions.")


def report_as_expected_failure(report: pytest.TestReport) -> None:
    """Turn the report of a passed test into an expected failure, if the test has met a known fault."""
    if report.when == "setup" and report.passed:
        return  # the report of the call includes a fixture's faults
    titles = ", ".join(dict.fromkeys(_occurred))
    _occurred.clear()
    if titles and report.passed:
        report.outcome = "skipped"
        report.wasxfail = f"known fault: {titles}"  # pytest counts a skipped report with this attribute as `xfailed`
