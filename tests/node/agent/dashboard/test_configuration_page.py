"""The dashboard's invitation and its alarm about differing hosts files, in Chromium."""

import signal

import pytest

from node.config import HOSTS_FILE_NAME
from node.peers.pki.tokens import parse_token
from tests.support.clusters.agents import running, signalled
from tests.support.programs.browser import browser, chromium

pytestmark = [pytest.mark.processes, pytest.mark.skipif(chromium() is None, reason="chromium is not installed")]


def test_the_dashboard_offers_an_invitation_and_names_a_node_that_differs() -> None:
    with running({"a": {}, "b": {}}) as fleet, browser() as chrome, chrome.tab(fleet.ask("a", "page")["url"]) as tab:
        tab.says("#fleet", "2 up")
        tab.press("#fleet", "Add a machine…")
        assert fleet.ask("a", "tokens") == []
        tab.press("#confirm", "Create the command")
        tab.says("#confirm", "spore join spore1-")
        token = parse_token(tab.text("#confirm code.block").split()[2])
        assert [(row["id"], row["uses"]) for row in fleet.ask("a", "tokens")] == [(token.token_id, 1)]
        (fleet.nodes["b"].folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(max_relays=1))
        signalled(fleet, "b", signal.SIGHUP)
        tab.says("#alarms", "hosts file differs on b")
        assert tab.faults() == []
