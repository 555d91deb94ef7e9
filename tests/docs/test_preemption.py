"""The preemption reference has the grace periods and variables of the code."""

import re

import pytest

from node.agent.preemption import monitor
from protocol.fleet import OTHER_FLUSH_SECONDS, PROVIDER_FLUSH_SECONDS, WITHOUT_NOTICE
from tests.docs.pages import read

pytestmark = pytest.mark.lint

PAGE = read("reference/preemption.md")


def provider_row(name: str) -> str:
    return next(line for line in PAGE.splitlines() if line.startswith("| ") and f"(`{name}`)" in line)


@pytest.mark.parametrize("provider", sorted(PROVIDER_FLUSH_SECONDS))
def test_each_provider_is_documented_with_its_grace_period(provider: str) -> None:
    assert re.search(rf"\b{PROVIDER_FLUSH_SECONDS[provider]:g} s\b", provider_row(provider))


def test_providers_without_a_notice_and_the_default_grace_period_are_documented() -> None:
    for provider in WITHOUT_NOTICE:
        assert "| none |" in provider_row(provider)
    assert f"else {OTHER_FLUSH_SECONDS:g} s" in PAGE


def test_the_documented_notice_variables_match_the_code() -> None:
    known = {monitor.METADATA_URL, monitor.NOTICE_FILE, monitor.NOTICE_COMMAND, monitor.NOTICE_SECONDS}
    assert set(re.findall(r"^\| `(SPORE_\w+)` \|", PAGE, re.MULTILINE)) == known
