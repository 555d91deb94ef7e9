"""A save from shortly before a divergence outlasts many later ones, and the trash never fails a trainer."""

import json
import shutil
import subprocess
import sys
import zipfile
from contextlib import ExitStack

import pytest

from node.base.ipc.client import Client
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine
from tests.support.disks.network_volume import network_volume
from tests.support.disks.trees import save_checkpoint
from tests.support.paths import ROOT
from tests.support.servers.buckets import served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system
soak = pytest.mark.soak
GOOD = 4
SAVE_BYTES = 2_000_000
# Keeps one checkpoint, and waits until each is durable. The run `own` then stays alive.
TRAINER = f"""
import os, sys, time, zipfile
from pathlib import Path
from node.base.ipc.client import Client
name, out, saves = sys.argv[1:]
data = Path(os.environ["SPORE_DIR"])
node = next(data.glob(f"runs/{{name}}-*"), data)
for step in range(1, int(saves) + 1):
    with zipfile.ZipFile(Path(out, f"step-{{step}}.pt"), "w") as file:
        file.writestr("loss", "nan" if step > {GOOD} else "0.5")
        file.writestr("data.pkl", os.urandom({SAVE_BYTES}))
    Path(out, f"step-{{step - 1}}.pt").unlink(missing_ok=True)
    with Client(node) as client:
        if name != "own":
            assert client.ask("snapshot", name=name, timeout_seconds=120)["durable"]
time.sleep(900 * (name == "own"))
"""
# Delays one step of the move to the trash.
DELAY = """
import time
from protocol.retention.collector.admission import Admission
from protocol.retention.collector.collector import Collector
real = {0}
{0} = lambda *arguments: time.sleep(0.7) or real(*arguments)
"""


def train(machine, name, saves):
    return machine.start(name, [sys.executable, "-c", TRAINER, name, machine.outputs, saves])


@pytest.mark.main
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("setup", "later"),
    [("home", 6), *(pytest.param(each, 50, marks=soak) for each in ("home", "cluster", "bucket", "directory"))],
)
def test_the_save_before_a_divergence_is_restored(setup, later, tmp_path, request):
    env = {}
    to = ("--to", str(tmp_path / "volume")) if setup == "directory" else ()
    if setup == "bucket":
        store = request.getfixturevalue("store")
        env = store.env
        to = ("--to", f"{store.new_bucket()}/runs")
    with (
        running({"home": {}, "gpu": {}} if setup == "cluster" else {"home": {}}) as fleet,
        Machine(tmp_path / "home", {**env, "SPORE_DIR": str(fleet.nodes["home"].folder)}) as home,
    ):
        train(home, "own", 1)
        home.until(lambda: any(row["step"] for row in fleet.ask("home", "runs")), "home trains")
        with Machine(tmp_path / "gpu", env) as gpu:
            gpu.to = to
            if setup == "home":
                gpu.join(fleet.spore("home", "token", "--guest", "--write", "run/*").stdout.split()[-1], "gpu")
            elif setup == "cluster":
                gpu.env["SPORE_DIR"] = str(fleet.nodes["gpu"].folder)
            assert train(gpu, "run", GOOD + later).wait() == 0, gpu.said()
        if setup == "cluster":
            fleet.kill("gpu")
        with Machine(tmp_path / "shell", home.env) as shell:
            assert shell.spore("restore", "run", "--list", "--all", "--json", *to) == 0
            rows, _ = json.JSONDecoder().raw_decode(shell.said(), shell.said().index("[\n"))
            restorable = {row["step"]: row["snapshot"] for row in rows if row["available"]}
            assert GOOD in restorable, shell.said()
            good = restorable[GOOD]
            assert shell.spore("restore", "run", tmp_path / "look", "--snapshot", good, *to) == 0, shell.said()
        with zipfile.ZipFile(tmp_path / f"look/step-{GOOD}.pt") as file:
            assert file.read("loss") == b"0.5"
        assert home.process.poll() is None


@pytest.mark.parametrize("delayed", [pytest.param("Admission.retiring", marks=soak), "Collector.add"])
def test_a_save_is_listed_while_it_moves_to_the_trash(delayed, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(DELAY.format(delayed))
    top = tmp_path / "outputs"
    with running({"a": {}, "b": {}}, min_copies=1, env={"PYTHONPATH": f"{tmp_path}:{ROOT}"}) as fleet:
        save_checkpoint(top, 1, 100_001)
        fleet.ask("a", "watch", path=str(top), name="run", keep_last=1)
        first = fleet.ask("a", "snapshot", name="run", timeout_seconds=120)["snapshot"]
        save_checkpoint(top, 2, 100_002)
        (top / "checkpoint-1").rename(tmp_path / "deleted")
        fleet.ask("a", "snapshot", name="run", timeout_seconds=120)
        Machine.until(
            lambda: first not in [row["snapshot"] for row in fleet.ask("b", "snapshots", name="run")], "it is retired"
        )
        fleet.kill("a")
        rows = fleet.ask("b", "retired", name="run")["snapshots"]
        assert first in [row["snapshot"] for row in rows if row["available"]]


@soak
@pytest.mark.root
@pytest.mark.parametrize(("is_hidden", "has_trainer"), [(False, True), (True, True), (True, False)])
def test_a_small_volume_takes_every_save(is_hidden, has_trainer, tmp_path):
    volume = tmp_path / "volume"
    volume.mkdir()
    with ExitStack() as stack:
        if is_hidden:
            stack.enter_context(network_volume(volume, 11 * SAVE_BYTES))
        else:
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={11 * SAVE_BYTES}", "none", volume], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", volume], check=True)
        gpu = stack.enter_context(Machine(tmp_path / "gpu"))
        gpu.to = ("--to", str(volume / "store"))
        if has_trainer:
            gpu.outputs = volume / "outputs"
        assert train(gpu, "run", 16).wait() == 0, gpu.said()


