"""A run's directory must be outside the agent's root."""

import os
import subprocess

import pytest

from node.base.ipc.errors import EXIT_USAGE
from tests.support.clusters.agents import running

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_a_refused_run_leaves_no_file_in_the_root():
    with running({"a": {}}) as fleet:
        node = fleet.nodes["a"]
        command = ["env", f"SPORE_DIR={node.folder}", *fleet.command("a")[:-2], "run", "--name", "run7"]
        done = subprocess.run([*command, "--dir", node.root / "outputs", "--", "true"], check=False)
        assert done.returncode == EXIT_USAGE
        assert set(os.listdir(node.root)) <= {".spore", "outputs"}
        assert not list(node.root.glob("outputs/*"))
