"""The errors that the troubleshooting page quotes are those that the agent reports."""

import re

import pytest

from tests.docs.pages import read, rows
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint

SOURCES = ("node/peers/sessions/dialer.py", "node/peers/pki/admission.py")


def test_the_quoted_errors_of_an_unreachable_peer_exist() -> None:
    source = "".join((ROOT / path).read_text() for path in SOURCES)
    cells = [first for first, *_ in rows(read("troubleshooting.md"), "the error says")]
    quotes = [quote for cell in cells for quote in re.findall(r"`([^`]+)`", f"`{cell}`")]
    assert len(quotes) > 5
    assert [quote for quote in quotes if quote not in source] == []
