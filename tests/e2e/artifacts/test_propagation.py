"""Deletions and moves under `delete: propagate`, with real agents."""

import os
import shutil
import signal
import sqlite3
import time
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from storage.blobstore.own_removals import OwnRemovals
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, logged, running, started, written
from tests.support.clusters.guest_tokens import guest_token, join

pytestmark = pytest.mark.processes

SPREADS = {"roles": ["training"], "delete": "propagate"}
KINDS = {
    "kinds": {
        "chunk": {"paths": ["chunks/**/*.dat", "chunks/*.db", "chunks/*.log"], **SPREADS},
        "net": {"folders": ["nets/*/"], **SPREADS},
        "play": {"paths": ["plays/*"], "namespace": "node", "replicas": "data/synced", **SPREADS},
    }
}
HOSTS = {"a": {"role": "training"}, "b": {"ephemeral": True}}
NO_EVENTS_OF_NEW_DIRECTORIES = """
from node.base.host import inotify
decode, NEW = inotify._decode, inotify.IN_CREATE | inotify.IN_ISDIR
inotify._decode = lambda data: [event for event in decode(data) if event[1] & NEW != NEW]
"""
NO_EVENTS = """
from node.base.host import inotify
inotify._decode = lambda data: []
"""


def expect(fleet, node, *paths):
    """Wait until a root has exactly these files."""
    root = fleet.nodes[node].root

    def files():
        found = (os.path.relpath(f"{folder}/{name}", root) for folder, _, names in os.walk(root) for name in names)
        return {path for path in found if not path.startswith(".") and not path.endswith(("-wal", "-shm"))}

    try:
        fleet.until(lambda: files() == set(paths), f"{node} has the expected files", GENEROUS_SECONDS)
    finally:
        assert files() == set(paths)


def is_listed(fleet, node, path):
    manifest = fleet.nodes[node].log.with_name("manifest.db")
    with closing(sqlite3.connect(f"file:{manifest}?mode=ro", uri=True)) as connection:
        return bool(connection.execute("SELECT 1 FROM places WHERE path = ?", (path,)).fetchall())


def database(path):
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE games (moves); INSERT INTO games VALUES (1)")
    return closing(connection)


@pytest.mark.main
def test_the_deletions_and_moves_of_a_rental_and_of_a_consumer_spread():
    with running(HOSTS, KINDS, min_copies=1) as fleet:
        consumer, rental = (fleet.nodes[node].root for node in "ab")
        net = [f"nets/first/{number}.dat" for number in range(3)]
        files = ["chunks/hour/x.dat", "chunks/hour/y.dat", "chunks/again.dat", "chunks/out.dat", *net]
        for path in [*files, "plays/x", "plays/y"]:
            written(fleet, "b", path, b"equal")
        synced = ["data/synced/b/plays/x", "data/synced/b/plays/y"]
        with database(rental / "chunks/live.db"), (rental / "chunks/open.log").open("w") as log:
            print("a line", file=log, flush=True)
            expect(fleet, "a", *files, *synced, "chunks/live.db", "chunks/open.log")
            (rental / "chunks/open.log").unlink()
        (rental / "chunks/live.db").rename(rental / "chunks/done.db")
        (rental / "chunks/hour").rename(rental / "chunks/day")
        (rental / "chunks/out.dat").rename(fleet.folder / "out.dat")
        (rental / "chunks/again.dat").unlink()
        written(fleet, "b", "chunks/again.dat", b"equal")
        for path in net:
            (rental / path).unlink()
            time.sleep(0.4)
        (rental / "nets/first").rmdir()
        (consumer / synced[0]).unlink()
        (consumer / "data/synced").rename(consumer / "data/old")
        left = ["chunks/day/x.dat", "chunks/day/y.dat", "chunks/again.dat", "chunks/done.db"]
        expect(fleet, "a", *left, "data/old/b/plays/y")
        expect(fleet, "b", *left, "plays/y")

        for folder in consumer.glob("[!.]*"):
            shutil.rmtree(folder)
        (consumer / "chunks").mkdir()
        fleet.until(lambda: logged(fleet, "a", "delete_refused"), "a notices its empty root", GENEROUS_SECONDS)
        assert fleet.where("a", "chunk/chunks/again.dat")


@pytest.mark.slow
def test_a_move_survives_a_restart_and_a_deletion_precedes_the_exit():
    with running(HOSTS, KINDS, min_copies=1) as fleet:
        old = written(fleet, "b", "chunks/old.dat", b"moved")
        durable(fleet, "b", "chunk/chunks/old.dat")
        fleet.kill("a")
        new = old.rename(old.with_name("new.dat"))
        fleet.terminate("b")
        started(fleet, "a", "b")
        expect(fleet, "a", "chunks/new.dat")
        new.unlink()
        fleet.terminate("b")
        expect(fleet, "a")


