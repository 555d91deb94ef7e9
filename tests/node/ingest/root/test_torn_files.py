"""A file that stays open or keeps changing is copied as it is, and still counts as unprotected."""

import asyncio
import fcntl
import mmap
import os
import subprocess
import sys
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path

import pytest

from node.ingest.files import pacing
from node.ingest.root import torn_files
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.found import found_at
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.torn_files import copy_as_it_is
from protocol.effects import Inline, PrivateCopy, Referenced
from protocol.replication.withholding import COMPANION_MARK
from protocol.values import TORN_MARK
from storage.blobstore import leases
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskUsage
from storage.errors import FileChangingError, NoSpaceError
from tests.support.components.ingestors import FLEET, Node
from tests.support.components.net import until
from tests.support.disks.blobstores import Bench

PATH = "runs/table.h5"
MIB = 1 << 20


@pytest.fixture
def node(tmp_path: Path) -> Node:
    made = Node(tmp_path)
    (made.root / "runs").mkdir()
    return made


@pytest.fixture
def no_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "BUSY_SECONDS", 0)
    monkeypatch.setattr(pacing.CopyPacing, "pause_seconds", lambda self, path: 0.0)


def copied(node: Node, path: str, content: bytes) -> Awaitable[object]:
    def is_put() -> bool:
        put = node.puts.get(f"run/{path}")
        return put is not None and put.source == Inline(content) and TORN_MARK in put.meta and put.place is None

    return until(is_put, f"a torn copy of {path}")


async def final_look(ingestor: Ingestor) -> dict[str, object]:
    ingestor.databases.until_seconds = until_seconds = asyncio.get_running_loop().time() + 0.3
    return await ingest_barrier(ingestor, until_seconds, unfinished=True)


@pytest.mark.usefixtures("no_waits")
def test_each_state_of_a_mapped_file_is_copied_until_it_is_closed(node: Node) -> None:
    async def story(ingestor: Ingestor) -> None:
        with (node.root / PATH).open("w+b") as file:
            file.truncate(4)
            with mmap.mmap(file.fileno(), 4) as mapped:
                for content in (b"\0one", b"\0two"):
                    mapped[:] = content
                    await copied(node, PATH, content)
        await until(lambda: TORN_MARK not in node.puts[f"run/{PATH}"].meta, "the whole version")

    node.play(story)


def test_each_look_of_a_final_flush_copies_an_open_file_and_still_reports_it(node: Node) -> None:
    async def story(ingestor: Ingestor) -> None:
        with (node.root / PATH).open("wb", buffering=0) as file:
            file.write(b"\0one")
            await until(lambda: PATH in ingestor.watcher.being_written, "the writer to be noticed")
            assert node.puts == {}
            assert PATH in await final_look(ingestor)
            await copied(node, PATH, b"\0one")
            file.write(b"\0two")
            assert PATH in await final_look(ingestor)
            await copied(node, PATH, b"\0one\0two")

    node.play(story)


def test_a_file_that_only_a_slow_scan_finds_open_does_not_wait_again(node: Node) -> None:
    node.fleet = replace(FLEET, routing=replace(FLEET.routing, auto_sync_interval_seconds=60))
    with node.old(PATH).open("ab", buffering=0) as file:
        file.write(b"\0")
        node.play(lambda ingestor: copied(node, PATH, b"old\0"))


