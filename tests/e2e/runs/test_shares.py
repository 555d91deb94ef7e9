"""Checkpoints of two hosts on real agents: from requests, from watched directories, from a guest, and in a bucket."""

import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import spore
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import SnapshotChoice, restore
from node.commands.workflows.get.download import fetch
from node.config import HOSTS_FILE_NAME
from protocol.errors import Code
from storage.archive.layout import Layout, Listing
from storage.blobstore.mappings import CLOCK_REALTIME_COARSE
from storage.portable.headers import Entry
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, running, started
from tests.support.clusters.backups import ALONE, fleet_with, has_part
from tests.support.clusters.guests import enrol, scope_of
from tests.support.clusters.shares import HOLDERS, HOSTS, job, saves
from tests.support.disks.trees import write
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.system
RUN = "checkpoint/checkpoints/run"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running({node: {} for node in (*HOSTS, *HOLDERS)}, min_copies=1) as cluster:
        yield cluster


def share(
    fleet: LocalFleet, host: int, folder: Path, files: dict[str, bytes], node: str = "", **more: Any
) -> dict[str, Any]:
    for path, content in files.items():
        write(folder / path, content)
    terms = {"path": str(folder), "inode": folder.stat().st_ino, "job": job(host), "save": "1", "files": list(files)}
    terms["name"] = f"{RUN}/{folder.name}"
    row: dict[str, Any] = fleet.ask(node or HOSTS[host], "share", **terms | more)
    return row


def got(fleet: LocalFleet, node: str, target: Path, name: str, **more: Any) -> dict[str, bytes]:
    fetch({"name": name, **more}, str(target), fleet.nodes[node].folder)
    return {str(path.relative_to(target)): path.read_bytes() for path in target.rglob("*") if path.is_file()}


def refusal(fleet: LocalFleet, node: str, request: str, **arguments: Any) -> CommandError:
    with pytest.raises(CommandError) as raised, Client(fleet.nodes[node].folder) as client:
        client.ask(request, **arguments)
    return raised.value


@pytest.mark.ci
def test_shares_become_one_checkpoint(fleet: LocalFleet, tmp_path: Path) -> None:
    equal, own = os.urandom(2 << 20), [os.urandom(2 << 20) for _ in HOSTS]
    many = {f"small/{number}.json": b"%d" % number for number in range(270)}
    halves = [
        {"__0_0.distcp": own[0], "same.bin": equal, "state.bin": b"of a", "empty": b""},
        {"__1_0.distcp": own[1], "same.bin": equal, "state.bin": b"of b"},
    ]
    name, in_root = f"{RUN}/step-1", fleet.nodes["b"].root / "checkpoints/run/step-1"
    assert share(fleet, 0, tmp_path / "a/step-1", halves[0])["missing_ranks"] == [1]
    saves(fleet, "c", RUN, ("step-1", False))
    assert [(row["state"], row["missing_ranks"]) for row in fleet.rows("c", "ls")] == [("incomplete", [1])]
    assert refusal(fleet, "c", "get", name=name).code is Code.CHECKPOINT_INCOMPLETE
    assert refusal(fleet, "c", "get", name=f"{RUN}/*", newest=True).code is Code.NOT_FOUND
    assert "rank 1 of 2 is missing" in str(refusal(fleet, "a", "wait", name=name, copies=1, timeout_seconds=0.2))
    assert [row["name"] for row in fleet.ask("c", "risk", cluster=True) if row.get("orphaned")] == [name]

    share(fleet, 1, in_root, halves[1])
    assert fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
    assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
    stored = [sorted(node for node in HOLDERS if copies_below(fleet, node, each)) for each in (*own, equal)]
    assert sorted(stored[:2]) == [["c"], ["d"]]
    assert stored[2] == stored[0]
    for node in HOLDERS:
        saves(fleet, node, RUN, ("step-1", True))
    where = fleet.ask("c", "where", name=name)
    assert (where["hosts"], where["durable"], where["size"]) == (2, True, 3 * len(equal) + 8)
    planned = {row["node"] for row in fleet.ask("c", "plan", name=name)["holders"]}
    assert planned == {"a", *stored[0]}
    whole = halves[1] | halves[0] | {"state.bin~host1": b"of b"}
    assert got(fleet, "c", tmp_path / "whole", f"{RUN}/*", newest=True) == whole
    assert got(fleet, "d", tmp_path / "b", name, host=1, only=["state.bin"]) == {"state.bin": b"of b"}
    assert spore.read(f"{name}/__1_0.distcp", directory=fleet.nodes["a"].folder) == own[1]

    share(fleet, 0, tmp_path / "a/step-2", many, keep_last=1)
    layout = Layout(Listing((Entry("sent.bin", 0o644, 512),)))
    archive = layout.before(0) + b"x" * 512 + layout.end
    terms = {"kind": "checkpoint", "name": "checkpoints/run/step-2", "size": len(archive), "folder": True}
    with Client(fleet.nodes["b"].folder) as client:
        client.request("put", terms | {"share": json.dumps({"job": job(1), "save": "1"})})
        client.sock.sendall(archive)
        assert client.receive()["answer"]["name"] == f"{RUN}/step-2"
    saves(fleet, "c", RUN, ("step-2", True))
    spore.get(f"{RUN}/step-2", tmp_path / "second", directory=fleet.nodes["c"].folder)
    assert len([*(tmp_path / "second").rglob("*.*")]) == len(many) + 1
    assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
    fleet.ask("c", "rm", name=f"{RUN}/step-2")
    assert fleet.ask("c", "saves", name=f"{RUN}/") == []
    shutil.rmtree(in_root)


