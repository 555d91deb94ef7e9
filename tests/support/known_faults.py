"""Marks the assertions that fail because of a fault in docs/known-faults.md.

Unlike pytest's `xfail`, this covers only the assertions, so a test whose set-up breaks still fails.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def known_fault(title: str) -> Iterator[None]:
    """Expect an assertion of the right behavior to fail. `title` is the bold title of the fault's entry."""
    try:
        yield
    except AssertionError:
        return
    pytest.fail(f"The known fault {title!r} did not occur. If it is fixed, remove its entry and keep the assertions.")
