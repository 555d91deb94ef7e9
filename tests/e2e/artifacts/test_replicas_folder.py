"""A kind's `replicas` directory has one current file for each artifact of the other nodes, whatever users do there."""

import os
import shutil
import signal
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

import spore
from storage.blobstore.replica_links import MARKER_SUFFIX
from storage.portable.scan import MANY_FILES
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, logged, running, signalled, started, written
from tests.support.disks.folders import write_folder

pytestmark = pytest.mark.processes
SYNCED = "data/games/synced"
LOG, RUN, SET = "data/games/one.jsonl", "data/games/run", "data/games/set"


def sections(replicas):
    kind = {"paths": ["data/games/**/*.jsonl", "data/games/**/*.db"], "namespace": "node", "strategy": "broadcast"}
    return {"kinds": {"log": kind | ({"replicas": replicas} if replicas else {})}}


def two_nodes(replicas, **routing):
    return running({"a": {}, "b": {}}, sections(replicas), min_copies=1, **routing)


def configure(fleet, replicas):
    fleet.sections = sections(replicas)
    for name, node in fleet.nodes.items():
        (node.folder / "distributed_hosts.yaml").write_text(fleet.hosts_file())
        if node.running:
            signalled(fleet, name, signal.SIGHUP)


def put_folder(fleet, source, name, count):
    write_folder(source, {"rows.jsonl": b"rows\n", **{f"{k}.txt": b"%d" % k for k in range(count)}})
    spore.put(source, kind="log", name=name, wait=1, timeout=GENEROUS_SECONDS, directory=fleet.nodes["a"].folder)


def wait_for_exactly(fleet, paths):
    root = fleet.nodes["b"].root

    def visible():
        found = (os.path.relpath(f"{folder}/{name}", root) for folder, _, names in os.walk(root) for name in names)
        return {path for path in found if path.endswith(".jsonl") and not path.startswith(".")}

    fleet.until(lambda: visible() == set(paths), f"b has exactly {paths}", GENEROUS_SECONDS)


def set_aside(root: Path):
    return {path.read_bytes() for path in (root / ".spore/trash").rglob("*.jsonl~")}


@pytest.mark.main
def test_changed_replicas_are_set_aside_and_rebuilt_and_other_files_are_named(tmp_path):
    with two_nodes(f"{SYNCED}/", auto_sync_interval_seconds=None) as fleet:
        root = fleet.nodes["b"].root
        contents = {LOG: b"one\n", "data/games/two.jsonl": b"two\n"}
        for path, content in contents.items():
            written(fleet, "a", path, content)
        put_folder(fleet, tmp_path / "run", RUN, 2)
        put_folder(fleet, tmp_path / "set", SET, MANY_FILES)
        contents |= {f"{RUN}/rows.jsonl": b"rows\n", f"{SET}/rows.jsonl": b"rows\n"}
        replicas = {f"{SYNCED}/a/{path}": content for path, content in contents.items()}
        wait_for_exactly(fleet, replicas)
        mine = written(fleet, "b", f"{SYNCED}/a/mine.jsonl", b"mine\n")

        replaced, *edited = replicas
        written(fleet, "b", replaced, replaced.encode())
        for path in edited:
            (root / path).write_text(path)

        for path, content in replicas.items():
            holds(fleet, "b", path, content)
        assert set_aside(root) == {path.encode() for path in replicas}
        logged(fleet, "b", "replica_set_aside", replaced, ".spore/trash")
        assert list(root.rglob("one.jsonl")) == [root / replaced]
        assert f"log/a/{LOG}" in fleet.spore("b", "where", str(root / replaced)).stdout
        verdict = fleet.spore("b", "safe", "--timeout", "3", check=False)
        assert verdict.returncode
        assert "mine.jsonl" in verdict.stdout + verdict.stderr
        mine.unlink()
        fleet.spore("b", "safe")
        wait_for_exactly(fleet, replicas)
        assert "log/b/" not in fleet.spore("b", "ls", "--json").stdout


def test_a_directory_that_has_lost_a_file_is_rebuilt_only_on_request(tmp_path):
    with two_nodes(SYNCED) as fleet:
        put_folder(fleet, tmp_path / "run", RUN, 2)
        rows = f"{SYNCED}/a/{RUN}/rows.jsonl"
        wait_for_exactly(fleet, [rows])
        root = fleet.nodes["b"].root
        (root / rows).unlink()
        fleet.until(lambda: list(root.glob(f".spore/removed/*{MARKER_SUFFIX}")), "b notes a clean-up", GENEROUS_SECONDS)
        written(fleet, "a", LOG, b"later\n")
        wait_for_exactly(fleet, [f"{SYNCED}/a/{LOG}"])
        fleet.spore("b", "sync")
        holds(fleet, "b", rows, b"rows\n")