@soak
def test_the_next_run_takes_over_the_trash_of_a_stopped_one(tmp_path):
    with Machine(tmp_path / "gpu") as gpu:
        gpu.to = ("--to", str(tmp_path / "volume"))
        assert train(gpu, "first", 6).wait() == 0, gpu.said()
        entries = {path.name for path in gpu.node_of("first").glob("**/trash/*")}
        gpu.outputs = gpu.outputs.with_name("second")
        assert train(gpu, "second", 1).wait() == 0, gpu.said()
        assert entries
        assert entries <= {path.name for path in gpu.node_of("second").glob("**/trash/*")}


def retired_third_save(gpu, node):
    with Client(node) as client:
        for step in range(1, 8):
            save_checkpoint(gpu.outputs, step, SAVE_BYTES)
            shutil.rmtree(gpu.outputs / f"checkpoint-{step - 1}", ignore_errors=True)
            gpu.until(lambda n=step: n in [r["step"] for r in client.ask("snapshots", name="run")], "it is noticed")
            if step == 3:
                good = client.ask("snapshots", name="run")[0]["snapshot"]
        gpu.until(lambda: good not in str(client.ask("snapshots", name="run")), "it is retired")
    return good


@soak
def test_a_run_goes_back_to_a_save_that_was_retired_while_its_volume_was_away(tmp_path):
    volume = tmp_path / "volume"
    with Machine(tmp_path / "gpu") as gpu, Machine(tmp_path / "other") as other:
        gpu.to = ("--to", str(volume))
        wait = 'touch "$0/began"; until test -e "$0/end"; do sleep 0.2; done'
        job = gpu.start("run", ["sh", "-c", wait, tmp_path])
        gpu.until((tmp_path / "began").exists, "the program runs")
        away = volume.rename(tmp_path / "away")
        good = retired_third_save(gpu, gpu.node_of("run"))
        away.rename(volume)
        (tmp_path / "end").touch()
        assert job.wait() == 0, gpu.said()
        assert gpu.spore("restore", "run", "--rollback", good, *gpu.to) == 0, gpu.said()
        assert other.spore("restore", "run", tmp_path / "look", *gpu.to) == 0, other.said()
        assert (tmp_path / "look/checkpoint-3/model.safetensors").exists()
        assert gpu.spore("rm", "run", "--history", "--purge", "--yes", *gpu.to) == 0
        assert not [*gpu.node_of("run").glob("**/trash/*")]


@soak
def test_a_guest_restores_a_save_that_was_retired_while_home_was_down(tmp_path):
    with running({"home": {}}) as fleet, Machine(tmp_path / "gpu") as gpu:
        gpu.join(fleet.spore("home", "token", "--guest", "--write", "run/*").stdout.split()[-1], "gpu")
        gpu.start("run", ["sh", "-c", 'touch "$0/began"; exec sleep 300', tmp_path])
        gpu.until((tmp_path / "began").exists, "the program runs")
        fleet.kill("home")
        good = retired_third_save(gpu, gpu.data)
        fleet.start("home")
        assert gpu.spore("restore", "run", tmp_path / "look", "--snapshot", good) == 0, gpu.said()
        assert (tmp_path / "look/checkpoint-3/model.safetensors").exists()


@pytest.mark.parametrize("trash_percent", [0, 10])
def test_a_repeated_restore_sets_aside_a_checkpoint_that_the_store_lacks(trash_percent, tmp_path):
    top = tmp_path / "outputs"
    look = tmp_path / "look"
    top.mkdir()
    with running({"a": {}, "b": {}}, min_copies=1, trash_percent=trash_percent) as fleet:
        fleet.ask("a", "watch", path=str(top), name="run", keep_last=1)
        for step in (1, 2):
            shutil.rmtree(top / "checkpoint-1", ignore_errors=True)
            save_checkpoint(top, step, 100_000 + step)
            fleet.ask("a", "snapshot", name="run", timeout_seconds=120)
            Machine.until(lambda: len(fleet.ask("b", "snapshots", name="run")) == 1, "the earlier save is retired")
            if trash_percent and step == 2:
                Machine.until(
                    lambda: any(
                        r["step"] and r["available"] for r in fleet.ask("b", "retired", name="run")["snapshots"]
                    ),
                    "the trash has it",
                )
            fleet.spore("b", "restore", "run", str(look))
    assert [path.name for path in look.glob("checkpoint-*")] == ["checkpoint-2"]
    aside = {path.name for path in look.glob(".spore-aside/*/checkpoint-1/*")}
    assert aside == {path.name for path in top.glob("checkpoint-2/*") if not trash_percent}
