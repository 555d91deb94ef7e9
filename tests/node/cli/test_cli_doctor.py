"""`spore doctor` and `spore du` without an agent, and doctor's checks on facts that are hard to produce."""

import os
import socket
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.commands.workflows.doctor import examination
from node.commands.workflows.doctor.checks import _config, diagnose
from node.commands.workflows.doctor.examination import Examination, Probe, clock_offset, examine
from node.peers.pki.certificates import DAY_SECONDS
from protocol.scope import GUEST_ROLE
from tests.support.components.command_line import printed, spore

HOSTS = """cluster: fleet
hosts:
  a: {{address: "127.0.0.1:{port}", listen: "127.0.0.1:{port}", issuer: true}}
  b: {{issuer: false}}
  c: {{}}
"""
DISK = {"used_percent": 10, "cap_percent": 70, "accepting": True, "trouble": "", "by_inodes": False}
STATUS = {"node": "a", "uptime_seconds": 5, "release": "1.0", "disk": DISK, "needed_copies": 2}
STATUS |= {"config": {"differing": []}, "excluded": False, "only_copy": ""}
STATUS |= {"lag_advice": {}, "role_notice": "", "delivery": {"wanted": 0}}
FULL = {"code": "holder_full", "severity": "error", "message": "c is full", "remedy": "spore du", "remedy_node": "c"}
DOWN = FULL | {"code": "node_down", "node": "c", "message": "c is down"}
UNLIMITED = {"egress": "all of a", "bytes_per_second": None, "by": "hosts file"}


def create(directory: Path, port: int = 7946) -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "distributed_hosts.yaml").write_text(HOSTS.format(port=port))
    assert spore("init", directory, "--node", "a").exit_code == 0
    return directory


def peer(node: str, **facts: Any) -> dict[str, Any]:
    usual = {"state": "alive", "ephemeral": False, "accepting": True, "policy": "same", "release": "1.0", "rtt_ms": 1}
    return {"node": node, **usual, **facts}


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Examination:
    found = examine(create(tmp_path_factory.mktemp("doctor")))
    return replace(
        found,
        hosts_file=replace(found.hosts_file, warnings=()),
        no_agent=None,
        starts_at_boot=True,
        taken_port=0,
        installed_release="1.0",
        status=STATUS,
        peers=[
            peer("b"),
            peer("c"),
            peer("pod", role=f"{GUEST_ROLE}1", policy="differs"),
            peer("spot", state="down", ephemeral=True, release="0.1"),
        ],
        limits=[UNLIMITED],
        probes=[Probe("b", "10.0.0.2:7946", "", 0.0), Probe("c", "10.0.0.3:7946", "", 0.5)],
    )


def test_a_healthy_node_passes_every_check(healthy: Examination) -> None:
    findings = diagnose(healthy)
    assert {finding.level for _, finding in findings} == {"ok"}
    assert len({check for check, _ in findings}) == 8


@pytest.mark.parametrize(
    ("changes", "check", "level", "says"),
    [
        ({"starts_at_boot": False}, "agent", "warning", "spore service install"),
        ({"now": time.time() + 70 * DAY_SECONDS}, "certificates", "warning", "spore renew"),
        ({"now": time.time() - DAY_SECONDS}, "certificates", "problem", "clock"),
        ({"probes": [Probe("b", "10.0.0.2:7000", "no answer")]}, "ports", "warning", "open TCP port 7000"),
        ({"probes": [Probe("d", "10.0.0.4:7000", "no answer")]}, "ports", "warning", "start its agent"),
        ({"problems": [DOWN], "probes": [Probe("c", "c:7000", "no answer")]}, "ports", "problem", "c:7000: no answer"),
        ({"problems": [FULL]}, "disks", "problem", "c is full [holder_full] run `spore du` on c"),
        ({"problems": [FULL | {"code": "later", "severity": "warning"}]}, "data", "warning", "[later]"),
        ({"probes": [Probe("b", "", "", 0.0), Probe("c", "", "", 30.0)]}, "clocks", "warning", "service there"),
        ({"probes": [Probe("b", "", "", -400.0), Probe("c", "", "", -400.0)]}, "clocks", "problem", "on this machine"),
        ({"problems": [FULL | {"code": "saves_do_not_fit"}]}, "runs", "problem", "[saves_do_not_fit]"),
        ({"limits": [UNLIMITED | {"bytes_per_second": 20_000_000}]}, "rate_limits", "warning", "20 MB/s by default"),
        ({"limits": [UNLIMITED | {"by": "spore limit"}]}, "rate_limits", "warning", "default` ends"),
        ({"installed_release": "1.1"}, "versions", "warning", "spore restart"),
        ({"peers": [peer("b"), peer("c", release="0.8.0")]}, "versions", "warning", "c (0.8.0)"),
    ],
)
def test_each_fault_has_one_finding_with_a_remedy(
    healthy: Examination, changes: dict[str, Any], check: str, level: str, says: str
) -> None:
    found = replace(healthy, **changes | {"status": healthy.status | changes.get("status", {})})
    ((name, finding),) = [(name, finding) for name, finding in diagnose(found) if finding.level != "ok"]
    assert (name, finding.level, bool(finding.remedy)) == (check, level, True)
    assert says in f"{finding.message} {finding.remedy}"


