"""Tokens, revocations and `spore config` in a fleet that Ansible manages and that partly runs release 0.2.0."""

import os
import signal
import time
from pathlib import Path

import pytest

from node.agent.enrollment.installed_config import SKEW_SECONDS
from node.cli.demo.local_fleet import LocalFleet, Node
from node.config import HOSTS_FILE_NAME, load_fleet
from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, logged, signalled, started
from tests.support.components.command_line import spore

pytestmark = [pytest.mark.system, pytest.mark.release("upgrades")]


@pytest.mark.slow
def test_a_half_upgraded_fleet_keeps_its_tokens_and_the_file_from_ansible(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path / "code", commit=released.BEFORE_STREAMS)
    with LocalFleet(tmp_path / "fleet", {"a": {}, "old": {"issuer": True}}, ROUTING) as fleet:
        a, files = fleet.folder / "a", [node.folder / HOSTS_FILE_NAME for node in fleet.nodes.values()]

        def status(node: str) -> dict:
            return fleet.ask(node, "status")["config"]

        earlier = released.released_spore(fleet, code, "a", "token", "--ephemeral").strip()
        released.keep_released(fleet, code, "old")
        started(fleet)
        assert spore("join", earlier, fleet.folder / "spot", "--node", "spot").exit_code == 0
        later = fleet.ask("a", "token", ttl_seconds=3600, ephemeral=True)["token"]  # it names both issuers
        released.python(code, "-m", "node.cli", "join", later, str(fleet.folder / "pod"), "--node", "pod")
        assert status("a")["version"] == 0
        assert "upgrade spore on old" in spore("token", "--guest", "--read", "model/*", "--dir", a).stderr

        fleet.nodes["pod"] = Node("pod", fleet.folder / "pod", 0)
        started(fleet, "pod")
        fleet.ask("a", "revoke", node="pod")
        logged(fleet, "old", "the certificate of pod is revoked")
        fleet.kill("pod")
        fleet.until(lambda: spore("remove", "pod", "--dir", a).exit_code == 0, "pod is down", GENEROUS_SECONDS)
        logged(fleet, "old", "pod was permanently removed")

        assert "upgrade old first" in spore("config", "set", "ignore_files", "[logs/*]", "--dir", a).stderr
        assert "running without it: old" in spore("config", "set", "max_relays", "3", "--wait", "1", "--dir", a).stdout
        (alarm,) = fleet.until(lambda: status("a")["alarms"], "a raises the alarm", GENEROUS_SECONDS)
        assert ("upgrade spore on old" in alarm, "config apply" in alarm) == (True, False)

        # A minute later, a playbook installs another file and upgrades the last node.
        for file in files:
            file.write_text(fleet.hosts_file(max_relays=4))
            os.utime(file, (time.time() + SKEW_SECONDS,) * 2)
        signalled(fleet, "a", signal.SIGHUP)
        fleet.terminate("old")
        released.upgrade(fleet, "old")
        started(fleet, "old")
        fleet.until(lambda: status("old")["version"] == 2, "old has read the published version", GENEROUS_SECONDS)
        assert [load_fleet(file).routing.max_relays for file in files] == [4, 4]
        fleet.until(lambda: not status("a")["differing"], "the nodes agree", GENEROUS_SECONDS)
        assert spore("config", "set", "ignore_files", "[logs/*]", "--dir", a).exit_code == 0
        assert spore("config", "set", "max_relays", "5", "--wait", "90", "--dir", a).exit_code == 0
        assert load_fleet(files[1]).routing.max_relays == 5
