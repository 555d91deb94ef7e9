"""Runs, live databases and put files return from the root of the only machine that kept them."""

import json
import random
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, logged, running, spore
from tests.support.clusters.old_roots import KINDS, copied, copy_plainly, new_cluster, restored_step, train
from tests.support.clusters.rented import Machine, token_of
from tests.support.components import command_line
from tests.support.components.live_files import dump_of, program
from tests.support.disks.trees import files_of, write

pytestmark = pytest.mark.system

CONTENT = random.Random(0).randbytes(17 << 20)
DATABASE = "game/gpu/games/live.db"
soak = pytest.mark.soak


def put_files(machine: Machine) -> None:
    (machine.disk / "file").write_bytes(CONTENT)
    (machine.disk / "folder/empty").mkdir(parents=True)
    (machine.disk / "folder/data").write_bytes(b"data")
    (machine.disk / "folder/link").symlink_to("data")
    for name, path in (("own/file", "file"), ("folder", "folder"), ("deleted", "folder/data")):
        assert machine.spore("put", machine.disk / path, "--kind", "own", "--name", name, "--wait", 1) == 0, (
            machine.said()
        )


def stream_database(machine: Machine) -> str:
    with program(machine.data / "files/games/live.db") as writer, Client(machine.data) as client:
        writer.path.parent.mkdir(exist_ok=True)
        writer.run("PRAGMA journal_mode=WAL; CREATE TABLE games AS SELECT randomblob(1200000) AS moves")
        machine.until(lambda: machine.spore("where", DATABASE) == 0, "the database is found")
        writer.run("INSERT INTO games VALUES (1)")
        assert client.ask("wait", name=DATABASE, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        return writer.run("dump")


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Iterator[Path]:
    """A stopped node. Its run has three saves, holds the first, and is rolled back to the second."""
    top = tmp_path_factory.mktemp("old")
    with running({"home": {}}, KINDS, copy_max="1 MiB") as fleet:
        folder = fleet.nodes["home"].folder
        with (
            closing(sqlite3.connect(folder / "manifest.db")) as now,
            closing(sqlite3.connect(top / "early.db")) as early,
        ):
            now.backup(early)
        with Machine(top / "gpu").join(token_of(fleet), "gpu") as machine:
            train(machine, "gone", 1)
            train(machine, "run7", 3)
            put_files(machine)
            (top / "dump").write_text(stream_database(machine))
        saves = {
            row["save"]: row["snapshot"] for row in fleet.ask("home", "snapshots", name="run7") if row["checkpoint"]
        }
        _, second, first = saves.values()
        fleet.spore("home", "restore", "run7", "--snapshot", first, "--hold", "paper")
        fleet.spore("home", "restore", "run7", "--rollback", second)
        fleet.spore("home", "rm", "watch/gone", "--yes")
        fleet.spore("home", "rm", "own/deleted")
        (top / "runs.json").write_text(json.dumps(runs_of(fleet, "home")))
        fleet.terminate("home")
        shutil.move(folder, top / "home")
    yield top / "home"
    shutil.rmtree(top)


def runs_of(fleet: LocalFleet, node: str) -> list[list[object]]:
    rows = json.loads(fleet.spore(node, "runs", "--json").stdout)
    details = [json.loads(fleet.spore(node, "runs", row["name"], "--json").stdout) for row in rows]
    return [[row["name"], row["state"], len(row["attempts"])] for row in details]


def assert_all_is_back(fleet: LocalFleet, old: Path, node: str = "home") -> None:
    assert restored_step(fleet, node, "run7") == 2
    assert runs_of(fleet, node) == json.loads((old.parent / "runs.json").read_text())
    assert [row["hold"] for row in fleet.ask(node, "snapshots", name="run7") if row["hold"]] == ["paper"]
    fleet.spore(node, "get", "own/own/file", "-o", str(fleet.folder / "file"))
    assert (fleet.folder / "file").read_bytes() == CONTENT
    facts = fleet.where(node, "own/own/file")
    assert (facts["origin"], facts["versions"]) == ("gpu", 1)
    fleet.spore(node, "get", "own/folder", "-o", str(fleet.folder / "folder"))
    assert (fleet.folder / "folder/link").readlink() == Path("data")
    fleet.spore(node, "get", DATABASE, "-o", str(fleet.folder / "live.db"))
    assert dump_of(fleet.folder / "live.db") == (old.parent / "dump").read_text()
    assert "own/deleted" not in [row["name"] for row in fleet.rows(node, "ls")]


def assert_next_attempt_resumes(fleet: LocalFleet) -> None:
    with Machine(fleet.folder / "next").join(token_of(fleet), "next") as machine:
        assert "begins at 2" in train(machine, "run7", 1)


def test_a_plain_copy_of_a_data_directory_works_at_once(old):
    with copied(old) as fleet:
        fleet.start()
        assert_all_is_back(fleet, old)
        assert_next_attempt_resumes(fleet)


@pytest.mark.parametrize(
    "loss", ["rolled back", "release 0.4.0", *(pytest.param(x, marks=soak) for x in ("deleted", "damaged"))]
)
def test_a_lost_manifest_is_filled_before_the_first_answer(old, loss):
    with copied(old) as fleet:
        home = fleet.nodes["home"]
        manifest = home.folder / "manifest.db"
        if loss == "deleted":
            manifest.unlink()
        elif loss == "rolled back":
            shutil.copyfile(old.parent / "early.db", manifest)
        else:
            with manifest.open("r+b") as file:
                file.write(bytes(4096))
            fleet.spore("home", "verify", "--rebuild")
            fleet.spore("home", "verify", "--rebuild")
        if loss == "release 0.4.0":
            shutil.rmtree(home.root / ".spore/catalog")
        fleet.start()
        assert_all_is_back(fleet, old)
        assert fleet.spore("home", "safe", check=False).returncode == 1


def test_a_new_cluster_with_other_names_and_kinds_imports_an_old_root(old, monkeypatch):
    monkeypatch.setattr(local_fleet, "CLUSTER", "another")
    with new_cluster("new", {}) as fleet:
        new = fleet.nodes["new"]
        copy_plainly(old / "files", new.root)
        fleet.start()
        assert restored_step(fleet, "new", "run7") == 2
        fleet.until(
            lambda: not list(new.root.glob(".spore/catalog/home+*")), "its journal is replaced", GENEROUS_SECONDS
        )
        with Machine(fleet.folder / "next").join(token_of(fleet), "next") as machine:
            train(machine, "other", 1)  # it has caught up with all imported records
            assert machine.spore("restore", "run7", machine.disk / "restored") == 0, machine.said()
        fleet.spore("new", "rm", "watch/other", "--yes")
        fleet.kill("new")
        fleet.sections = KINDS
        (new.folder / "distributed_hosts.yaml").write_text(fleet.hosts_file())
        fleet.start()
        assert_all_is_back(fleet, old, "new")


@pytest.mark.parametrize("way", ["start", pytest.param("adopt", marks=soak)])
def test_the_snapshots_in_a_root_without_a_catalog_return_without_their_names(old, way):
    with new_cluster() as fleet:
        root = fleet.nodes["home"].root if way == "start" else fleet.folder / "copy"
        copy_plainly(old / "files", root)
        shutil.rmtree(root / ".spore/catalog")
        fleet.start()
        if way == "adopt":
            fleet.spore("home", "adopt", str(root))
        names = [row["name"] for row in fleet.rows("home", "ls") if "unnamed-" in row["name"]]
        assert {restored_step(fleet, "home", name) for name in names} >= {1, 2, 3}


@pytest.mark.ci
@pytest.mark.parametrize("part", ["files", pytest.param(".", marks=soak)])
def test_adopt_brings_back_runs_holds_and_rollbacks(old, part):
    with running({"new": {}}, KINDS) as fleet:
        fleet.spore("new", "adopt", str(old / part))
        assert_all_is_back(fleet, old, "new")


@soak
def test_a_foreign_root_does_not_displace_a_run_with_the_same_name(old):
    with running({"home": {}}, KINDS) as fleet:
        root = fleet.nodes["home"].root
        with Machine(fleet.folder / "gpu").join(token_of(fleet), "gpu") as machine:
            train(machine, "run7", 1)
        before = fleet.ask("home", "snapshots", name="run7")
        fleet.kill("home")
        for folder in (".spore/catalog", ".spore/versions"):
            copy_plainly(old / "files" / folder, root / folder)
        fleet.start()
        logged(fleet, "home", "root_not_imported", "spore adopt")
        assert len(fleet.ask("home", "snapshots", name="run7")) == len(before)
        for _ in range(2):
            fleet.spore("home", "adopt", str(old / "files"))
        assert {name: restored_step(fleet, "home", name) for name, *_ in runs_of(fleet, "home")} == {
            "run7": 1,
            "run7-adopted-1": 2,
        }


def test_a_node_that_joins_keeps_its_old_data_for_adopt_and_does_not_bring_it_back(old):
    with running({"issuer": {}, "home": {}}, KINDS, only=("issuer",)) as fleet:
        home = fleet.nodes["home"]
        shutil.copytree(old / "files", home.root, symlinks=True)
        for name in ("manifest.db", "membership"):
            shutil.copyfile(old / name, home.folder / name)
        token = fleet.spore("issuer", "token").stdout.strip()
        assert spore("join", token, home.folder, "--node", "home", "--anew").returncode == 0
        fleet.start("home")
        logged(fleet, "home", "root_not_imported")
        assert runs_of(fleet, "home") == []
        fleet.spore("home", "adopt", str(home.root))
        assert_all_is_back(fleet, old)


@pytest.mark.slow
@pytest.mark.parametrize("has_peer", [False, pytest.param(True, marks=soak)])
def test_a_watch_that_no_peer_stores_is_read_from_its_own_root(tmp_path, has_peer):
    write(tmp_path / "notes/plan.txt", b"plan")
    with running({"home": {}} | ({"gpu": {"excluded": True}} if has_peer else {})) as fleet:
        fleet.spore("home", "watch", str(tmp_path / "notes"), "--name", "notes")
        words = ("restore", "notes", tmp_path / "back", "--store", fleet.nodes["home"].root)
        fleet.until(lambda: command_line.spore(*words).exit_code == 0, "the root has it", GENEROUS_SECONDS)
    assert files_of(tmp_path / "back") == {"plan.txt": b"plan"}
