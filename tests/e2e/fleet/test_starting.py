"""Tests failed starts and reloads. A failed start exits with code 2, and a failed reload keeps the old hosts file."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import node.agent.daemon
from node.base.ipc.startup import NAME, starting_at
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    lines,
    logged,
    one_sentence,
    running,
    signalled,
    spore,
    written,
)
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running() as made:
        yield made


def refused_start(folder: Path) -> str:
    """Start an agent that must exit with code 2, and return its error message."""
    done = spore("agent", folder)
    assert done.returncode == 2, done.stderr
    return done.stderr


def copied(fleet: LocalFleet, node: str, folder: Path) -> Path:
    """Copy a node's identity and hosts file to a new data directory."""
    source = fleet.nodes[node].folder
    shutil.copytree(source / "identity", folder / "identity")
    shutil.copy(source / "distributed_hosts.yaml", folder)
    return folder


@pytest.mark.main
def test_a_second_agent_on_the_same_data_directory_does_not_start(fleet: LocalFleet) -> None:
    assert "another agent runs on" in one_sentence(refused_start(fleet.nodes["a"].folder))
    assert fleet.ask("a", "status")["node"] == "a"


def test_a_port_in_use_is_reported(fleet: LocalFleet, tmp_path: Path) -> None:
    message = one_sentence(refused_start(copied(fleet, "a", tmp_path / "copy")))
    assert str(fleet.nodes["a"].port) in message
    assert fleet.ask("a", "status")["node"] == "a"


def test_an_uninitialized_data_directory_produces_setup_instructions(tmp_path: Path) -> None:
    assert "spore init" in one_sentence(refused_start(tmp_path / "nothing"))
    (tmp_path / "empty").mkdir()
    assert "Traceback" not in refused_start(tmp_path / "empty")


@pytest.mark.main
def test_a_node_missing_from_the_hosts_file_reports_where_to_add_it(fleet: LocalFleet, tmp_path: Path) -> None:
    folder = copied(fleet, "b", tmp_path / "unlisted")
    hosts = folder / "distributed_hosts.yaml"
    hosts.write_text(hosts.read_text().replace('"b": {', '"other": {'))
    message = one_sentence(refused_start(folder))
    assert f"node b is not in {hosts}" in message
    assert "add it under hosts" in message


