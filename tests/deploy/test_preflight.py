"""Tests the role's preflight checks. Each failure must be a single sentence that says what to do."""

import json
import os
import runpy
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import free_ports
from storage import mounts
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

SCRIPT = ROOT / "deploy/ansible/roles/spore_agent/files/preflight.py"


@pytest.fixture
def facts(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Yield the facts of a healthy host with a running agent."""
    prefix = tmp_path / "opt"
    (prefix / "releases/1.0").mkdir(parents=True)
    (prefix / "current").symlink_to("releases/1.0")
    with socket.create_server(("0.0.0.0", 0)) as agent:
        yield {
            "node": "a",
            "dir": str(tmp_path / "node"),
            "root": str(tmp_path / "node" / "files"),
            "prefix": str(prefix),
            "port": agent.getsockname()[1],
            "mates": [],
            "excluded": False,
            "join_anew": False,
            "now": time.time(),
            "clock_offset_seconds_max": 600,
            "disk_cap_percent": 100.0,
            "min_free_bytes": 1,
            "seconds": 1,
            "peers": {},
        }


def says(stage: str, facts: dict[str, Any]) -> str:
    """Return the error message, or "" on success. On success, only the `host` stage may print anything."""
    code, said = run(stage, facts)
    assert code or stage == "host" or said == ""
    return said if code else ""


def run(stage: str, facts: dict[str, Any]) -> tuple[int, str]:
    done = subprocess.run(
        [sys.executable, str(SCRIPT), stage, json.dumps(facts)],
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.stderr == ""
    assert done.returncode == 0 or done.stdout.strip()
    return done.returncode, done.stdout.strip()


@pytest.mark.main
def test_a_healthy_host_reports_what_is_installed(facts: dict[str, Any], tmp_path: Path) -> None:
    from node.peers.pki.identity import init_identity

    systemd = {"systemd": Path("/run/systemd/system").is_dir(), "service": False, "running": False}
    nothing = systemd | {"identity": False, "authority": False, "releases": [], "in_use": ["1.0"]}
    code, said = run("host", facts)
    assert (code, json.loads(said)) == (0, nothing | {"root": False})
    init_identity(tmp_path / "node", "fleet", "a", now=time.time())
    Path(facts["root"]).mkdir()
    for release in ("2.0", "half"):
        (tmp_path / "opt/releases" / release).mkdir()
    for complete in ("1.0", "2.0"):
        (tmp_path / "opt/releases" / complete / "requirements.txt").touch()
    (tmp_path / "opt/previous").symlink_to("releases/0.9")
    there = systemd | {"identity": True, "authority": True, "releases": ["1.0", "2.0"], "in_use": ["1.0", "0.9"]}
    assert [json.loads(run(stage, facts)[1]) for stage in ("look", "host")] == [there, there | {"root": True}]
    (tmp_path / "opt/current").unlink()  # after a manual deletion, the release must be linked again
    assert json.loads(run("look", facts)[1])["in_use"] == []


def test_an_agent_without_systemd_is_detected_by_the_process_of_its_script(
    facts: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    preflight = runpy.run_path(str(SCRIPT))
    monkeypatch.setitem(preflight["_runs"].__globals__, "SYSTEMD", "/nowhere")
    folder = tmp_path / "node"
    folder.mkdir()
    assert not preflight["_runs"](facts)
    with subprocess.Popen(["sh", "-c", "read line", "spore-spot.sh"], stdin=subprocess.PIPE) as script:
        (folder / "spot.pid").write_text(f"{script.pid}\n")
        while not Path(f"/proc/{script.pid}/cmdline").read_bytes():
            time.sleep(0.01)  # the process gets its name shortly after it starts
        assert preflight["_runs"](facts)
    (folder / "spot.pid").write_text(f"{os.getpid()}\n")  # another process has reused the pid
    assert not preflight["_runs"](facts)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"now": 1_700_000_000.0}, "s off that of the deploying machine: set it, and run a time service"),
        ({"min_free_bytes": 1 << 60}, "below min_free_bytes"),
        ({"disk_cap_percent": 0.0}, "above the cap of 0%"),
        ({"mates": ["b"], "root": "/nowhere/shared"}, "/nowhere/shared does not exist: mount the folder shared with b"),
    ],
)
def test_each_problem_is_reported(facts: dict[str, Any], changed: dict[str, Any], message: str) -> None:
    assert message in says("host", facts | changed)


def test_an_excluded_host_needs_no_space_for_replicas(facts: dict[str, Any]) -> None:
    assert says("host", facts | {"excluded": True, "disk_cap_percent": 0.0}) == ""


def test_a_full_member_can_still_be_configured(facts: dict[str, Any], tmp_path: Path) -> None:
    from node.peers.pki.identity import init_identity

    init_identity(tmp_path / "node", "fleet", "a", now=time.time())
    assert says("host", facts | {"disk_cap_percent": 0.0, "min_free_bytes": 1 << 60}) == ""


@pytest.mark.main
def test_the_identity_of_another_node_is_detected(facts: dict[str, Any], tmp_path: Path) -> None:
    from node.peers.pki.identity import init_identity

    init_identity(tmp_path / "node", "fleet", "somebody", now=time.time())
    assert "holds the identity of ['somebody'], not of a: is this the right machine?" in says("host", facts)
    assert says("host", facts | {"node": "somebody"}) == ""


def test_an_unreachable_peer_is_reported_with_its_address(facts: dict[str, Any]) -> None:
    with socket.socket() as closed, socket.create_server(("127.0.0.1", 0)) as open_port:
        closed.bind(("127.0.0.1", 0))
        there, not_there = (f"127.0.0.1:{sock.getsockname()[1]}" for sock in (open_port, closed))
        said = says("peers", facts | {"peers": {"a": "127.0.0.1:1", "b": there, "c": not_there, "d": ""}})
    assert said.startswith(f"c does not answer at {not_there} (")
    assert said.endswith("open that port, or correct its address")


@pytest.mark.main
def test_group_members_that_do_not_share_their_root_are_detected(facts: dict[str, Any], tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    one.mkdir()
    other.mkdir()
    a = facts | {"mates": ["b"], "root": str(one), "peers": {"a": "", "b": ""}}
    b = facts | {"node": "b", "mates": ["a"], "root": str(one), "peers": {"a": "", "b": ""}}
    assert [says("host", a), says("host", b), says("peers", a), says("peers", b)] == [""] * 4
    assert "is not the folder that b has there" in says("peers", a | {"root": str(other)})
    says("end", a)
    says("end", b)
    assert list(one.iterdir()) == []


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="the listener notes in /run, which is root's, that it listens")
def test_a_host_listens_for_its_peers_until_it_is_stopped(facts: dict[str, Any]) -> None:
    (port,) = free_ports(1)
    there, peers = facts | {"port": port, "prefix": "/nothing/yet"}, {"b": f"127.0.0.1:{port}"}
    assert says("host", there) == ""
    assert says("host", there) == ""  # the listener is left over from an interrupted play
    assert says("peers", facts | {"peers": peers}) == ""
    says("end", there)
    deadline = time.monotonic() + 60
    while not (said := says("peers", facts | {"peers": peers})) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert said.startswith("b does not answer")


def test_a_port_used_by_another_program_is_reported(facts: dict[str, Any]) -> None:
    assert f"port {facts['port']} is used by another program" in says("host", facts | {"prefix": "/nothing/yet"})
    assert says("host", facts) == ""  # our own agent has the port


# Problems that cannot be created on the test machine are faked for the script.
LOOKS = {
    "has 100 MB free, an installation needs 400": """
        shutil.disk_usage = lambda path: type("Usage", (), {"used": 1, "free": 100 << 20})""",
    "is on a network file system: the node's folder must be on a local disk": """
        preflight._file_system = lambda path: "nfs4" """,
    "cannot be written: ": """
        preflight._mark = lambda facts, node: "/proc/no-such/mark"; FACTS |= {"mates": ["b"], "root": "/tmp"}""",
}


@pytest.mark.parametrize("message", LOOKS)
def test_each_problem_of_the_machine_is_reported(facts: dict[str, Any], message: str) -> None:
    program = f"""
import importlib.util, shutil
specification = importlib.util.spec_from_file_location("preflight", {str(SCRIPT)!r})
preflight = importlib.util.module_from_spec(specification)
specification.loader.exec_module(preflight)
FACTS = {facts!r}
{LOOKS[message].strip()}
print(*preflight.host(FACTS), sep="\\n")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert done.stderr == ""
    (said,) = done.stdout.splitlines()
    assert message in said


@pytest.mark.parametrize(
    "kind", ["ext4", "virtiofs", "nfs4", "beegfs", "gpfs", "glusterfs", "fuse.s3fs", "fuse.rclone"]
)
def test_the_data_directory_is_refused_on_the_same_file_systems_as_by_the_agent(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    preflight = runpy.run_path(str(SCRIPT))
    monkeypatch.setitem(preflight["_root"].__globals__, "_file_system", lambda path: kind)
    monkeypatch.setattr(mounts, "mount_at", lambda path: mounts.Mount(type=kind))
    problems = preflight["_root"]({"dir": str(tmp_path), "mates": []})
    assert bool(problems) == bool(mounts.network_file_system(tmp_path))
    assert preflight["NETWORK_TYPE"] == mounts._NETWORK_TYPE
