"""Reads a fleet's health from each place where an operator can see it."""

import ctypes
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from prometheus_client.parser import text_string_to_metric_families

from node.base.host.http_request import http_request
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.operated_fleet import HOME, OperatedFleet
from tests.support.components.dashboards import Visitor
from tests.support.paths import ROOT

PATIENCE_SECONDS = 2 * GENEROUS_SECONDS  # some faults count only after a minute
PRINTED = re.compile(r"\[(\w+)\]\s+-> run `(.+?)` on (any node|[\w-]+)")


class Finding(NamedTuple):
    code: str
    node: str  # "" for the whole fleet
    severity: str = "error"


def findings_in(rows: Iterable[Mapping[str, Any]]) -> set[Finding]:
    return {Finding(row["code"], row["node"], row["severity"]) for row in rows}


def codes_in(text: str) -> set[str]:
    return {code for code, _, _ in PRINTED.findall(text)}


def run(fleet: OperatedFleet, node: str, *words: str) -> subprocess.CompletedProcess[str]:
    with patch.dict(os.environ, fleet.env, SPORE_DIR=str(fleet.nodes[node].folder)):
        return fleet.run([*fleet.inside(node), sys.executable, "-m", "node.cli", *words])


def on_host(fleet: OperatedFleet, node: str, read: Callable[[], Any]) -> Any:
    """Call a function in a host's network namespace."""
    if fleet.network is None:
        return read()
    with Path(f"/run/netns/{fleet.inside(node)[-1]}").open() as namespace, ThreadPoolExecutor(1) as thread:
        assert thread.submit(ctypes.CDLL(None).setns, namespace.fileno(), 0).result() == 0
        return thread.submit(read).result()


def alerts(fleet: OperatedFleet, node: str) -> set[Finding]:
    last = {(alert["event"], alert["subject"]): alert for alert in fleet.alerts()}
    firing = [alert for alert in last.values() if alert["status"] == "firing"]
    return {Finding(each["event"], each["subject"].replace("the cluster", ""), each["severity"]) for each in firing}


def metrics(fleet: OperatedFleet, node: str) -> set[Finding]:
    connection = HTTPConnection("127.0.0.1", fleet.hosts[node]["metrics_port"], timeout=GENEROUS_SECONDS)
    text = on_host(fleet, node, lambda: http_request(connection, "GET", "/metrics", 1 << 20)).body.decode()
    (family,) = (each for each in text_string_to_metric_families(text) if each.name == "spore_problem")
    return findings_in({**sample.labels, "node": sample.labels["about"]} for sample in family.samples)


def dashboard(fleet: OperatedFleet, node: str) -> set[Finding]:
    def read() -> Any:
        with Visitor(fleet.ask(node, "page")["url"]).stream() as stream:
            return stream.until("status")["problems"]

    return findings_in(on_host(fleet, node, read))


def status_json(fleet: OperatedFleet, node: str) -> tuple[bool, set[Finding]]:
    status = json.loads(run(fleet, node, "status", "--json").stdout)
    return status["well"], findings_in(status["problems"])


def status(fleet: OperatedFleet, node: str) -> set[str]:
    return codes_in(run(fleet, node, "status").stdout)


def doctor(fleet: OperatedFleet, node: str) -> tuple[bool, set[Finding]]:
    done = run(fleet, node, "doctor", "--json")
    return done.returncode == 0, findings_in(json.loads(done.stdout)["problems"])


def bare_spore(fleet: OperatedFleet, node: str) -> tuple[bool, set[str]]:
    text = run(fleet, node).stderr
    return bool(re.search("^all is well", text, re.MULTILINE)), codes_in(text)


def playbook(fleet: OperatedFleet, node: str) -> tuple[bool, set[str]]:
    """Run status.yml for one host, which must also know the problems of the others."""
    inventory = fleet.folder / "hosts.yaml"
    inventory.write_text(fleet.hosts_file())
    variables = {
        "ansible_connection": "local",
        "ansible_become": False,
        "ansible_pipelining": True,
        "ansible_python_interpreter": sys.executable,
        "spore_agent_prefix": str(fleet.folder),
        "spore_agent_dir": str(fleet.nodes[node].folder),
    }
    options = ["-i", str(inventory), "--limit", node, "-e", json.dumps(variables)]
    command = [sys.executable, "-m", "ansible.cli.playbook", "status.yml", *options]
    env = {**os.environ, "LC_ALL": "C.UTF-8", "ANSIBLE_CALLBACK_RESULT_FORMAT": "json"}
    done = subprocess.run(
        command, cwd=ROOT / "deploy/ansible", env=env, input="", capture_output=True, text=True, check=False
    )
    assert "Print the status" in done.stdout, done.stdout + done.stderr
    return done.returncode == 0, codes_in(done.stdout)


def all_views_show(fleet: OperatedFleet, findings: Collection[Finding], nodes: Collection[str]) -> None:
    """Wait until each view has exactly these findings. The alerts come first, because no request may prompt them."""
    codes = {finding.code for finding in findings}
    is_well = all(finding.severity == "warning" for finding in findings)
    deadline = time.monotonic() + PATIENCE_SECONDS

    def expect(view: Callable[[OperatedFleet, str], object], node: str, expected: object) -> None:
        while (shown := view(fleet, node)) != expected:
            difference = f"{view.__name__} on {node} shows {shown}, not {expected}"
            assert time.monotonic() < deadline, f"{difference}\n{run(fleet, node, 'doctor').stdout}"
            time.sleep(0.5)

    expect(alerts, HOME, set(findings))
    for node in nodes:
        expect(metrics, node, set(findings))
        expect(status_json, node, (is_well, set(findings)))
        expect(status, node, codes)
        expect(bare_spore, node, (is_well, codes))
        expect(doctor, node, (is_well, set(findings)))
    expect(playbook, HOME, (is_well, codes))
    expect(dashboard, HOME, set(findings))


def printed_remedies(fleet: OperatedFleet, code: str) -> dict[str, str]:
    """Return the command that `spore status` prints for each node, for the problems with one code."""

    def read() -> dict[str, str]:
        printed = PRINTED.findall(run(fleet, HOME, "status").stdout)
        return {node.replace("any node", HOME): line for listed, line, node in printed if listed == code}

    return dict(fleet.until(read, f"a remedy for {code}", GENEROUS_SECONDS))
