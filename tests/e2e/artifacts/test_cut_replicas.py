"""A replica that was merely cut short never becomes the newest version."""

import os
import sqlite3
from contextlib import closing, suppress

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, written

pytestmark = pytest.mark.processes

KINDS = {"kinds": {"net": {"paths": ["files/*"], "folders": ["nets/*/"], "strategy": "broadcast"}}}
SIZE = 20_000


@pytest.fixture(scope="module")
def fleet():
    with running({"a": {}, "b": {}}, KINDS, min_copies=1) as fleet:
        yield fleet


def replica_of(fleet, name):
    """Write a file or a directory on a. Return the file on b."""
    paths = [f"{name}/one", f"{name}/two"] if name.startswith("nets") else [name]
    for path in paths:
        written(fleet, "a", path, os.urandom(SIZE))
    replica = fleet.nodes["b"].root / paths[-1]
    fleet.until(replica.exists, "the replica arrives", GENEROUS_SECONDS)
    return replica


def origin_of(fleet, name):
    return (fleet.where("b", f"net/{name}") or {}).get("origin")


def size_of(path):
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def assert_repaired(fleet, name, replica, size):
    fleet.until(lambda: origin_of(fleet, name) == "b" or size_of(replica) == size, "b repairs it", GENEROUS_SECONDS)
    assert origin_of(fleet, name) == "a"


@pytest.mark.main(cases=["files/cut"])
@pytest.mark.parametrize("name", ["files/cut", "nets/cut"])
def test_a_truncated_replica_is_withheld(fleet, name):
    os.truncate(replica_of(fleet, name), SIZE // 2)
    fleet.spore("b", "flush", check=False)
    names = (name, f"{name}~b~incomplete")
    fleet.until(lambda: "b" in [origin_of(fleet, each) for each in names], "b records it", GENEROUS_SECONDS)
    assert origin_of(fleet, name) == "a"


@pytest.mark.parametrize("name", ["files/damaged", "nets/damaged"])
def test_a_replica_that_shrank_without_a_new_time_is_repaired(fleet, name):
    replica = replica_of(fleet, name)
    before = replica.stat()
    with replica.open("r+b") as file:
        file.truncate(SIZE // 2)
        os.utime(replica, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert_repaired(fleet, name, replica, SIZE)


def test_truncated_replicas_of_a_live_database_and_a_large_log_are_repaired(fleet):
    folder = fleet.nodes["a"].root / "files"
    folder.mkdir(exist_ok=True)
    with closing(sqlite3.connect(folder / "live.db")) as database, (folder / "large.log").open("w") as log:
        database.executescript(f"PRAGMA journal_mode = WAL; CREATE TABLE games AS SELECT randomblob({SIZE})")
        print("a line of text\n" * 600_000, file=log, flush=True)
        fleet.spore("a", "flush")
        for name in ("files/live.db", "files/large.log"):
            replica = fleet.nodes["b"].root / name
            fleet.until(lambda replica=replica: size_of(replica) > SIZE, "the replica arrives", GENEROUS_SECONDS)
            size = size_of(replica)
            os.truncate(replica, size // 2)
            assert_repaired(fleet, name, replica, size)


@pytest.mark.parametrize("name", ["files/saved", "nets/saved"])
def test_a_shorter_save_over_a_replica_is_a_new_version(fleet, name):
    replica_of(fleet, name).write_bytes(os.urandom(SIZE // 2))
    fleet.until(lambda: origin_of(fleet, name) == "b", "b publishes it", GENEROUS_SECONDS)