def test_a_slow_response_is_not_taken_for_a_wrong_clock() -> None:
    assert [clock_offset(date, 100.5, 108.0) for date in (100, 108, 118, 89)] == [0, 0, 10, -10.5]


def test_doctor_says_why_a_stopped_agent_would_not_start(tmp_path: Path) -> None:
    assert spore("doctor", tmp_path).exit_code == 2
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = spore("doctor", create(tmp_path, port))
    assert (result.exit_code, f"another program uses the agent's port {port}" in result.stdout) == (1, True)
    (tmp_path / "distributed_hosts.yaml").write_text("cluster: fleet\nhosts: {a: {adress: x}}\n")
    assert "line 2 of" in spore("doctor", tmp_path).stdout


@pytest.mark.costly
def test_du_counts_each_block_once_for_its_purpose(tmp_path: Path) -> None:
    directory, size = create(tmp_path / "my node?"), 1 << 20
    paths = ("models/a.pt", "peers/b/x", ".spore/trash/1", ".spore/versions/old", ".spore/staging/a/y", "../../outside")
    for path in paths:
        (file := Path(os.path.normpath(directory / "files" / path))).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(size))
    os.link(directory / "files/models/a.pt", directory / "files/.spore/versions/link")
    os.link(tmp_path / "outside", directory / "files/.spore/versions/watched")
    (directory / "files/loop").symlink_to(directory)
    facts = printed("du", directory)
    megabytes = {row["purpose"]: round(row["bytes"] / size) for row in facts["purposes"]}
    assert megabytes == {"own": 1, "replicas": 1, "trash": 1, "stored": 1, "incoming": 1, "linked": 1, "metadata": 0}
    assert "replicas of other nodes" in spore("du", directory).stdout
    assert spore("du", tmp_path).exit_code == 2


def test_doctor_names_a_missing_feature_and_its_cost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    directory = create(tmp_path / "node")
    volume = tmp_path / "volume"
    volume.mkdir()
    before = spore("doctor", directory, "--volume", volume).stdout
    (tmp_path / "mountinfo").write_text(f"1 1 0:9 / {volume} rw - fuse mfs#pool:9421 rw\n")
    monkeypatch.setattr("storage.mounts.MOUNTS_FILE", tmp_path / "mountinfo")
    monkeypatch.setattr(os, "link", refuse)
    after = spore("doctor", directory, "--volume", volume).stdout
    assert "without hard links" not in before
    assert "without hard links, spore copies or renames files; cost: more disk space" in after
    assert "without a local file system" in after
    assert "without signal details" not in after
    assert all(line.startswith("ok") for line in after.splitlines() if "cost:" in line)
    assert not os.listdir(volume)


def test_du_reports_a_directory_that_it_cannot_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = create(tmp_path / "node")
    (directory / "files/private").mkdir(parents=True)
    scandir = os.scandir

    def refusing(path: str) -> object:
        if Path(path).name == "private":
            raise PermissionError(path)
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", refusing)
        assert "not counted: 1 path " in spore("du", directory).stdout


def test_a_publisher_role_is_a_problem_until_a_node_has_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def config_levels(*peers: dict[str, Any]) -> set[str]:
        monkeypatch.setattr(examination, "_ask_agent", lambda found: found.peers.extend(peers))
        found = examine(tmp_path)
        assert found.cannot_start is None
        return {finding.level for finding in _config(found)}

    with (create(tmp_path) / "distributed_hosts.yaml").open("a") as file:
        file.write("kinds: {model: {publishers: [learner]}}\n")
    assert "problem" in config_levels(peer("spot", role="selfplay"))
    assert "problem" not in config_levels(peer("spot", role="learner"))
    assert "problem" in config_levels(peer("spot", role=f"{GUEST_ROLE}aa", player={"node": "spot"}))
    assert config_levels(peer("spot", role=f"{GUEST_ROLE}aa", player=None)) == {"warning"}