def test_watches_share_the_checkpoints_of_their_job(fleet: LocalFleet, tmp_path: Path) -> None:
    def save(host: int, step: str, content: bytes) -> dict[str, Any]:
        write(tmp_path / HOSTS[host] / step / f"model-rank{host}.bin", content)
        return flush(host)

    def flush(host: int) -> dict[str, Any]:
        watched = str(tmp_path / HOSTS[host])
        taken: dict[str, Any] = fleet.ask(HOSTS[host], "snapshot", name=watched, ended=True, timeout_seconds=60)
        assert taken["durable"], taken
        return taken

    for host, name in enumerate(("job", "job/host-1")):
        write(tmp_path / HOSTS[host] / "train.log", name)
        terms = {"name": name, "keep_last": 2, "job": job(host), "series": "job"}
        fleet.ask(HOSTS[host], "watch", path=str(tmp_path / HOSTS[host]), **terms)
    (lacking,) = save(0, "step-1", b"a1")["pending"]
    assert (lacking["path"], lacking["why"]) == ("step-1", "is incomplete: rank 1 of 2 is missing")
    assert save(1, "step-1", b"b1")["files"] == 1
    (first,) = saves(fleet, "c", "watch/job", ("step-1", True))
    write(tmp_path / "b/step-1/late-rank1.bin", b"late")
    flush(1)
    fleet.until(lambda: fleet.ask("c", "saves", name="watch/job/")[0]["files"] == 3, "it has grown", GENEROUS_SECONDS)
    assert saves(fleet, "c", "watch/job", ("step-1", True))[0]["save"] == first["save"]

    save(0, "step-1", b"a2")
    saves(fleet, "c", "watch/job", ("step-1", False), ("step-1", True))
    assert got(fleet, "c", tmp_path / "old", "watch/job/step-1")["model-rank0.bin"] == b"a1"
    assert refusal(fleet, "c", "snapshots", name="job/step-1").code is Code.NOT_FOUND
    assert [row["name"] for row in fleet.ask("c", "watches")] == ["job", "job/host-1"]
    shutil.rmtree(tmp_path / "a/step-1")
    for step in ("step-2", "step-3"):
        save(0, step, b"aaaa"), save(1, step, b"bbbb")  # as large as step-1, or that would be protected
    saves(fleet, "c", "watch/job", ("step-3", True), ("step-2", True))
    assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]

    for node in HOSTS:
        fleet.ask(node, "unwatch", name=str(tmp_path / node))

    def is_removed() -> bool:
        try:
            return bool(fleet.ask("c", "rm", name="watch/job"))
        except CommandError:  # it has not heard yet that the watches have ended
            return False

    fleet.until(is_removed, "the run is removed", GENEROUS_SECONDS)
    assert (fleet.ask("c", "saves", name="watch/job/"), fleet.ask("c", "watches")) == ([], [])


