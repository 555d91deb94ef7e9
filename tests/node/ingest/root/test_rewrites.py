"""Under `delete: propagate`, a write with equal bytes reaches the core as a write, whoever reads the file first."""

import asyncio
import os
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from node.ingest.root.ingestor import Ingestor
from node.ingest.root.missing_files import MissingFiles
from protocol.fleet import Kind
from protocol.names import folder_name
from protocol.values import Place
from storage.blobstore.claims import Claims
from storage.blobstore.revalidation import Confidence
from tests.support.components.ingestors import FLEET, LONG_AGO, Node
from tests.support.components.net import until
from tests.support.known_faults import known_fault

NAMES = {"flags/x": "flag/flags/x", "nets/x/": folder_name("net/nets/x")}  # by path
PATHS = pytest.mark.parametrize("path", list(NAMES))


def write(node: Node, path: str, mtime_seconds: float) -> None:
    """Replace a file or a directory with the same bytes."""
    shutil.rmtree(node.root / path, ignore_errors=True)
    file = node.bench.write(f"{path}a.dat" if path.endswith("/") else path, b"same")
    os.utime(file, (mtime_seconds, mtime_seconds))


def node_with(tmp_path: Path, path: str, shared: bool = False) -> Node:
    """Return a stopped node that has ingested a path."""
    delete = "propagate"
    kinds = (Kind("flag", paths=("flags/*",), delete=delete), Kind("net", folders=("nets/*",), delete=delete))
    node = Node(tmp_path, fleet=replace(FLEET, kinds=kinds), shared=shared)
    write(node, path, LONG_AGO)
    node.live(NAMES[path])
    return node


def forget(node: Node, path: str) -> None:
    del node.memory.places[path], node.bench.manifest.places[path]
    node.bench.blobstore.revalidator.places.drop(path)


@PATHS
def test_equal_bytes_that_were_written_while_the_agent_was_down_are_a_write(tmp_path: Path, path: str) -> None:
    node = node_with(tmp_path, path)
    write(node, path, LONG_AGO + 100)
    node.live(NAMES[path])
    with known_fault("A file vanishes or returns"):
        assert node.puts[NAMES[path]].known


@PATHS
def test_a_root_that_was_restored_without_times_is_no_write(tmp_path: Path, path: str) -> None:
    node = node_with(tmp_path, path)
    for file in (file for file in node.root.rglob("*") if file.is_file()):
        os.utime(file, (LONG_AGO + 100, LONG_AGO + 100))
    node.live(NAMES[path])
    assert not node.puts[NAMES[path]].known


@PATHS
@pytest.mark.parametrize("is_outdated", [True, False])
def test_a_found_copy_is_no_write(tmp_path: Path, path: str, is_outdated: bool) -> None:
    node = node_with(tmp_path, path)
    forget(node, path)
    versions = node.memory.records[NAMES[path]]
    if is_outdated:
        versions.insert(0, replace(versions[0], hlc=2, digest=bytes(range(32))))
    write(node, path, LONG_AGO + 100 * is_outdated)
    node.live(NAMES[path])
    assert not node.puts[NAMES[path]].known


@PATHS
@pytest.mark.parametrize("reader", ["a peer's check", "the index of a shared root"])
def test_a_reader_does_not_hide_a_rewrite_from_the_watcher(tmp_path: Path, path: str, reader: str) -> None:
    node = node_with(tmp_path, path, shared=True)
    blobstore = node.bench.blobstore
    listed = node.memory.places[path]

    async def story(ingestor: Ingestor) -> None:
        await until(lambda: ingestor.root_scanned, "the first scan")
        write(node, path, LONG_AGO + 100)  # the watcher cannot run before the next `await`
        if reader == "a peer's check":
            with closing(blobstore.revalidator.open(listed, Confidence.SAME)):
                pass
        else:
            blobstore.root_peers.index(node.memory.records[NAMES[path]][0], path)
        blobstore.unlink([blobstore.place_at(path)])  # as a tombstone does
        assert (node.root / path).exists()
        await until(lambda: NAMES[path] in node.puts, "the rewrite to be put")
        assert node.puts[NAMES[path]].known

    node.play(story)


@PATHS
def test_a_rewrite_is_indexed_once_a_root_peer_has_claimed_it(tmp_path: Path, path: str) -> None:
    node = node_with(tmp_path, path, shared=True)
    (version,) = node.memory.records[NAMES[path]]
    mtime_seconds = int(LONG_AGO) + 100
    write(node, path, mtime_seconds)
    assert node.bench.blobstore.root_peers.index(version, path) is None
    Claims(replace(node.bench.store, node="peer"), node.bench.files).claim(path, version.size, mtime_seconds * 10**9)
    assert node.bench.blobstore.root_peers.index(version, path) is not None


@PATHS
def test_an_original_that_was_deleted_while_the_agent_was_down_is_withdrawn_before_retention_starts(
    tmp_path: Path, path: str
) -> None:
    """Retention would take the listed file for a write that a tombstone had not seen, and restore it everywhere."""
    node = node_with(tmp_path, path, shared=True)
    original = node.memory.places[path]
    shutil.rmtree(node.root / path.partition("/")[0])

    async def users_places(after: str, limit: int) -> list[Place]:
        await asyncio.sleep(0.05)  # a busy manifest
        return [] if after else [original]

    node.memory.queries.users_places = users_places
    node.live()
    assert node.withdrawn == [path]


def test_a_failed_check_of_originals_is_due_again_at_the_next_scan(tmp_path: Path) -> None:
    """Retention waits for that check, and would otherwise start without it after ten minutes."""
    node = node_with(tmp_path, "flags/x")
    failures = []

    async def users_places(after: str, limit: int) -> list[Place]:
        failures.append(after)
        raise sqlite3.OperationalError("database is locked")

    def has_check_ended() -> bool:
        return bool(failures) and node.ingestor.missing.is_check_due

    node.memory.queries.users_places = users_places
    node.live(known=False, until_then=has_check_ended)
    assert node.root_known == 0


def test_originals_do_not_count_as_checked_while_the_root_is_unreachable(tmp_path: Path) -> None:
    node = node_with(tmp_path, "flags/x")
    original = node.memory.places["flags/x"]
    (node.root / original.path).unlink()
    withdrawals = []

    async def users_places(after: str, limit: int) -> list[Place]:
        return [] if after else [original]

    node.memory.queries.users_places = users_places
    missing = MissingFiles(node.bench.blobstore, node.memory, None, withdrawals.append)

    async def story() -> None:
        unmounted = node.root.rename(tmp_path / "unmounted")
        await missing.check_all()
        assert (withdrawals, missing.originals_checked.is_set(), missing.is_check_due) == ([], False, True)
        unmounted.rename(node.root)
        await missing.check_all()
        assert [each.place for each in withdrawals] == [original]
        assert (missing.originals_checked.is_set(), missing.is_check_due) == (True, False)

    asyncio.run(story())
