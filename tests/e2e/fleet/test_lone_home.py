"""One node with guests is healthy, sends their alerts, and is never safe to destroy."""

import json
from pathlib import Path

import pytest

from node.agent.dashboard.safety import Evidence
from node.cli.demo.local_fleet import LocalFleet
from node.cli.views.summary import health_lines
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine
from tests.support.servers.webhooks import Webhook, write_settings

pytestmark = pytest.mark.system

SAVES = "head -c 300000 /dev/urandom >$0/results.bin; exit 9"


def assert_is_well(fleet: LocalFleet, *names: str) -> None:
    folder = fleet.nodes["home"].folder
    fleet.until(lambda: health_lines(folder)[0].startswith("all is well"), "all is well")
    fleet.until(lambda: {row["name"] for row in fleet.ask("home", "risk")} == set(names), "all data is listed")
    for words in (["doctor"], ["status"], ["risk"], ["risk", "--cluster"]):
        said = fleet.spore("home", *words).stdout
        assert (said.count("only copy"), "at risk" in said) == (1, False), said
    verdict = Evidence(fleet.ask("home", "status")).verdict(0.0)
    assert (verdict["state"], verdict["lost_count"]) == ("no", len(names))
    assert not json.loads(fleet.spore("home", "safe", "--deadline", "1", "--json", check=False).stdout)["safe"]


@pytest.mark.main
def test_one_home_with_guests_is_a_complete_cluster(tmp_path: Path) -> None:
    (code := tmp_path / "code").mkdir()
    (code / "train.sh").write_text(SAVES)
    with Webhook() as webhook, running({"home": {}}, min_copies=None) as fleet:
        write_settings(fleet.nodes["home"].folder, f"to: {webhook.url}")
        fleet.spore("home", "watch", str(code))
        assert_is_well(fleet, "watch/code")
        fleet.until(lambda: fleet.ask("home", "alerts")["senders"], "home has read its settings")
        token = fleet.spore("home", "token", "--guest", "--write", "run7/*", "--uses", "2").stdout.split()[-1]
        for node, script in (("first", SAVES), ("second", "exit 9")):
            with Machine(tmp_path / node) as pod:
                pod.outputs.mkdir()
                assert pod.join(token, node).run("run7", ["sh", "-c", script, pod.outputs], "--safe-wait", 30) == 9
        fleet.until(lambda: len(webhook.about("run_failed", "run7")) == 2, "both failures are sent")
        stopped = fleet.spore("home", "stop", check=False)
        assert (stopped.returncode, "only copy" in stopped.stderr) == (1, True)
        fleet.wait_end("home")
        fleet.start("home")
        assert_is_well(fleet, "watch/code", "watch/run7")
        assert fleet.ask("home", "status")["survival"]["lost_bytes"] >= 300_000
        assert {alert["event"] for alert in webhook.received} == {"run_failed"}