@pytest.mark.usefixtures("no_waits")
def test_a_file_that_changes_during_each_read_is_copied(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise FileChangingError("changed")

    monkeypatch.setattr(BlobStore, "accept_file", fail)
    node.old(PATH)
    node.play(lambda ingestor: copied(node, PATH, b"old"))


@pytest.mark.usefixtures("no_waits")
def test_a_companion_is_copied_with_its_unchanged_main_file_and_emptied_once_it_is_gone(node: Node) -> None:
    main, log = node.old(PATH), node.root / f"{PATH}.wal"
    node.live(f"run/{PATH}")

    async def story(ingestor: Ingestor) -> None:
        with main.open("r+b", buffering=0) as file:
            ingestor.watcher.recheck(found_at(PATH, "run", main.stat()))
            await until(lambda: PATH in ingestor.watcher.being_written, "the writer to be noticed")
            with log.open("wb", buffering=0) as rows:
                rows.write(b"\0row")
                await copied(node, f"{PATH}.wal", b"\0row")
                await copied(node, PATH, b"old")
                assert COMPANION_MARK in node.puts[f"run/{PATH}.wal"].meta
                log.unlink()
            file.write(b"\0row")
            await copied(node, f"{PATH}.wal", b"")

    node.play(story)


@pytest.mark.usefixtures("no_waits")
def test_copies_do_not_pile_up_while_the_last_one_has_not_left(node: Node) -> None:
    node.is_durable = lambda digest: False

    async def story(ingestor: Ingestor) -> None:
        with (node.root / PATH).open("wb", buffering=0) as file:
            file.write(b"\0one")
            await copied(node, PATH, b"\0one")
            file.write(b"\0two")
            await asyncio.sleep(10 * FLEET.routing.settle_seconds)
            assert node.puts[f"run/{PATH}"].size == 4
            await final_look(ingestor)
            await copied(node, PATH, b"\0one\0two")

    node.play(story)


@pytest.mark.parametrize(("size", "kept"), [(1 << 40, 33 * MIB), (40 * MIB, 40 * MIB)])
def test_holes_take_no_space_and_a_long_last_one_is_left_out(tmp_path: Path, size: int, kept: int) -> None:
    bench, block = Bench(tmp_path), os.urandom(MIB)
    with bench.write("data.mdb", block).open("r+b") as file:
        os.pwrite(file.fileno(), block, 32 * MIB)
        file.truncate(size)
    accepted, _ = copy_as_it_is(bench.blobstore, "data.mdb")
    assert isinstance(accepted.source, PrivateCopy)
    stored = bench.root / accepted.source.place.path
    assert stored.read_bytes() == (block + bytes(31 * MIB) + block).ljust(kept, b"\0")
    assert stored.stat().st_blocks * 512 < 4 * MIB


def test_only_a_final_flush_links_a_file_that_is_larger_than_the_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, content = Bench(tmp_path), os.urandom(MIB)
    path = bench.write("x.h5", content)
    monkeypatch.setattr(bench.blobstore.space, "_usage", lambda: DiskUsage(10**10, MIB // 2))
    with pytest.raises(NoSpaceError):
        copy_as_it_is(bench.blobstore, "x.h5")
    accepted, _ = copy_as_it_is(bench.blobstore, "x.h5", is_final=True)
    assert isinstance(accepted.source, Referenced)
    assert (bench.root / accepted.source.place.path).samefile(path)
    assert (accepted.place, bench.blobstore.place_at("x.h5")) == (None, None)


def test_a_final_flush_does_not_wait_for_a_growing_save(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torn_files, "SAVE_STEP_BYTES", 1)
    monkeypatch.setattr(torn_files, "FINAL_SAVE_SECONDS_MAX", 0)
    path = node.root / "runs/a.pt"

    async def story(ingestor: Ingestor) -> None:
        ingestor.databases.until_seconds = asyncio.get_running_loop().time() + 30
        await ingestor.watcher.stop()
        with path.open("wb", buffering=0) as file:
            file.write(b"\0half")
            ingestor.torn.note_unsettled(found_at("runs/a.pt", "run", path.stat()))
            ingestor.torn.hurry()
            await copied(node, "runs/a.pt", b"\0half")

    node.play(story)


@pytest.mark.parametrize("lock", ["lockf", "flock"])
def test_a_copy_leaves_the_programs_lock_alone(tmp_path: Path, lock: str) -> None:
    bench = Bench(tmp_path)
    path = bench.write("x.duckdb", b"rows")
    code = f"import fcntl, sys; f = open(sys.argv[1], 'r+'); fcntl.{lock}(f, fcntl.LOCK_EX); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        assert copy_as_it_is(bench.blobstore, "x.duckdb")[0].source == Inline(b"rows")
        with path.open("r+") as file, pytest.raises(BlockingIOError):
            getattr(fcntl, lock)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        program.communicate(b"\n")


def test_a_pair_is_copied_again_if_its_program_moves_data_between_the_two_copies(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    main, log = node.root / PATH, node.root / f"{PATH}.wal"

    async def story(ingestor: Ingestor) -> None:
        with main.open("wb", buffering=0) as file, log.open("wb", buffering=0) as rows:

            def copy_after_checkpoint(blobstore: BlobStore, path: str, is_final: bool) -> object:
                if path != PATH and file.tell() == 1:
                    file.write(b"row")
                    rows.truncate(1)
                return copy_as_it_is(blobstore, path)

            monkeypatch.setattr(torn_files, "copy_as_it_is", copy_after_checkpoint)
            file.write(b"\0")
            rows.write(b"\0row")
            await until(lambda: len(ingestor.watcher.being_written) == 2, "the writer to be noticed")
            await ingestor.watcher.rescan()
            await until(lambda: not any(ingestor.watcher.deciding()), "both files to be examined")
            ingestor.torn.hurry()
            await copied(node, f"{PATH}.wal", b"\0")
            await copied(node, PATH, b"\0row")

    node.play(story)


async def last_seen_open(ingestor: Ingestor, *paths: str) -> None:
    """Report files as open, as a watcher does that is too busy to notice any later event."""
    await ingestor.watcher.stop()
    for path in paths:
        (ingestor.root / path).write_bytes(b"\0whole")
        ingestor.torn.note_unsettled(found_at(path, "run", (ingestor.root / path).stat()))


async def hurried(ingestor: Ingestor) -> None:
    ingestor.torn.hurry()
    await until(lambda: not ingestor.torn.running, "the torn copies to end")


@pytest.mark.parametrize("has_changed_once", [False, True])
def test_a_file_that_was_closed_just_before_the_final_flush_gets_no_torn_copy(node: Node, has_changed_once) -> None:
    async def story(ingestor: Ingestor) -> None:
        await last_seen_open(ingestor, PATH, f"{PATH}.wal")
        (node.root / f"{PATH}.wal").unlink()
        if has_changed_once:
            ingestor.found(replace(found_at(PATH, "run", (node.root / PATH).stat()), size_bytes=0))
            await until(lambda: PATH in ingestor.changing, "the read to fail")
        await hurried(ingestor)
        assert node.puts == {}

    node.play(story)


def test_a_file_that_was_closed_for_a_moment_is_copied_as_soon_as_it_is_seen_open(node: Node) -> None:
    async def story(ingestor: Ingestor) -> None:
        await last_seen_open(ingestor, PATH)
        await hurried(ingestor)
        with (node.root / PATH).open("ab", buffering=0) as file:
            file.write(b"r")
            ingestor.torn.note_unsettled(found_at(PATH, "run", (node.root / PATH).stat()))
            await copied(node, PATH, b"\0wholer")

    node.play(story)


def test_a_closed_file_is_copied_with_its_open_companion(node: Node) -> None:
    async def story(ingestor: Ingestor) -> None:
        await last_seen_open(ingestor, PATH, f"{PATH}.wal")
        with (node.root / f"{PATH}.wal").open("ab"):
            await hurried(ingestor)
        assert node.puts.keys() == {f"run/{PATH}", f"run/{PATH}.wal"}

    node.play(story)


def test_a_file_whose_writer_cannot_be_detected_is_copied(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "probe_writer", lambda fd: leases.OpenState.UNKNOWN)

    async def story(ingestor: Ingestor) -> None:
        await last_seen_open(ingestor, PATH)
        await hurried(ingestor)
        await copied(node, PATH, b"\0whole")

    node.play(story)


def test_the_final_flush_copies_a_closed_log_whose_stream_fails(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    path = "runs/train.log"

    async def story(ingestor: Ingestor) -> None:
        await ingestor.watcher.stop()
        monkeypatch.setattr(ingestor.live, "offer", lambda found: True)
        monkeypatch.setattr(ingestor.live, "troubles", lambda path: {path: "the disk is full"})
        ingestor.databases.until_seconds = asyncio.get_running_loop().time() + 30
        ingestor.torn.hurry()
        ingestor.found(found_at(path, "run", node.old(path).stat()))
        await copied(node, path, b"old")

    node.play(story)