def test_a_data_directory_on_a_network_file_system_is_rejected(
    fleet: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied(fleet, "a", tmp_path / "shared")
    monkeypatch.setattr(node.agent.daemon, "network_file_system", lambda path: "nfs4" if path == folder else None)
    assert node.agent.daemon.run(folder) == 2
    message = one_sentence(capsys.readouterr().err)
    assert "network file system (nfs4)" in message
    assert "local disk" in message
    assert not (folder / "manifest.db").exists()


def test_a_bad_hosts_file_is_rejected_at_startup_with_every_error_and_its_line(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    folder = copied(fleet, "a", tmp_path / "bad")
    hosts = folder / "distributed_hosts.yaml"
    good = hosts.read_text()
    hosts.write_text(
        good.replace('"provider"', '"providr"', 1).replace('"min_free_disk_percent": 1', '"min_copies": "many"')
    )
    said = refused_start(folder)
    assert "Traceback" not in said
    assert "providr" in said
    assert "many" in said
    assert said.count(f"{hosts.name}:") >= 2  # each error has a line number


@pytest.mark.main
def test_a_reload_keeps_the_old_hosts_file_if_the_new_one_is_bad_and_applies_a_good_one(fleet: LocalFleet) -> None:
    hosts = fleet.nodes["b"].folder / "distributed_hosts.yaml"
    good = hosts.read_text()
    try:
        hosts.write_text(good.replace('"provider"', '"providr"', 1))
        signalled(fleet, "b", signal.SIGHUP)
        line = logged(fleet, "b", "not_reloaded", "stays")
        assert "providr" in line
        hosts.write_text(good.replace('"b"', '"elsewhere"'))
        signalled(fleet, "b", signal.SIGHUP)
        logged(fleet, "b", "not_reloaded", "node b is not in")  # the next start would report the same error
        durable(fleet, "b", _put(fleet, "checkpoints/under-the-old-one"))
        hosts.write_text(fleet.hosts_file(max_disk_usage_percent=97))
        signalled(fleet, "b", signal.SIGHUP)
        logged(fleet, "b", "reloaded: ", "in force")
        fleet.until(
            lambda: fleet.ask("b", "status")["disk"]["cap_percent"] == 97, "the new limit holds", GENEROUS_SECONDS
        )
        rows = {row["node"]: row["policy"] for row in fleet.ask("a", "peers")}
        fleet.until(
            lambda: {row["node"]: row["policy"] for row in fleet.ask("a", "peers")}["b"] == "differs",
            f"a sees that b has another hosts file, not {rows}",
            GENEROUS_SECONDS,
        )
        durable(fleet, "b", _put(fleet, "checkpoints/under-the-new-one"))
    finally:
        hosts.write_text(good)
        signalled(fleet, "b", signal.SIGHUP)
    assert not any("Traceback" in line for line in lines(fleet, "b"))


def test_a_running_agent_admits_nodes_after_a_reload_that_finds_the_ca_key(fleet: LocalFleet, tmp_path: Path) -> None:
    """The agent stops admitting nodes after a reload that no longer finds the key."""
    folder = fleet.nodes["b"].folder
    refused = spore("token", "--dir", folder)
    assert "does not hold the cluster's key; run this on a" in refused.stderr
    key = Path(shutil.copy(fleet.nodes["a"].folder / "identity/ca.key", folder / "identity"))
    try:
        signalled(fleet, "b", signal.SIGHUP)
        fleet.until(lambda: spore("token", "--dir", folder).returncode == 0, "b makes tokens", GENEROUS_SECONDS)
        token = fleet.spore("b", "token", "--ephemeral").stdout.strip()
        joined = spore("join", token, tmp_path / "new", "--node", "new")
        assert joined.returncode == 0, joined.stderr
    finally:
        key.unlink()
        signalled(fleet, "b", signal.SIGHUP)
    fleet.until(lambda: spore("token", "--dir", folder).returncode != 0, "b no longer issues tokens", GENEROUS_SECONDS)


def _put(fleet: LocalFleet, path: str) -> str:
    written(fleet, "b", path, os.urandom(10_000))
    return f"checkpoint/{path}"


def test_help_and_version_need_no_agent_and_no_data_directory() -> None:
    for option in ("--help", "--version"):
        done = subprocess.run(
            [sys.executable, "-m", "node.cli", option],
            capture_output=True,
            text=True,
            check=False,
            cwd=ROOT,
        )
        assert (done.returncode, done.stderr) == (0, "")


def test_a_command_exits_with_3_when_no_agent_is_running(tmp_path: Path, fleet: LocalFleet) -> None:
    folder = copied(fleet, "c", tmp_path / "stopped")
    done = spore("status", "--dir", folder)
    assert done.returncode == 3
    assert f"spore start {folder}" in one_sentence(done.stderr)
    assert set(HOSTS) <= set(fleet.nodes)


def test_a_starting_agent_is_reported_as_starting_until_it_answers(fleet: LocalFleet) -> None:
    node = fleet.nodes["c"]
    fleet.kill("c")
    certificate = node.folder / "identity/ca.pem"
    aside = certificate.rename(node.folder / "ca.pem")
    os.mkfifo(certificate)  # the start blocks on it; otherwise it could be over between two polls
    fleet._launch(node)
    fleet.until(lambda: starting_at(node.folder), "c says that it starts", GENEROUS_SECONDS)
    with certificate.open("wb") as pipe:
        pipe.write(aside.rename(certificate).read_bytes())
    fleet.until(lambda: fleet._answers("c"), "c answers", GENEROUS_SECONDS)
    fleet.until(lambda: not (node.folder / NAME).exists(), "c is no longer starting", GENEROUS_SECONDS)
