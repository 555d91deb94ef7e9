"""The generated pages are current, and the names on them are those that the product and the manual use."""

from typing import get_args

import pytest

from protocol.log_events import LogEvent
from tests.support.paths import ROOT
from tests.tools.reference import FOLDER, PAGES

pytestmark = pytest.mark.lint


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name: str) -> None:
    is_current = PAGES[name]() == (FOLDER / name).read_text()
    assert is_current, "run `python -m tests.tools.reference`"


def test_every_documented_event_is_reported() -> None:
    """The type checker proves the converse."""
    files = [path for package in ("node", "protocol") for path in (ROOT / package).rglob("*.py")]
    source = "".join(path.read_text() for path in files if path.name != "log_events.py")
    assert [event for event in get_args(LogEvent) if f'"{event}"' not in source] == ["refused-<reason>"]
