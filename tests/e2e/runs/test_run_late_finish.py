"""A run whose command succeeded becomes finished when its files become safe after `spore run` has given up."""

import subprocess
import sys
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.rented import Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import error

pytestmark = pytest.mark.system


def line(fleet: LocalFleet, node: str, folder: Path, script: str, *options: str) -> list[str]:
    """Return the command for a run that is named like its directory, and does not wait for copies."""
    place = ["--name", folder.name, "--dir", str(folder), "--data-dir", str(fleet.nodes[node].folder)]
    command = ["sh", "-c", f"echo 1 >$0/state; {script}", str(folder)]
    return [sys.executable, "-m", "node.cli", "run", *place, "--wait", "0", *options, "--", *command]


@pytest.mark.slow
def test_removing_a_lost_node_finishes_only_the_runs_that_succeeded_and_are_unchanged(tmp_path: Path) -> None:
    with running() as fleet:

        def states(only_durable: bool = False) -> dict[str, str]:
            return {row["name"]: row["state"] for row in fleet.ask("a", "runs") if row["durable"] or not only_durable}

        fleet.kill("c")
        fleet.until(lambda: all(fleet.ask(node, "status")["members"]["down"] for node in "ab"), "c is down")
        patient = subprocess.Popen(line(fleet, "a", tmp_path / "patient", "true", "--safe-wait", "1h"))
        try:
            for name, script in (("changed", "true"), ("failed", "false"), ("late", "true")):
                done = fleet.run(line(fleet, "b", tmp_path / name, script, "--safe-wait", "2"))
                assert (done.returncode, "`spore remove c`" in done.stderr) == (74, True), done.stderr
            assert "`spore remove c`" in fleet.spore("b", "risk").stdout
            (tmp_path / "changed/state").unlink()
            fleet.ask("b", "snapshot", name="changed", timeout_seconds=1, ended=False)
            fleet.kill("b")
            fleet.start("b")
            assert states()["late"] == "unsafe"

            fleet.spore("a", "remove", "c")
            assert patient.wait(GENEROUS_SECONDS) == 0
        finally:
            patient.kill()
            patient.wait()
        fleet.until(lambda: len(states(only_durable=True)) == 4 and states()["late"] == "finished", "it has finished")
        assert "late has finished" in fleet.run(line(fleet, "a", tmp_path / "late", "true")).stderr
        assert states() == {"patient": "finished", "late": "finished", "changed": "unsafe", "failed": "unsafe"}


@pytest.mark.main
def test_a_run_in_a_bucket_has_finished_once_its_upload_is_complete(store: Store, tmp_path: Path) -> None:
    to = ("--to", f"{store.new_bucket()}/runs")
    store.gate.fail(10**6, error(503, "SlowDown"), lambda asked: asked.method == "PUT" and "/parts/" in asked.key)
    with Machine(tmp_path / "disk", store.env) as machine:
        command = ["sh", "-c", "echo 1 >$0/state", machine.outputs]
        assert machine.run("solo", command, *to, "--safe-wait", 2) == 74, machine.said()
        store.gate.reset()
        (directory,) = machine.data.glob("runs/*")
        with Client(directory) as client:
            machine.until(lambda: client.ask("runs")[0]["state"] == "finished", "it has finished")
        assert machine.run("solo", command, *to) == 0, machine.said()
        assert "solo has finished;" in machine.said()
