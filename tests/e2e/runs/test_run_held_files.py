"""The agent keeps a run's unreplicated saves without adding anything to the run's directory."""

import os
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine, token_of
from tests.support.disks.memory_disks import MIB, tmpfs

pytestmark = [pytest.mark.processes, pytest.mark.root]


@pytest.mark.main
def test_a_mount_point_gets_no_held_files(tmp_path: Path) -> None:
    with running({"keeper": {}}, copy_max="1 MiB") as fleet, Machine(tmp_path / "disk") as machine:
        machine.join(token_of(fleet), "gpu")
        with tmpfs(machine.outputs, 64 * MIB):
            machine.start("run7", ["sh", "-c", "echo started; exec sleep 600"]).heard("started")
            (machine.outputs / "step-1.dump").write_bytes(os.urandom(16 * MIB))
            changed_ns = machine.outputs.stat().st_mtime_ns
            with Client(machine.data) as client:
                assert client.ask("snapshot", name="run7", timeout_seconds=60)["durable"]
            assert machine.outputs.stat().st_mtime_ns == changed_ns, "not even for the time of the upload"