@pytest.mark.slow
def test_a_file_in_a_running_jobs_retired_save_is_not_safe(fleet: LocalFleet, tmp_path: Path) -> None:
    for host, name in enumerate(("late", "late/host-1")):
        write(tmp_path / HOSTS[host] / "train.log", name)
        terms = {"name": name, "keep_last": 2, "job": job(host), "series": "late"}
        fleet.ask(HOSTS[host], "watch", path=str(tmp_path / HOSTS[host]), **terms)
    for step in (1, 2, 3):
        for host, node in enumerate(HOSTS):
            write(tmp_path / node / f"step-{step}/model-rank{host}.bin", f"{step} {host}")
            fleet.ask(node, "snapshot", name=str(tmp_path / node), ended=True, timeout_seconds=GENEROUS_SECONDS)
        shutil.rmtree(tmp_path / "a/step-1", ignore_errors=True)
    saves(fleet, "b", "watch/late", ("step-3", True), ("step-2", True))
    export = tmp_path / "b/step-1/export.bin"
    write(export, b"only here")
    assert "step-1" in fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["why"]
    export.rename(tmp_path / "b/export.bin")
    assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
    for node in HOSTS:
        fleet.ask(node, "unwatch", name=str(tmp_path / node))


def test_restored_files_from_a_faster_clock_are_not_shared_again(fleet: LocalFleet, tmp_path: Path) -> None:
    restored, later = tmp_path / "step-1/model-rank1.bin", time.time() + 3_600
    write(restored, b"of the previous job")
    os.utime(restored, (later, later))
    changed_ns = restored.stat().st_ctime_ns
    fleet.until(lambda: time.clock_gettime_ns(CLOCK_REALTIME_COARSE) > changed_ns, "a tick", GENEROUS_SECONDS)
    fleet.ask("a", "watch", path=str(tmp_path), name="slow", job=job(0), series="slow")
    write(tmp_path / "step-1/model-rank0.bin", b"new")
    taken = fleet.ask("a", "snapshot", name=str(tmp_path), ended=True, timeout_seconds=GENEROUS_SECONDS)
    assert taken["files"] == 1  # no share has the old file, so the flush stores it as ~incomplete
    fleet.ask("a", "unwatch", name=str(tmp_path))
    assert [(row["files"], row["size"]) for row in fleet.ask("a", "saves", name="watch/slow/")] == [(1, 3)]


