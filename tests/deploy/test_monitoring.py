"""Tests that the generated Prometheus files match the hosts file and use only existing metrics."""

import importlib.util
import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from node.agent.health.metrics import GAUGES, PROBLEM, RUN_GAUGES, UNDELIVERED
from node.config import parse_fleet
from tests.support.clusters.agents import tool
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

SPECIFICATION = importlib.util.spec_from_file_location("generate", ROOT / "deploy/monitoring/generate.py")
assert SPECIFICATION is not None
assert SPECIFICATION.loader is not None
generate = importlib.util.module_from_spec(SPECIFICATION)
SPECIFICATION.loader.exec_module(generate)

HOSTS = """
cluster: fleet
sync_routing: {ephemeral_hosts: [spot-*]}
hosts:
  a: {address: 10.0.0.1:7946, provider: hetzner, region: fsn1, role: training, issuer: true}
  spot-1: {address: 10.0.0.2:7946, advertise: 203.0.113.5:40001}
  odd_name: {address: 10.0.0.3:7946}
  home: {}
"""


def files(folder: Path) -> dict[str, str]:
    generate.write(parse_fleet(HOSTS), folder, Path("/var/lib/spore/identity"))
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.main
def test_every_reachable_node_is_scraped_under_its_own_name(tmp_path: Path) -> None:
    jobs = yaml.safe_load(files(tmp_path)["spore-scrape.yml"])["scrape_configs"]
    assert [job["job_name"] for job in jobs] == ["spore/a", "spore/odd_name", "spore/spot-1"]
    assert jobs[0]["tls_config"] == {
        "ca_file": "/var/lib/spore/identity/ca.pem",
        "cert_file": "/var/lib/spore/identity/node.pem",
        "key_file": "/var/lib/spore/identity/node.key",
        "server_name": "a",
    }
    assert jobs[1]["tls_config"]["insecure_skip_verify"] is True
    assert jobs[0]["file_sd_configs"] == [{"files": ["targets/a.json"]}]


@pytest.mark.main
def test_targets_use_the_advertised_address_and_labels_from_the_hosts_file(tmp_path: Path) -> None:
    (found,) = json.loads(files(tmp_path)["targets/spot-1.json"])
    assert found["targets"] == ["203.0.113.5:40001"]
    assert found["labels"]["ephemeral"] == "true"
    (other,) = json.loads(files(tmp_path)["targets/a.json"])
    assert other["labels"] == {
        "cluster": "fleet", "node": "a", "role": "training", "domain": "hetzner/fsn1", "ephemeral": "false",
    }  # fmt: skip


@pytest.mark.main
def test_targets_of_removed_hosts_are_deleted(tmp_path: Path) -> None:
    (tmp_path / "targets").mkdir()
    (tmp_path / "targets/gone.json").write_text("[]")
    assert "targets/gone.json" not in files(tmp_path)


@pytest.mark.main
def test_every_alert_uses_existing_metrics_and_says_what_to_do(tmp_path: Path) -> None:
    (group,) = yaml.safe_load(files(tmp_path)["spore-alerts.yml"])["groups"]
    known = {*GAUGES, *RUN_GAUGES, PROBLEM[0], UNDELIVERED[0]}
    for rule in group["rules"]:
        named = set(re.findall(r"[a-z:]*spore_[a-z_:]+", rule["expr"]))
        assert named <= known, rule
        assert named or rule["expr"].startswith("up{")
        if "record" in rule:
            known.add(rule["record"])
            continue
        assert rule["labels"]["severity"] in ("page", "warn")
        assert rule["annotations"]["summary"]
        assert rule["annotations"]["action"]


@pytest.mark.main
def test_there_is_an_alert_for_each_silent_failure_mode() -> None:
    rules = yaml.safe_load((ROOT / "deploy/monitoring/spore-alerts.yml").read_text())["groups"][0]["rules"]
    asked = " ".join(rule["expr"] for rule in rules)
    for sign in ('"at_risk"', "task_stopped", "holder_full", "session_received", "certificate", "members_alive"):
        assert sign in asked


def test_prometheus_alerts_on_a_failing_node_and_not_on_a_healthy_one() -> None:
    """Runs promtool on hours of synthetic samples."""
    asked = subprocess.run(
        [tool("promtool"), "test", "rules", "alerts_test.yml"],
        cwd=ROOT / "tests/deploy",
        capture_output=True,
        text=True,
        check=False,
    )
    assert asked.returncode == 0, asked.stdout + asked.stderr


@pytest.mark.main
def test_every_alert_fires_in_a_rule_test() -> None:
    rules = yaml.safe_load((ROOT / "deploy/monitoring/spore-alerts.yml").read_text())["groups"][0]["rules"]
    told = set(re.findall(r'alertname="(\w+)"', (ROOT / "tests/deploy/alerts_test.yml").read_text()))
    assert told == {rule["alert"] for rule in rules if "alert" in rule}
