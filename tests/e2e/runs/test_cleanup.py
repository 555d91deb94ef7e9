"""`spore du` and `spore rm` show and free the space of runs, in a cluster and in a bucket."""

import json
import os
import shutil
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.cli.cmd import rm
from protocol.retention.cleanup import Request
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.attempts import step_in
from tests.support.clusters.rented import Machine
from tests.support.clusters.shares import job, saves
from tests.support.disks.trees import write
from tests.support.servers.buckets import served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system
SAVE_BYTES = 1_000_000
TRAINER = f"""
import os, sys, zipfile
from pathlib import Path
from node.base.ipc.client import Client
node = next(Path(os.environ["SPORE_DIR"]).glob("**/manifest.db")).parent
for step in "1234":
    with zipfile.ZipFile(Path(sys.argv[1], "ckpt.pt"), "w") as file:
        file.writestr("step", step)
        file.writestr("weights", os.urandom({SAVE_BYTES}))
    with Client(node) as client:
        assert client.ask("snapshot", name="solo", timeout_seconds=120)["durable"]
"""


@pytest.fixture(scope="module")
def fleet():
    with running({"a": {}, "b": {}, "c": {}}, min_copies=1) as cluster:
        yield cluster


def train(machine, *options):
    assert machine.run("solo", [sys.executable, "-c", TRAINER, machine.outputs], "--keep-last=9", *options) == 0


