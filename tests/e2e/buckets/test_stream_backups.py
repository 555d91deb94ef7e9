"""Streams in backups, on real agents: a lone node with a bucket, and recovery from a bucket, an SSH host and a disk."""

import json
import os
import shutil
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from node.backup.streams.live import PASS_SECONDS, PASSES_BURST
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import restore
from node.config import HOSTS_FILE_NAME
from protocol.errors import Code
from spore.ranges import Reader
from tests.support.clusters import many_files
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, lines, running, signalled, started
from tests.support.clusters.backups import ALONE, LONG, MIB, adopted, fleet_with, has_key, has_part, keys_of, readable
from tests.support.clusters.live_databases import CREATE, FILL, KINDS, NAME, PATH, PLAY, fetched
from tests.support.components.live_files import dump_of, program
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import contents, write
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Asked, Reply, error
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.system
PAIR = {"x": {}, "y": {}}


def project(top: Path) -> bytes:
    """Fill a directory, and return the content of its large file, which never changes."""
    for number in range(20):
        write(top / f"samples/{number}.npz", os.urandom(500))
    write(top / "base.dat", base := os.urandom(17 * MIB))
    return base


def save(fleet: LocalFleet, node: str, top: Path) -> bytes:
    write(top / "state.dat", state := os.urandom(5 * MIB))
    taken = fleet.ask(node, "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)
    assert taken["durable"], (taken, lines(fleet, node)[-10:])
    return state


def restores(fleet: LocalFleet, node: str, original: Path, target: Path) -> None:
    restore(fleet.nodes[node].folder, "run", target)
    assert contents(target) == contents(original)


def is_marked(store: Store, url: str) -> bool:
    """Whether the bucket has snapshots, and a removal marker for each."""
    keys = keys_of(store, url)
    return {f"{key}.removed" in keys for key in keys if key.endswith(".gz")} == {True}


@pytest.mark.ci
def test_a_run_moves_between_lone_nodes_through_a_bucket(store: Store, tmp_path: Path) -> None:
    url, first, second = f"{store.new_bucket()}/runs", tmp_path / "first", tmp_path / "second"
    base, has = project(first), partial(has_part, store, url)
    with fleet_with(store, {"url": url}, ALONE) as fleet:
        assert not fleet.ask("a", "adopt_stream", name="watch/run")["found"]
        fleet.ask("a", "watch", path=str(first), name="run", keep_last=2)
        old = [save(fleet, "a", first) for _ in range(2)]
        fleet.until(lambda: not copies_below(fleet, "a", old[0]), "the older save is deleted", GENEROUS_SECONDS)
        assert copies_below(fleet, "a", base), "a guest cannot read the bucket"
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)
        store.gate.down = True
        signalled(fleet, "a", signal.SIGKILL)
        fleet.wait_end("a")
        fleet.start("a")
        assert all(row["durable"] for row in fleet.ask("a", "snapshots", name="run"))
        write(first / "samples/late.npz", b"late")
        assert fleet.spore("a", "safe", "--deadline", "2", check=False).returncode == 1
        store.gate.down = False
        fleet.spore("a", "safe", "--deadline", LONG)
    assert readable(store, url) == {}

    with fleet_with(store, {"url": url}, {"b": {}}, trash_percent=0, flush_seconds=GENEROUS_SECONDS) as fleet:
        store.gate.fail(100, error(403, "AccessDenied"))
        with pytest.raises(CommandError) as raised:
            fleet.ask("b", "adopt_stream", name="watch/run")
        assert raised.value.code == Code.BUCKET_DENIED
        store.gate.reset()
        assert fleet.ask("b", "adopt_stream", name="watch/run")["found"]
        restores(fleet, "b", first, second)
        fleet.ask("b", "watch", path=str(second), name="run", keep_last=1)
        assert all(map(has, old[1:]))
        save(fleet, "b", second)
        assert store.gate.uploaded_bytes(url) < 6 * MIB
        fleet.until(lambda: not any(map(has, old)), "the bucket is pruned", GENEROUS_SECONDS)
        write(second / "samples/last.npz", b"written during the notice")
        signalled(fleet, "b", signal.SIGTERM)
        assert fleet.wait_end("b") == 0, lines(fleet, "b")[-10:]

    with running(PAIR, env=store.env, min_copies=1) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        assert [(row["name"], row["why"]) for row in adopted(fleet, "x", url)] == [("watch/run", "")]
        restores(fleet, "x", second, tmp_path / "third")
        assert "1 artifact skipped: live nodes have them" in fleet.spore("x", "adopt", url).stdout


