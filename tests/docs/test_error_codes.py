"""The manual explains every error code, and mentions no code that does not exist."""

import re

from protocol.errors import Code
from tests.docs.pages import read, rows

DOCUMENTED = list(rows(read("reference/error-codes.md"), "code", "meaning", "remedy"))


def test_every_code_is_documented_once() -> None:
    assert sorted(code for code, _, _ in DOCUMENTED) == sorted(Code)


def test_every_code_has_a_meaning_and_a_remedy() -> None:
    assert [code for code, meaning, remedy in DOCUMENTED if not (meaning and remedy)] == []


def test_troubleshooting_lists_only_existing_codes() -> None:
    listed = {code for codes, _ in rows(read("troubleshooting.md"), "codes") for code in re.findall(r"\w+", codes)}
    assert listed
    assert listed <= set(Code)