@pytest.mark.slow
def test_deletions_spread_from_a_guest_and_from_a_shared_root(tmp_path):
    shared = {"role": "training", "root": str(tmp_path)}
    hosts = {"a": {"role": "training"}, "b": shared, "c": shared}
    with running(hosts, KINDS, min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        join(fleet, guest_token(fleet, "--write", "chunk/*"), "guest")
        of_guest = written(fleet, "guest", "chunks/guest.dat", b"guest")
        written(fleet, "a", "chunks/a.dat", b"a")
        fleet.until((tmp_path / "chunks/a.dat").exists, "the replica arrives", GENEROUS_SECONDS)
        (tmp_path / "chunks/b.dat").write_bytes(b"b")
        expect(fleet, "a", "chunks/guest.dat", "chunks/a.dat", "chunks/b.dat")
        of_guest.rename(of_guest.with_name("moved.dat"))
        (tmp_path / "chunks/a.dat").unlink()
        (tmp_path / "chunks/b.dat").rename(tmp_path / "chunks/c.dat")
        expect(fleet, "a", "chunks/moved.dat", "chunks/c.dat")


@pytest.mark.slow
def test_a_replica_returns_if_a_root_peer_removed_it_for_a_deletion_that_was_undone(tmp_path):
    """The test acts as the member c, which has heard of the deletion, but not yet of `spore undelete`."""
    shared = {"role": "training", "root": str(tmp_path)}
    hosts = {"a": {"role": "training"}, "b": shared, "c": shared}
    replica = tmp_path / "chunks/a.dat"
    with running(hosts, KINDS, only=("a", "b"), min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        written(fleet, "a", "chunks/a.dat", b"restored")
        durable(fleet, "a", "chunk/chunks/a.dat")
        fleet.until(replica.exists, "the replica arrives", GENEROUS_SECONDS)
        (fleet.nodes["a"].root / "chunks/a.dat").unlink()
        fleet.until(lambda: not replica.exists(), "the deletion spreads", GENEROUS_SECONDS)
        fleet.spore("a", "undelete", "chunk/chunks/a.dat")
        fleet.until(replica.exists, "the replica arrives", GENEROUS_SECONDS)
        durable(fleet, "b", "chunk/chunks/a.dat")
        removals = OwnRemovals()
        removals.shared_folder = tmp_path / ".spore/vacated"
        removals.add("chunks/a.dat")
        replica.unlink()
        fleet.until(replica.exists, "the replica arrives", GENEROUS_SECONDS)


@pytest.mark.main
def test_a_new_member_replaces_the_deleted_replica_that_a_killed_member_has_left(tmp_path):
    shared = {"role": "training", "root": str(tmp_path)}
    hosts = {"a": {"role": "training"}, "b": shared, "c": shared}
    replica = tmp_path / "data/synced/a/plays/x"
    with running(hosts, KINDS, only=("a", "b"), min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        original = written(fleet, "a", "plays/x", b"first")
        fleet.until(replica.exists, "the replica arrives", GENEROUS_SECONDS)
        durable(fleet, "a", "play/a/plays/x")
        fleet.kill("b")
        fleet.spore("a", "rm", "play/a/plays/x", "--yes")
        fleet.until(lambda: not original.exists(), "the original is deleted", GENEROUS_SECONDS)
        original.write_bytes(b"second")
        started(fleet, "c")
        fleet.until(lambda: replica.exists() and replica.read_bytes() == b"second", "it is replaced", GENEROUS_SECONDS)


@pytest.mark.slow
def test_a_member_deletes_the_undeleted_replica_that_an_absent_member_put_in_place_of_a_found_copy(tmp_path):
    """On NFS, c gets no event when b replaces the copy, so its manifest still lists a user's file there."""
    (tmp_path / "sitecustomize.py").write_text(NO_EVENTS)
    shared = tmp_path / "shared"
    member = {"role": "training", "provider": "pair", "root": str(shared)}
    hosts = {"a": {"role": "training"}, "b": member, "c": member}
    routing = {"nfs_sharing_groups": [["b", "c"]], "auto_sync_interval_seconds": 2, "min_copies": 1}
    name = "chunk/chunks/x.dat"
    replica = shared / "chunks/x.dat"
    with running(hosts, KINDS, only=("a",), env={"PYTHONPATH": str(tmp_path)}, **routing) as fleet:
        (shared / "chunks").mkdir(parents=True)
        for path in ("chunks/equal.dat", "chunks/x.dat"):
            written(fleet, "a", path, b"equal")
            fleet.until(partial(is_listed, fleet, "a", path), "a ingests its file", GENEROUS_SECONDS)
            (shared / path).write_bytes(b"equal")
        started(fleet, "b")
        fleet.until(lambda: len(fleet.where("a", name)["holders"]) > 1, "b finds its copy", GENEROUS_SECONDS)
        started(fleet, "c")
        fleet.until(partial(is_listed, fleet, "c", "chunks/x.dat"), "c lists the copy", GENEROUS_SECONDS)
        agent = fleet.nodes["c"].process.pid
        os.kill(agent, signal.SIGSTOP)
        try:
            fleet.spore("a", "rm", name, "--yes")
            fleet.until(lambda: not replica.exists(), "b removes the copy", GENEROUS_SECONDS)
            fleet.spore("a", "undelete", name)
            fleet.until(replica.exists, "b publishes a replica", GENEROUS_SECONDS)
        finally:
            os.kill(agent, signal.SIGCONT)
        durable(fleet, "c", name)
        fleet.terminate("b")
        fleet.spore("a", "rm", name, "--yes")
        fleet.until(lambda: not replica.exists(), "c removes the replica", GENEROUS_SECONDS)
        assert (shared / "chunks/equal.dat").read_bytes() == b"equal"


@pytest.mark.slow
def test_an_undeleted_file_returns_to_a_shared_root_although_the_member_that_recorded_it_was_down(tmp_path):
    shared = tmp_path / "shared"
    member = {"role": "training", "provider": "pair", "root": str(shared)}
    hosts = {"a": {"role": "training"}, "b": member, "c": member}
    name = "chunk/chunks/x.dat"
    original = shared / "chunks/x.dat"
    with running(hosts, KINDS, only=("a", "c"), nfs_sharing_groups=[["b", "c"]], min_copies=1) as fleet:
        original.parent.mkdir()
        original.write_bytes(b"restored")
        expect(fleet, "a", "chunks/x.dat")
        started(fleet, "b")
        fleet.until(partial(is_listed, fleet, "b", "chunks/x.dat"), "b lists the file", GENEROUS_SECONDS)
        fleet.kill("c")
        original.unlink()
        expect(fleet, "a")
        fleet.spore("a", "undelete", name)
        fleet.until(lambda: fleet.where("b", name), "b has the restored version", GENEROUS_SECONDS)
        started(fleet, "c")
        fleet.until(original.exists, "the file returns", GENEROUS_SECONDS)
        assert original.read_bytes() == b"restored"


@pytest.mark.slow
def test_a_burst_of_deletions_spreads_although_inotify_overflows():
    with running(HOSTS, KINDS, min_copies=1) as fleet:
        first, last = (written(fleet, "b", f"chunks/{name}.dat", b"") for name in ("first", "last"))
        expect(fleet, "a", "chunks/first.dat", "chunks/last.dat")
        agent = fleet.nodes["b"].process.pid
        os.kill(agent, signal.SIGSTOP)
        try:
            first.unlink()
            for _ in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) // 2):
                first.with_suffix(".tmp").touch()
                first.with_suffix(".tmp").unlink()
            last.unlink()
        finally:
            os.kill(agent, signal.SIGCONT)
        expect(fleet, "a")


@pytest.mark.slow
def test_the_deletion_of_a_directory_spreads_although_spore_has_removed_its_predecessor():
    with running(HOSTS, KINDS, min_copies=1) as fleet:
        written(fleet, "b", "nets/best/old.dat", b"old")
        expect(fleet, "a", "nets/best/old.dat")
        fleet.spore("a", "rm", "net/nets/best", "--yes")
        expect(fleet, "b")
        member = written(fleet, "b", "nets/best/new.dat", b"new")
        expect(fleet, "a", "nets/best/new.dat")
        shutil.rmtree(member.parent)
        expect(fleet, "a")


@pytest.mark.slow
def test_two_quick_moves_by_a_consumer_spread():
    with running(HOSTS, KINDS, min_copies=1) as fleet:
        root = fleet.nodes["a"].root
        written(fleet, "b", "nets/first/x.dat", b"net")
        expect(fleet, "a", "nets/first/x.dat")
        (root / "nets/first").rename(root / "nets/second").rename(root / "nets/third")
        expect(fleet, "b", "nets/third/x.dat")


@pytest.mark.main
def test_a_deletion_spreads_from_a_shared_directory_that_no_scan_has_seen(tmp_path):
    """On NFS, a directory that another host creates causes no event."""
    (tmp_path / "sitecustomize.py").write_text(NO_EVENTS_OF_NEW_DIRECTORIES)
    shared = tmp_path / "shared"
    shared.mkdir()
    member = {"role": "training", "provider": "pair", "root": str(shared)}
    hosts = {"a": {"role": "training"}, "b": member, "c": member}
    routing = {"nfs_sharing_groups": [["b", "c"]], "auto_sync_interval_seconds": 3600, "min_copies": 1}
    with running(hosts, KINDS, env={"PYTHONPATH": str(tmp_path)}, **routing) as fleet:
        written(fleet, "a", "chunks/kept.dat", b"kept")
        written(fleet, "a", "chunks/new/x.dat", b"deleted")
        name = "chunk/chunks/new/x.dat"
        for each in ("chunk/chunks/kept.dat", name):  # a gets no events either, so the wait ingests the file
            fleet.ask("a", "wait", name=each, copies=1, timeout_seconds=GENEROUS_SECONDS)
        fleet.until((shared / "chunks/new/x.dat").exists, "the replica arrives")
        fleet.until(lambda: len(fleet.where("a", name)["holders"]) > 1, "the group reports its replica")
        (shared / "chunks/new/x.dat").unlink()
        expect(fleet, "a", "chunks/kept.dat")