def test_the_final_flush_marks_a_stream_that_was_just_deleted(store: Store, tmp_path: Path) -> None:
    url = store.new_bucket()
    write(tmp_path / "run/state.dat", b"state")

    def slowly(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        time.sleep(2)  # longer than an agent without work takes to exit
        return answer()

    with fleet_with(store, {"url": url}, ALONE, flush_seconds=GENEROUS_SECONDS) as fleet:
        write(fleet.nodes["a"].root / "models/first.pth", b"the final flush rechecks this one, and not the stream")
        fleet.spore("a", "safe", "--deadline", LONG)
        fleet.ask("a", "watch", path=str(tmp_path / "run"), name="run")
        assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
        fleet.spore("a", "unwatch", "run")
        store.gate.fail(1, slowly, lambda asked: "streams" in asked.query.get("prefix", ""))
        fleet.spore("a", "rm", "watch/run", "--yes")
        signalled(fleet, "a", signal.SIGTERM)
        assert fleet.wait_end("a") == 0, lines(fleet, "a")[-10:]
        assert is_marked(store, url)

        fleet.start("a")  # only the bucket has the content
        fleet.spore("a", "undelete", "watch/run")
        fleet.until(lambda: not is_marked(store, url), "the mark is removed", GENEROUS_SECONDS)
        target = ("restore", "run", str(tmp_path / "undeleted"))
        fleet.until(lambda: not fleet.spore("a", *target, check=False).returncode, "it is restored", GENEROUS_SECONDS)
        assert (tmp_path / "undeleted/state.dat").read_bytes() == b"state"


@pytest.mark.slow
def test_a_fleet_backs_up_a_stream_and_another_restores_it_from_ssh_and_from_a_disk(
    store: Store, tmp_path: Path
) -> None:
    url, here, there, disk = store.new_bucket(), tmp_path / "here", tmp_path / "backup", tmp_path / "disk"
    project(here)
    with sshd_in(tmp_path / "sshd") as sshd:
        over_ssh = {"host": "127.0.0.1", "path": str(there), "schedule": "0 0 1 1 *", "ssh": sshd.section()}
        live = {"url": url, "schedule": "live"}
        with running(PAIR, env=store.env, min_copies=1, allowed_external_storage=[live]) as fleet:
            fleet.ask("x", "watch", path=str(here), name="run")
            state = save(fleet, "x", here)
            fleet.until(lambda: has_key(store, url, ".gz"), "it is there", GENEROUS_SECONDS)
            fleet.stop()
            for node in fleet.nodes.values():
                (node.folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(allowed_external_storage=[live, over_ssh]))
            started(fleet)
            fleet.until(lambda: fleet.ask("x", "status")["external"][1]["done_for"], "it is done", GENEROUS_SECONDS)
            fleet.until(lambda: has_part(store, url, state), "the bucket has the save too", GENEROUS_SECONDS)
            fleet.spore("x", "unwatch", "run")
            fleet.spore("x", "rm", "watch/run", "--yes")
            fleet.until(lambda: is_marked(store, url), "it is marked", GENEROUS_SECONDS)
    assert {path.name for path in there.iterdir()} == {".spore", ".spore-verified"}
    assert (there / ".spore-verified").read_text() == ""

    with running(PAIR, env=store.env, min_copies=1) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        assert adopted(fleet, "x", url) == []
        assert [(row["name"], row["why"]) for row in adopted(fleet, "x", there)] == [("watch/run", "")]
        restores(fleet, "x", here, tmp_path / "from ssh")
        fleet.spore("x", "safe", "--deadline", LONG)
        fleet.stop()
        shutil.copytree(fleet.nodes["y"].folder, disk, ignore=shutil.ignore_patterns("*.sock"))

    with running(ALONE) as fleet:
        assert [(row["name"], row["why"]) for row in adopted(fleet, "a", disk)] == [("watch/run", "")]
        restores(fleet, "a", here, tmp_path / "from disk")


@pytest.mark.slow
def test_a_live_database_costs_few_requests_and_is_a_plain_file_too(store: Store, tmp_path: Path) -> None:
    url, commits = store.new_bucket(), 60
    with (
        fleet_with(store, {"url": url}, {"a": {}, "b": {}}, sections=KINDS, copy_max="1 MiB", min_copies=1) as fleet,
        program(fleet.nodes["a"].root / PATH) as writer,
    ):
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL}")
        fleet.until(lambda: has_key(store, url, ".gz"), "the first snapshot is there", GENEROUS_SECONDS)
        store.gate.reset()
        began = time.monotonic()
        for _ in range(commits):
            writer.run(PLAY)
            assert fleet.ask("a", "wait", name=NAME, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        documents = [asked for asked in list(store.gate.seen) if asked.method == "PUT" and asked.key.endswith(".gz")]
        assert len(documents) <= 2 * (PASSES_BURST + 1 + (time.monotonic() - began) / PASS_SECONDS)
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)
        rows = writer.run("dump")
        assert dump_of(write(tmp_path / "plain.db", readable(store, url)[NAME])) == rows

    with running(ALONE, KINDS, env=store.env) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        assert [(row["name"], row["why"]) for row in adopted(fleet, "a", url)] == [(NAME, "")]
        assert dump_of(fetched(fleet, "a", NAME)) == rows


