"""Tests `wait` for a whole version of a database that a stream replaces meanwhile."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from node.base.ipc.errors import CommandError
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started

pytestmark = pytest.mark.system

KINDS = {"kinds": {"study": {"paths": ["*.db"], "namespace": "node"}}}
NAME = "study/a/x.db"


@pytest.mark.main
def test_wait_continues_with_the_stream() -> None:
    with ThreadPoolExecutor() as threads, running(sections=KINDS, copy_max="512 KiB") as fleet:
        path = fleet.nodes["a"].root / "x.db"
        fleet.kill("b")
        fleet.kill("c")
        with closing(sqlite3.connect(fleet.folder / "x.db")) as database:
            database.executescript("CREATE TABLE t AS SELECT randomblob(1000000); PRAGMA journal_mode=WAL")
        (fleet.folder / "x.db").rename(path)
        waiting = threads.submit(fleet.ask, "a", "wait", name=NAME, copies=2, timeout_seconds=GENEROUS_SECONDS)
        with pytest.raises(CommandError):
            fleet.ask("a", "wait", name=NAME, copies=2, timeout_seconds=3)
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            database.executescript("INSERT INTO t VALUES (1); PRAGMA wal_checkpoint")
            started(fleet, "b")
            started(fleet, "c")
            assert waiting.result()["durable"]


@pytest.mark.slow
def test_wait_on_another_node_warns_only_once_the_writer_is_gone() -> None:
    with (
        running(sections=KINDS, copy_max="512 KiB") as fleet,
        closing(sqlite3.connect(fleet.nodes["a"].root / "x.db", isolation_level=None)) as database,
    ):

        def wait(node: str) -> dict:
            return fleet.ask(node, "wait", name=NAME, copies=1, timeout_seconds=GENEROUS_SECONDS)

        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t AS SELECT randomblob(1000000)")
        for _ in range(3):
            database.execute("INSERT INTO t VALUES (1)")
            fleet.ask("a", "wait", name=NAME, copies=2, timeout_seconds=GENEROUS_SECONDS)
            assert "warning" not in wait("b")
        fleet.kill("a")
        assert "its writer a has not acknowledged" in wait("b")["warning"]


@pytest.mark.slow
def test_wait_does_not_count_a_killed_holder() -> None:
    with (
        running(sections=KINDS, copy_max="512 KiB") as fleet,
        closing(sqlite3.connect(fleet.nodes["a"].root / "x.db", isolation_level=None)) as database,
    ):
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t AS SELECT randomblob(1000000)")
        (fleet.folder / "plain").write_text("content")
        put = ("put", str(fleet.folder / "plain"), "--kind", "file", "--wait", "2")
        fleet.spore("a", *put)
        fleet.ask("a", "wait", name=NAME, copies=2, timeout_seconds=GENEROUS_SECONDS)
        fleet.kill("b")
        assert fleet.spore("a", *put, "--timeout", "1", check=False).returncode == 1
        for name in (NAME, "file/plain"):
            with pytest.raises(CommandError, match="it stays accepted here"):
                fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=1)
            assert fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
