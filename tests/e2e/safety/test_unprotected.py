"""Tests that a real agent reports unprotected files in `risk`, `status` and its metrics."""

import json
import urllib.request

import pytest

from node.cli.demo.local_fleet import free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, running, written

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_an_agent_reports_the_unprotected_files_in_its_root() -> None:
    (port,) = free_ports(1)
    with running({"a": {"metrics_port": port}}) as fleet:
        written(fleet, "a", "models/kept.pth", b"kept")
        for path in ("lightning_logs/version_0/hparams.yaml", "runs/exp/events.out.tfevents.1"):
            written(fleet, "a", path, b"nobody's")
        fleet.until(lambda: fleet.rows("a", "ls"), "the model is accepted", GENEROUS_SECONDS)
        fleet.until(lambda: fleet.ask("a", "status")["unprotected"]["files"] == 2, "both are counted", GENEROUS_SECONDS)
        assert fleet.ask("a", "status")["unprotected"] == {"files": 2, "bytes": 16, "complete": True}
        shown = fleet.spore("a", "risk").stdout
        assert 'lightning-logs: {paths: ["lightning_logs/**"]}' in shown
        assert "kept" not in shown.partition("not protected")[2]
        facts = json.loads(fleet.spore("a", "risk", "--unprotected", "--json").stdout)
        assert [(group["folder"], group["files"]) for group in facts["groups"]] == [("lightning_logs", 1), ("runs", 1)]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            assert "spore_unprotected_files 2.0" in answer.read().decode().splitlines()
