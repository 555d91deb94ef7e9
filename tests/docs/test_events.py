"""The list of log events matches the events in the source."""

import re

from tests.docs.pages import read, rows
from tests.support.paths import ROOT

SOURCE = "".join(path.read_text() for package in ("node", "protocol") for path in (ROOT / package).rglob("*.py"))
# In every report, the event's name is the argument after the level.
REPORTED = set(re.findall(r'"(?:debug|info|warning|error)",\s*"([a-z_-]+)",\s', SOURCE)) - {"info", "warning", "error"}
COMPUTED = {"deleted", "expired", "external_done", "refused-<reason>"}  # the source builds these names at run time


def test_the_documented_events_are_those_that_the_agent_reports() -> None:
    table = rows(read("reference/metrics-and-events.md"), "event", "meaning")
    assert {event for events, _ in table for event in re.findall(r"[\w<>-]+", events)} == REPORTED | COMPUTED