def test_replicas_follow_the_setting_and_are_never_ingested(tmp_path):
    with two_nodes(None) as fleet:
        written(fleet, "a", LOG, b"first\n")
        put_folder(fleet, tmp_path / "run", RUN, 2)
        put_folder(fleet, tmp_path / "set", SET, MANY_FILES)

        def wait_for_move(folder):
            wait_for_exactly(fleet, [f"{folder}/a/{path}" for path in (LOG, f"{RUN}/rows.jsonl", f"{SET}/rows.jsonl")])

        wait_for_move("peers")
        for folder in ("data/games/other", SYNCED):
            configure(fleet, folder)
            wait_for_move(folder)

        fleet.terminate("b")
        configure(fleet, None)
        written(fleet, "a", LOG, b"second\n")
        changed = written(fleet, "b", f"{SYNCED}/a/data/games/migrated.jsonl", b"first, migrated\n")
        started(fleet, "b")
        holds(fleet, "b", f"peers/a/{LOG}", b"second\n")
        assert fleet.spore("b", "safe", "--timeout", "2", check=False).returncode
        changed.unlink()
        configure(fleet, None)  # a reload starts a sweep at once
        wait_for_move("peers")
        assert "log/b/" not in fleet.spore("b", "ls", "--json").stdout

        written(fleet, "b", f"{SYNCED}/mine.jsonl", b"mine\n")
        holds(fleet, "a", f"peers/b/{SYNCED}/mine.jsonl", b"mine\n")


def query(path: Path, sql: str):
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True)) as reader:
        reader.execute("PRAGMA journal_mode=WAL")
        return reader.execute(sql).fetchall()
    return None


def databases_in(root: Path) -> list[Path] | None:
    with suppress(FileNotFoundError):  # Python 3.11's glob fails if the agent removes an emptied directory meanwhile
        return list(root.rglob("*.db"))
    return None


@pytest.mark.parametrize("size_bytes", [100, pytest.param(10 << 20, marks=pytest.mark.soak)])
def test_a_glob_of_the_root_finds_a_live_database_once(size_bytes):
    with two_nodes(None) as fleet:
        root = fleet.nodes["b"].root
        original = written(fleet, "a", "data/games/live.db", b"")
        with closing(sqlite3.connect(original, isolation_level=None)) as writer:
            writer.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(moves)")
            writer.execute("INSERT INTO games VALUES (randomblob(?))", [size_bytes])

            def delivered(folder):
                replica = root / folder / "a/data/games/live.db"
                tables = "SELECT name FROM sqlite_master"
                fleet.until(lambda: query(replica, tables) == [("games",)], f"{replica} is current", GENEROUS_SECONDS)
                fleet.until(lambda: databases_in(root) == [replica], "it is the only one", GENEROUS_SECONDS)
                return replica

            delivered("peers")
            configure(fleet, SYNCED)
            assert query(delivered(SYNCED), "CREATE TABLE migrated(x)") == []
            logged(fleet, "b", "replica_set_aside")
            delivered(SYNCED)
            assert list(root.rglob("live.db~"))
            fleet.spore("b", "safe")
            configure(fleet, None)
            delivered("peers")
        assert list(fleet.nodes["a"].root.rglob("*.db")) == [original]


@pytest.mark.soak
@pytest.mark.parametrize("lost", [[], [".spore/catalog", ".spore/links"]])
def test_replicas_are_recognized_after_the_manifest_is_lost(lost):
    with two_nodes(SYNCED) as fleet:
        node = fleet.nodes["b"]
        written(fleet, "a", LOG, b"first\n")
        holds(fleet, "b", f"{SYNCED}/a/{LOG}", b"first\n")
        fleet.terminate("b")
        for file in node.folder.glob("manifest.db*"):
            file.unlink()
        for folder in lost:
            shutil.rmtree(node.root / folder)
        started(fleet, "b")
        fleet.spore("b", "safe")
        written(fleet, "a", LOG, b"second\n")
        holds(fleet, "b", f"{SYNCED}/a/{LOG}", b"second\n")
        assert not set_aside(node.root)
        fleet.spore("a", "rm", f"log/a/{LOG}", "--yes")
        wait_for_exactly(fleet, [])


def test_safe_names_a_users_file_among_the_replicas_of_a_shared_root(tmp_path):
    root = tmp_path / "root"
    hosts = {"a": {}, "b": {"root": str(root)}, "c": {"root": str(root)}}
    with running(hosts, sections(SYNCED), min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        written(fleet, "a", LOG, b"one\n")
        query(written(fleet, "a", "data/games/one.db", b""), "CREATE TABLE games(moves)")
        put_folder(fleet, tmp_path / "run", RUN, 2)
        for path in (LOG, RUN, "data/games/one.db"):
            fleet.until((root / SYNCED / "a" / path).exists, f"{path} has arrived", GENEROUS_SECONDS)
        for node in "bc":
            fleet.spore(node, "safe")
        (root / SYNCED / "a/data/games/merged.jsonl").write_text("mine\n")
        verdict = fleet.spore("c", "safe", "--timeout", "3", check=False)
        assert verdict.returncode
        assert "merged.jsonl" in verdict.stdout + verdict.stderr