def clean_up(spore, target):
    """Free a finished run's space step by step."""

    def stored():
        rows = [row for row in spore("du")["runs"] if row["name"] == "solo"]
        return [sum(row[f"{use}_bytes"] for row in rows) // SAVE_BYTES for use in ("current", "history", "trash")]

    (preview,) = spore("rm", "solo", "--history", "--dry-run")
    assert stored() == [1, 3, 0]
    held = min(snapshot for snapshot, checkpoint in preview["snapshots"].items() if checkpoint)
    spore("restore", "solo", "--hold", "paper", "--snapshot", held)
    assert list(spore("rm", "s*", "--finished", "--purge", "--yes")[0]["kept"]) == [held]
    spore("rm", "solo", "--history", "--yes")
    Machine.until(lambda: stored() == [1, 1, 2], "two saves are in the trash")
    spore("restore", "solo", "--release", "paper")
    spore("rm", "solo", "--history", "--purge", "--yes")
    assert stored() == [1, 0, 0]
    assert spore("rm", "s*", "--finished", "--older-than", "30d", "--yes") == []
    spore("restore", "solo", str(target))
    assert step_in(target) == 4
    spore("rm", "s*", "--finished", "--yes")
    assert stored() == [0, 0, 1]
    spore("rm", "s*", "--finished", "--purge", "--yes")
    Machine.until(lambda: stored() == [0, 0, 0], "the run takes no space")


@pytest.mark.main
def test_home_frees_the_space_of_a_guest_that_is_gone(tmp_path):
    with running({"home": {}}) as home:

        def spore(*words):
            return json.loads(home.spore("home", *words, "--json").stdout)

        with Machine(tmp_path / "rented") as machine:
            train(machine.join(spore("token", "--guest", "--write", "solo/*")["token"], "gpu"))
        clean_up(spore, tmp_path / "look")


@pytest.mark.soak
def test_a_guest_cleans_up_nothing_and_home_confirms_its_undelete(tmp_path):
    with running({"home": {}}) as home, Machine(tmp_path / "rented") as machine:
        token = json.loads(home.spore("home", "token", "--guest", "--write", "solo/*", "--json").stdout)["token"]
        train(machine.join(token, "gpu"))
        assert machine.spore("rm", "solo", "--history", "--yes") != 0
        assert "only a persistent host" in machine.said()
        assert machine.spore("rm", "watch/solo", "--yes") == 0, machine.said()
        assert machine.spore("undelete", "watch/solo") == 0, machine.said()


def test_another_machine_frees_the_space_in_a_bucket(store, tmp_path):
    url = f"{store.new_bucket()}/runs"
    with Machine(tmp_path / "rented", store.env) as machine, Machine(tmp_path / "laptop", store.env) as laptop:
        train(machine, "--to", url)

        def spore(*words):
            before = len(laptop.said())
            assert laptop.spore(*words, "--json", "--to", url) == 0, laptop.said()
            return json.loads(laptop.said()[before:])

        assert laptop.spore("rm", "solo", "--history", "--to", url) != 0, "a script needs --yes"
        clean_up(spore, tmp_path / "look")
        shutil.rmtree(machine.outputs)
        assert machine.run("solo", ["sh", "-c", "exit 7"], "--to", url) == 7, "the name is free again"


@pytest.mark.soak
def test_the_older_saves_of_two_hosts_are_purged_on_another_node(fleet, tmp_path):
    for host, (node, name) in enumerate({"a": "job", "b": "job/host-1"}.items()):
        write(tmp_path / node / "train.log", name)
        fleet.ask(node, "watch", path=str(tmp_path / node), name=name, job=job(host), series="job")
    for step in (1, 2):
        for host, node in enumerate("ab"):
            write(tmp_path / node / f"step-{step}/model-rank{host}.bin", f"{node}{step}")
            fleet.ask(node, "snapshot", name=str(tmp_path / node), ended=True, timeout_seconds=GENEROUS_SECONDS)
    saves(fleet, "a", "watch/job", ("step-2", True), ("step-1", True))
    fleet.spore("a", "rm", "job", "--history", "--purge", "--yes")
    saves(fleet, "c", "watch/job", ("step-2", True))
    assert fleet.ask("c", "retired", name="job")["snapshots"] == []


@pytest.mark.parametrize("words", [["--older-than", "30d"], ["--to", ".", "--version", ""]])
def test_an_incomplete_selection_is_refused(words, tmp_path):
    with Machine(tmp_path / "laptop") as laptop:
        assert laptop.spore("rm", "*", "--yes", *words) == 2
        assert "--finished" in laptop.said() or "--version" in laptop.said()


def test_a_run_that_changes_during_the_prompt_is_not_deleted(monkeypatch, tmp_path):
    saved = {}

    def remove(name, request):
        assert request.dry_run
        return [{"name": name, "snapshots": {**saved}, "kept": {}, "remaining": []}]

    runs = SimpleNamespace(names=["solo"], remove=remove)
    monkeypatch.setattr("node.cli.cmd.rm.stored_runs", lambda *_: nullcontext(runs))
    monkeypatch.setattr(rm, "typed", lambda to: to)
    monkeypatch.setattr(rm, "require_yes", lambda *_: saved.update(final="ckpt.pt"))
    with pytest.raises(CommandError, match="has changed"):
        rm._remove_runs(tmp_path, "bucket", "*", Request(), SimpleNamespace(dry_run=False, yes=False, asks=True))


def test_a_watch_below_the_name_of_a_run_keeps_its_history(fleet, tmp_path):
    for name in ("solo", "solo/notes"):
        folder = tmp_path / name.replace("/", "-")
        folder.mkdir()
        fleet.ask("a", "watch", path=str(folder), name=name)
        for text in ("a", "bb", "ccc"):
            write(folder / "model.pt", text)
            fleet.ask("a", "snapshot", name=name, ended=True, timeout_seconds=GENEROUS_SECONDS)
        fleet.ask("a", "unwatch", name=name)
    rows = [fleet.ask("a", "rm_run", name=name, history=True, dry_run=True)[0] for name in ("solo", "solo/notes")]
    run, notes = ({*row["snapshots"], *row["kept"]} for row in rows)
    assert notes
    assert not run & notes
    fleet.ask("a", "rm_run", name="solo/notes", history=True)
    fleet.until(lambda: fleet.ask("a", "retired", name="solo/notes")["snapshots"], "the trash has a snapshot")
    fleet.ask("a", "rm_run", name="solo", history=True, purge=True)
    assert fleet.ask("a", "retired", name="solo/notes")["snapshots"]
    fleet.spore("a", "rm", "watch/solo", "--yes")
    fleet.spore("a", "undelete", "watch/solo")


@pytest.mark.parametrize("has_home", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_a_purge_of_history_deletes_nothing_if_the_last_save_is_damaged(tmp_path, has_home):
    with running({"home": {}}) as home:
        to = () if has_home else ("--to", str(tmp_path / "volume"))
        with Machine(tmp_path / "rented") as machine:
            if has_home:
                machine.join(home.spore("home", "token", "--guest", "--write", "solo/*").stdout.split()[-1], "gpu")
            train(machine, *to)
            sample = (machine.outputs / "ckpt.pt").read_bytes()[5000:5064]
        for path in (home.nodes["home"].root if has_home else tmp_path / "volume").rglob("*"):
            if path.is_file() and sample in path.read_bytes():
                before = path.stat()
                path.write_bytes(path.read_bytes().replace(sample, bytes(64)))
                os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        refused = home.spore("home", "rm", "solo", "--history", "--purge", "--yes", *to, check=False)
        assert refused.returncode == 1
        assert "nothing was deleted" in refused.stderr
        rows = json.loads(home.spore("home", "restore", "solo", "--list", "--json", *to).stdout)
        assert {row["save"] for row in rows if row["available"]} >= {1, 2, 3}
