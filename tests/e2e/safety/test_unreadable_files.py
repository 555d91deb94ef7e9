"""A file that the agent may not read is at risk wherever a user looks, until the agent can read it."""

import ctypes
import json
import os
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.cli.demo.trainer import save_checkpoint
from tests.support.clusters.agents import holds, running
from tests.support.clusters.example_fleet import without_metadata_service

pytestmark = pytest.mark.processes

PR_CAPBSET_DROP, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH = 24, 1, 2  # linux/prctl.h and linux/capability.h
REMEDY = "run the agent as the owner"


@pytest.fixture
def fleet(monkeypatch):
    """Two agents to which permissions apply. They inherit the reduced capabilities of the thread that starts them."""
    monkeypatch.setattr(LocalFleet, "popen", subprocess.Popen)  # the fork server is shared with other tests
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        for capability in (CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH):
            thread.submit(ctypes.CDLL(None).prctl, PR_CAPBSET_DROP, capability, 0, 0, 0)
        agents = running({"a": {}, "b": {}}, env=without_metadata_service(), min_copies=1)
        yield thread.submit(stack.enter_context, agents).result()


def alerts(fleet):
    return [row["message"] for row in fleet.ask("b", "alerts")["alerts"] if row["event"] == "file_unreadable"]


def save(elsewhere, target, mode):
    draft = elsewhere / target.name
    save_checkpoint(draft)
    (draft / "model.safetensors").chmod(mode)
    target.parent.mkdir(exist_ok=True)
    draft.rename(target)


def test_a_run_with_unreadable_weights_is_at_risk_and_its_restore_fails(fleet, tmp_path):
    outputs = tmp_path / "outputs"
    said = tmp_path / "said"
    command = [sys.executable, "-m", "node.cli", "run", "--name", "job", "--dir", str(outputs), "--", "cat"]
    env = os.environ | without_metadata_service() | {"SPORE_DIR": str(fleet.nodes["a"].folder)}

    def run_is(protection):
        return fleet.until(
            lambda: [row for row in fleet.ask("b", "runs") if row["protection"] == protection], f"it is {protection}"
        )[0]

    with said.open("w") as errors, subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stderr=errors):
        run_is("protected")
        save(tmp_path, outputs / "checkpoint-1", 0o644)
        save(tmp_path, outputs / "checkpoint-2", 0)

        assert REMEDY in run_is("at_risk")["why"]
        fleet.until(lambda: REMEDY in said.read_text(), "the run warns")
        assert "checkpoint-2" in fleet.until(lambda: alerts(fleet), "b has the alert")[0]
        for node, view in (("a", "status"), ("a", "risk"), ("b", "status"), ("b", "risk")):
            shown = fleet.spore(node, view).stdout
            assert REMEDY in shown
            assert "nothing is at risk" not in shown

        assert "watch/job" in fleet.spore("b", "risk", "--cluster").stdout

        restored = fleet.spore("b", "restore", "job", str(tmp_path / "back"), check=False)
        assert restored.returncode == 1
        assert "checkpoint-2 is missing" in restored.stderr
        assert os.listdir(tmp_path / "back") == ["checkpoint-1"]
        fleet.spore("b", "restore", "job", str(tmp_path / "some"), "--only", "checkpoint-1")
        weights = fleet.spore("b", "restore", "job", str(tmp_path / "weights"), "--only", "*.safetensors", check=False)
        assert weights.returncode == 1

        (outputs / "checkpoint-2/model.safetensors").chmod(0o600)
        run_is("protected")
        fleet.until(lambda: not alerts(fleet), "the alert ends")
    fleet.spore("b", "restore", "job", str(tmp_path / "back"))
    assert (tmp_path / "back/checkpoint-2/model.safetensors").exists()


@pytest.mark.main
def test_every_kind_of_unreadable_artifact_in_the_root_is_at_risk(fleet, tmp_path):
    root = fleet.nodes["a"].root
    draft = root.parent / "draft"

    def publish(path):
        draft.chmod(0)
        (root / path).parent.mkdir(exist_ok=True)
        draft.rename(root / path)

    (root / "lost+found").mkdir(0)
    draft.write_bytes(b"weights")
    publish("models/best.pth")
    with closing(sqlite3.connect(draft)) as database:
        database.execute("CREATE TABLE games (moves)")
    publish("games/play.db")
    (root / "models/private").mkdir(0)
    save(tmp_path, root / "checkpoints/checkpoint-1", 0)
    paths = {
        str(root / path) for path in ("models/best.pth", "games/play.db", "models/private", "checkpoints/checkpoint-1")
    }

    fleet.until(lambda: fleet.ask("a", "status")["unreadable"].keys() == paths, "status names them all")
    assert paths <= {row["name"] for row in json.loads(fleet.spore("a", "risk", "--json").stdout)}
    assert "nothing is at risk" not in fleet.spore("a", "risk", "--cluster").stdout
    assert REMEDY in fleet.until(lambda: alerts(fleet), "b has the alert")[0]

    subprocess.run(["chmod", "-R", "u+rwX", *paths], check=True)
    holds(fleet, "b", "models/best.pth", b"weights")
    fleet.until(lambda: not alerts(fleet), "the alert ends")