def test_a_guest_is_one_of_the_hosts(fleet: LocalFleet, tmp_path: Path) -> None:
    enrol(fleet, "guest", scope_of(write=[f"{RUN}/*"]))
    fleet.start("guest")
    terms = {"job": job(0, "rented") | {"nodes": ["guest", "b"]}, "keep_last": 1}
    for step in ("step-8", "step-9"):
        share(fleet, 0, tmp_path / "guest" / step, {"rank0.bin": (ours := os.urandom(2 << 20))}, "guest", **terms)
        share(
            fleet, 1, tmp_path / "b" / step, {"rank1.bin": step.encode()}, job=terms["job"] | {"host": 1, "ranks": [1]}
        )
        assert fleet.ask("guest", "wait", name=f"{RUN}/{step}", copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
    saves(fleet, "guest", RUN, ("step-9", True))
    assert got(fleet, "guest", tmp_path / "whole", f"{RUN}/step-9") == {"rank0.bin": ours, "rank1.bin": b"step-9"}


@pytest.mark.slow
def test_an_ssh_backup_has_a_whole_checkpoint_that_another_node_adopts(tmp_path: Path) -> None:
    there, contents = tmp_path / "backup", {f"rank{host}.bin": os.urandom(300_000) for host in range(2)}
    with sshd_in(tmp_path / "sshd") as sshd, running(ALONE) as fleet:
        for host, (path, content) in enumerate(contents.items()):
            share(fleet, host, tmp_path / f"{host}/step-1", {path: content}, "a")
        share(fleet, 0, tmp_path / "0/step-2", {"rank0.bin": b"without the other host"}, "a")
        fleet.stop()
        over_ssh = {"host": "127.0.0.1", "path": str(there), "schedule": "0 0 1 1 *", "ssh": sshd.section()}
        (fleet.nodes["a"].folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(allowed_external_storage=[over_ssh]))
        started(fleet)
        fleet.until(lambda: fleet.ask("a", "status")["external"][0]["done_for"], "it is done", GENEROUS_SECONDS)
    with running({"x": {}}) as fleet:
        rows = json.loads(fleet.spore("x", "adopt", str(there), "--json", check=False).stdout)
        assert {row["name"]: bool(row["why"]) for row in rows} == {f"{RUN}/step-1": False, f"{RUN}/step-2": True}
        assert got(fleet, "x", tmp_path / "adopted", f"{RUN}/*", newest=True) == contents


@pytest.mark.slow
def test_a_bucket_keeps_whole_checkpoints_that_another_node_adopts(store: Store, tmp_path: Path) -> None:
    url, steps = store.new_bucket(), [[os.urandom(300_000) for _ in HOSTS] for _ in range(3)]
    with fleet_with(store, {"url": url}, ALONE) as fleet:
        for step, contents in enumerate(steps):
            for host, content in enumerate(contents):
                share(fleet, host, tmp_path / f"{host}/step-{step}", {f"rank{host}.bin": content}, "a", keep_last=1)
            fleet.ask("a", "outside", name=f"{RUN}/step-{step}", timeout_seconds=GENEROUS_SECONDS)
            assert all(has_part(store, url, content) for content in contents)
            saves(fleet, "a", RUN, (f"step-{step}", True))
        fleet.until(lambda: not any(has_part(store, url, c) for c in steps[0]), "it is pruned", GENEROUS_SECONDS)
    with running({"x": {}}, env=store.env) as fleet, pytest.MonkeyPatch.context() as patch:
        for name, value in store.env.items():
            patch.setenv(name, value)
        assert not any(row["why"] for row in json.loads(fleet.spore("x", "adopt", url, "--json").stdout))
        newest = got(fleet, "x", tmp_path / "adopted", f"{RUN}/*", newest=True)
        assert newest == {"rank0.bin": steps[2][0], "rank1.bin": steps[2][1]}


def test_a_watch_stays_part_of_its_job_after_a_restore_into_its_directory(fleet: LocalFleet, tmp_path: Path) -> None:
    notes = write(tmp_path / "notes.txt", b"first")
    fleet.ask("a", "watch", path=str(tmp_path), name="back", job=job(0), series="back")
    first = fleet.ask("a", "snapshot", name="back", timeout_seconds=GENEROUS_SECONDS)["snapshot"]
    write(notes, b"second")
    restore(fleet.nodes["a"].folder, "back", tmp_path, SnapshotChoice(snapshot=first))
    write(tmp_path / "step-1/model-rank0.bin", b"new")
    fleet.ask("a", "snapshot", name="back", ended=True, timeout_seconds=GENEROUS_SECONDS)
    fleet.ask("a", "unwatch", name="back")
    assert notes.read_bytes() == b"first"
    assert [(row["files"], row["size"]) for row in fleet.ask("a", "saves", name="watch/back/")] == [(1, 3)]


def test_expiry_keeps_the_newest_save_of_each_series(fleet: LocalFleet, tmp_path: Path) -> None:
    top = "checkpoint/expiring"
    names = [f"{top}/{last}" for last in ("actor-1", "actor-2", "critic-3", "other/actor-4")]
    for name in names:
        for host in range(2):
            share(fleet, host, tmp_path / str(host) / name, {f"rank{host}.bin": os.urandom(100)}, name=name)
        assert fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]

    def has_settled() -> bool:
        durable = [row for row in fleet.ask("a", "saves", name=f"{top}/") if row["durable"]]
        return len(durable) == len(fleet.rows("a", "matching", pattern=f"{top}/*", older_seconds=0)) == len(names)

    fleet.until(has_settled, "all saves are durable", GENEROUS_SECONDS)
    expired = fleet.ask("a", "expire", glob=f"{top}/*", older_seconds=0)
    assert (expired["removed"], sorted(expired["kept"])) == (1, names[1:])
    files = [(row["path"], row["size"]) for row in fleet.rows("a", "contents", name=names[1])]
    assert files == [("rank0.bin", 100), ("rank1.bin", 100)]


@pytest.mark.soak
@pytest.mark.parametrize(("hosts", "kept"), [(ALONE, ["step-2"]), ({"a": {}, "b": {}}, ["step-1", "step-2"])])
def test_a_save_does_not_expire_while_the_next_lacks_its_copies(hosts: Any, kept: list[str], tmp_path: Path) -> None:
    with running(hosts, only=("a",), min_copies=1) as fleet:
        for step in (1, 2):
            for host in range(2):
                share(fleet, host, tmp_path / f"{host}/step-{step}", {f"rank{host}.bin": os.urandom(100)}, "a")
        expired = fleet.ask("a", "expire", glob=f"{RUN}/*", older_seconds=0)
        assert sorted(expired["kept"]) == [f"{RUN}/{last}" for last in kept]