@pytest.mark.soak
def test_large_content_that_only_a_bucket_has_is_read_in_every_way(store: Store, tmp_path: Path) -> None:
    url = store.new_bucket()
    source = tmp_path / "run"
    source.mkdir()
    with fleet_with(store, {"url": url}, ALONE) as fleet:
        write(fleet.nodes["a"].root / "models/large.pth", model := os.urandom(2 * MIB))
        fleet.ask("a", "watch", path=str(source), name="run")
        first = save(fleet, "a", source)
        snapshot = fleet.ask("a", "snapshots", name="run")[0]["snapshot"]
        reader = Reader("watch/run/state.dat", directory=fleet.nodes["a"].folder)
        save(fleet, "a", source)
        fleet.until(lambda: not copies_below(fleet, "a", first), "the older save is evicted", GENEROUS_SECONDS)
        fleet.spore("a", "restore", "run", str(tmp_path / "older"), "--snapshot", snapshot)
        assert (tmp_path / "older/state.dat").read_bytes() == first
        with reader:
            assert reader.read([("", 0, len(first))]) == [first]
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)

    with running({"x": {}}, env=store.env) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        assert not any(row["why"] for row in adopted(fleet, "x", url))
        assert fetched(fleet, "x", "model/models/large.pth").read_bytes() == model


def reconfigure(fleet: LocalFleet, url: str, **window: str) -> None:
    fleet.stop()
    fleet.sections = {"kinds": {"game": window, "checkpoint": window}}
    for node in fleet.nodes.values():
        hosts = fleet.hosts_file(allowed_external_storage=[{"url": url, "schedule": "live"}])
        (node.folder / HOSTS_FILE_NAME).write_text(hosts)
    started(fleet)


def names(fleet: LocalFleet) -> set[str]:
    return {row["name"] for row in fleet.rows("b", "ls") if "name" in row}


@pytest.mark.slow
def test_expired_data_returns_once_the_window_is_removed(store: Store, tmp_path: Path, monkeypatch) -> None:
    url, source = store.new_bucket(), write_folder(tmp_path / "set", many_files.FILES)
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    both, deleted = {NAME, many_files.NAME}, NAME.replace(".db", "-deleted.db")
    with running({"a": {}, "b": {}}, env=store.env, min_copies=1) as fleet:
        many_files.saved(fleet, "a", source, wait=1)
        reconfigure(fleet, url)
        database = fleet.nodes["a"].root / PATH
        database.parent.mkdir(exist_ok=True)
        with program(database) as writer, program(database.with_name(Path(deleted).name)) as other:
            for each in (writer, other):
                each.run(f"{CREATE}; {PLAY}")
            fleet.spore("a", "safe", "--outside", "--deadline", LONG)
            rows = writer.run("dump")
        fleet.spore("a", "safe", "--outside", "--deadline", LONG)
        fleet.spore("a", "rm", deleted)
        fleet.until(lambda: has_key(store, url, ".gz.removed"), "the deletion is stored", GENEROUS_SECONDS)
        fleet.until(lambda: any("/removed/" in key for key in store.contents(url)), "twice", GENEROUS_SECONDS)

        reconfigure(fleet, url, expire_after="60s")
        fleet.until(lambda: not names(fleet), "everything has expired", 60 + GENEROUS_SECONDS)
        refused = fleet.spore("b", "adopt", url, "--json", check=False)
        assert refused.returncode == 1
        assert {row["name"] for row in json.loads(refused.stdout) if "expire_after" in row["why"]} == both

        reconfigure(fleet, url)
        assert {(row["name"], row["why"]) for row in adopted(fleet, "b", url)} == {(name, "") for name in both}
        assert dump_of(fetched(fleet, "b", NAME)) == rows
        assert many_files.archive_of(fleet, "b", many_files.NAME) == many_files.hash_of(source)
