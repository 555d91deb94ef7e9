"""`spore start`, `stop`, `restart`, `reload`, `logs`, `leave`, `du` and `doctor` with real agents."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.commands.workflows import background
from node.commands.workflows.lifecycle import restart_agent, stop_agent
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, durable, one_sentence, running, spore, written
from tests.support.clusters.recipes import installed
from tests.support.paths import ROOT

pytestmark = [pytest.mark.main, pytest.mark.system]

HOSTS = {
    "a": {"provider": "one"},  # its last flush is meant to run out of time
    "b": {"provider": "two"},
    "c": {"provider": "three", "flush_seconds": GENEROUS_SECONDS},
    "d": {"provider": "four", "flush_seconds": GENEROUS_SECONDS},
}


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    """Four nodes, of which the test starts `d` itself."""
    with running(HOSTS, only=("a", "b", "c")) as made:
        try:
            yield made
        finally:
            if (made.nodes["d"].folder / "identity").exists():
                stop_agent(made.nodes["d"].folder, now=True)


def start_twice_at_once(directory: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    with monkeypatch.context() as patch, ThreadPoolExecutor() as pool:
        patch.setenv("SPORE_SYNC_BANDWIDTH_MBPS", "77")
        patch.setenv("SPORE_TOKEN", "secret")
        first, second = pool.map(background.ensure_agent, [directory] * 2)
    assert (first.process, first.started + second.started) == (second.process, 1)
    assert b"SPORE_TOKEN" not in Path(f"/proc/{first.process}/environ").read_bytes()
    return first.process


def reload_and_restart(fleet: LocalFleet, directory: Path, process: int) -> None:
    hosts_file = directory / "distributed_hosts.yaml"
    text = hosts_file.read_text()
    hosts_file.write_text("hosts: [")
    assert (spore("reload", directory).returncode, spore("restart", directory).returncode) == (2, 2)
    assert background.agent_process(directory) == process
    hosts_file.write_text(text)
    assert spore("reload", directory).returncode == 0
    os.kill(process, signal.SIGSTOP)
    assert spore("restart", directory, "--now").returncode == 0
    assert background.agent_process(directory) != process
    assert fleet.ask("d", "limit")[0]["bytes_per_second"] == 77_000_000
    assert spore("logs", directory, "-n", "1000").stdout.count(" started: ") == 2


def test_a_node_is_started_examined_and_taken_out(fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    directory, content = fleet.nodes["d"].folder, os.urandom(300_000)
    reload_and_restart(fleet, directory, start_twice_at_once(directory, monkeypatch))
    fleet.until(lambda: fleet.ask("d", "status")["members"]["alive"] == 4, "d sees all", GENEROUS_SECONDS)
    written(fleet, "a", "models/best.pth", content)
    fleet.until((directory / "files/models/best.pth").exists, "d has the model", GENEROUS_SECONDS)
    durable(fleet, "d", "model/models/best.pth")
    usage = json.loads(spore("du", directory, "--json").stdout)
    assert next((row["purpose"], row["files"]) for row in usage["purposes"]) == ("replicas", 1)
    assert usage["largest"] == [{"prefix": "model/models/", "artifacts": 1, "bytes": len(content)}]
    report = spore("doctor", directory)
    assert report.returncode == 0, report.stdout
    assert "connected to a, b, c" in report.stdout
    assert "this clock agrees with a, b, c" in report.stdout

    assert "a is the only issuer" in one_sentence(spore("leave", fleet.nodes["a"].folder).stderr)
    notes = written(fleet, "d", "notes.unknown", b"only here")
    refused = spore("leave", directory, "--deadline", "60")
    assert (refused.returncode, "exists only here" in refused.stderr) == (1, True), refused.stderr
    assert (fleet.ask("d", "status")["draining"], (directory / "identity").is_dir()) == (False, True)
    left = spore("leave", directory, "--ignore", "notes.*")
    assert left.returncode == 0, left.stderr
    assert (notes.exists(), (directory / "identity").exists(), background.is_locked(directory)) == (True, False, False)
    fleet.until(lambda: fleet.ask("b", "peers")[-1]["state"] == "removed", "b knows", GENEROUS_SECONDS)

    assert spore("stop", fleet.nodes["c"].folder).returncode == 0
    assert not fleet.nodes["c"].running or fleet.wait_end("c") == 0
    fleet.kill("b")
    written(fleet, "a", "models/late.pth", b"no other node is up")
    unsafe = spore("stop", fleet.nodes["a"].folder)
    assert (unsafe.returncode, "late.pth" in unsafe.stderr) == (1, True), unsafe.stderr
    assert "was not running" in spore("stop", fleet.nodes["a"].folder).stdout


def test_restart_and_stop_work_under_the_spot_script(tmp_path: Path) -> None:
    with LocalFleet(tmp_path / "fleet", {"a": {"flush_seconds": GENEROUS_SECONDS}}, ROUTING) as fleet:
        directory = fleet.nodes["a"].folder
        env = installed(tmp_path) | {"SPORE_DIR": str(directory)}
        with subprocess.Popen(["sh", ROOT / "deploy/spot/spore-spot.sh", "run"], env=env) as script:
            try:
                fleet.until(lambda: background.script_process(directory), "the script runs")
                first = background.ensure_agent(directory)
                second = restart_agent(directory)
                assert (first.child, second.child, first.process == second.process) == (False, False, False)
                assert (stop_agent(directory).safe, script.wait(GENEROUS_SECONDS)) == (True, 0)
            finally:
                script.terminate()
