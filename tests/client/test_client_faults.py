"""Tests the Python client with an agent that is missing, inaccessible or restarting."""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import FOREIGN, LocalFleet, free_ports
from spore import connection
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    announce_no_more_writes,
    running,
    started,
    stopped,
)
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
NOBODY = 65534


@pytest.fixture(scope="module")
def agents() -> Iterator[LocalFleet]:
    with running(flush_seconds=1) as fleet:
        yield fleet


@pytest.fixture
def fleet(agents: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalFleet:
    monkeypatch.setenv("SPORE_DIR", str(agents.nodes["a"].folder))
    monkeypatch.chdir(tmp_path)
    return agents


def test_the_data_directory_is_the_given_one_then_the_users_then_the_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SPORE_DIR", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(connection, "SYSTEM_FOLDER", tmp_path / "system")
    assert connection.node_folder(None) == tmp_path / ".spore"
    (tmp_path / "system").mkdir()
    assert connection.node_folder(None) == tmp_path / "system"
    (tmp_path / ".spore/identity").mkdir(parents=True)
    assert connection.node_folder(None) == tmp_path / ".spore"
    monkeypatch.setenv("SPORE_DIR", "~/set")
    assert (connection.node_folder(None), connection.node_folder("said")) == (tmp_path / "set", Path("said"))


def test_without_an_agent_the_error_says_how_to_get_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RESPAWN_SECONDS", 0.1)
    folder = tmp_path / ("long" * 30)
    with pytest.raises(spore.NoAgent, match=r"there is no node at .*`spore init` or `spore join`"):
        spore.status(directory=folder)
    with pytest.raises(spore.Refused, match="give token="):
        spore.start(directory=folder)
    (folder / "identity").mkdir(parents=True)
    with pytest.raises(spore.NoAgent, match=r"start it with spore\.start\(\)"):
        spore.put(b"x", kind="npz", name="x", directory=folder)
    with pytest.raises(spore.SporeError, match=r"the agent failed to start: .*distributed_hosts"):
        spore.start(directory=folder)


@pytest.mark.main
def test_a_socket_without_permission_names_the_group_to_join(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as closed, connection.address_of(tmp_path / "agent.sock") as address:
        closed.bind(address)
        (tmp_path / "agent.sock").chmod(0)
        program = f"import os, grp; from spore import status; os.getuid() or os.setuid({NOBODY}); status()"
        env = {**os.environ, "PYTHONPATH": str(ROOT / "client"), "SPORE_DIR": str(tmp_path)}
        done = subprocess.run([sys.executable, "-c", program], env=env, capture_output=True, text=True, check=False)
    assert "NotAllowed: this user may not use the agent" in done.stderr
    assert "usermod -aG" in done.stderr


def restarted(fleet: LocalFleet, node: str) -> None:
    fleet.kill(node)
    fleet.start(node)


def test_put_and_get_restart_when_the_agent_is_killed_midway(fleet: LocalFleet) -> None:
    folder, beginnings = write_folder(Path("large"), {"weights": os.urandom(12 << 20)}), []

    def kill_once(reports: spore.Progress) -> None:
        if reports.doing != "waiting" and reports.doing not in beginnings:
            beginnings.append(reports.doing)
            restarted(fleet, "a")

    saved = spore.put(folder, kind="checkpoint", progress=kill_once)
    assert spore.compare(folder, spore.get(saved, "back", progress=kill_once))
    assert (beginnings, sorted(os.listdir())) == (["reading", "fetching"], ["back", "large"])


def test_a_wait_for_copies_survives_a_restart_without_a_second_version(fleet: LocalFleet) -> None:
    waiting = threading.Event()
    with ThreadPoolExecutor(1) as program:
        with stopped(fleet, "b"):
            tell = lambda reports: reports.doing == "waiting" and waiting.set()  # noqa: E731
            put = program.submit(spore.put, b"x", kind="npz", name="kept", wait=2, timeout=240, progress=tell)
            assert waiting.wait(GENEROUS_SECONDS)
            fleet.terminate("a")
            fleet.start("a")
        assert put.result().copies == 3
    assert len(fleet.ask("a", "versions", name="npz/kept")) == 1


def test_a_call_fails_if_the_agent_hangs_or_does_not_restart(
    fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "LATE_SECONDS", 0.3)
    with stopped(fleet, "a"), pytest.raises(spore.TimedOut):
        spore.safe(deadline=0.3)
    monkeypatch.undo()
    monkeypatch.setattr(connection, "RESTART_SECONDS", 0.3)
    at = fleet.nodes["c"].folder
    with pytest.raises(spore.NoAgent, match="stopped during this call"):
        spore.put(bytes(8 << 20), kind="npz", name="cut", progress=lambda _: fleet.kill("c"), directory=at)
    started(fleet, "c")


@pytest.mark.slow
def test_a_notebook_joins_starts_and_stops_an_agent(
    fleet: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.startswith(FOREIGN)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SPORE_LISTEN", f"127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setenv("SPORE_FLUSH_SECONDS", str(GENEROUS_SECONDS))  # an exit at the deadline leaves the socket
    token, at = fleet.ask("a", "token", ttl_seconds=600, ephemeral=True)["token"], tmp_path / "node"
    with pytest.raises(spore.SporeError, match="cannot join"):
        spore.start(token="spore1-wrong", node="notebook", directory=at)
    with spore.start(token=token, node="notebook", directory=at) as agent:
        with spore.start(directory=at) as again:
            assert (agent.started, again.started) == (True, False)
        assert spore.put(b"cell", kind="npz", name="cell", wait=1, timeout=GENEROUS_SECONDS, directory=at).copies > 1
        announce_no_more_writes(at)
    assert not (at / "agent.sock").exists()
    spore.stop(directory=at)
