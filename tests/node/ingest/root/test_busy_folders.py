"""A directory that keeps changing, or has a file that stays open, is copied. Only a whole state gets its name."""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from node.ingest.files import pacing
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.checkpoints import copies, ingest
from node.ingest.root.ingestor import Ingestor
from protocol.effects import PrivateCopy
from protocol.errors import Code, Reason
from protocol.fleet import Fleet, Host, Kind, Routing
from protocol.names import folder_name
from protocol.values import OPEN_MARK, TORN_MARK
from storage.archive.tree import read_tree
from storage.blobstore.ingest import Accepted
from storage.errors import FileChangingError
from storage.portable.tar_format import ALIGNED_BYTES
from tests.support.components.ingestors import Memory, Node
from tests.support.components.net import until
from tests.support.disks.folders import read_folder, write_folder
from tests.support.programs.checkpoints import STATE

pytestmark = pytest.mark.costly

PATH = "sets/first"
OWN = Kind("set", folders=("sets/*",), namespace="node")
NAME = folder_name(f"set/here/{PATH}")
GAMES = {"games.dat": b"first game", "metadata.json": b"{}"}


@pytest.fixture
def busy_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "BUSY_SECONDS", 0)
    monkeypatch.setattr(Memory, "holdings", lambda memory, digest: (), raising=False)


def node_with(tmp_path: Path, kind: Kind = OWN, settle_seconds: float = 3600) -> Node:
    """By default, no directory settles within a test."""
    return Node(tmp_path, fleet=Fleet("test", Routing(settle_seconds=settle_seconds), (kind,)))


def content_of(node: Node, accepted: Accepted) -> dict[str, bytes]:
    assert isinstance(accepted.source, PrivateCopy)
    return read_folder(node.root / accepted.source.place.path)


async def ask(ingestor: Ingestor) -> dict[str, Reason]:
    return await ingest_barrier(ingestor, asyncio.get_running_loop().time() + 20)


@pytest.mark.usefixtures("busy_at_once")
def test_a_whole_state_of_a_nodes_own_data_gets_its_name(tmp_path: Path) -> None:
    node = node_with(tmp_path)
    write_folder(node.root / PATH, GAMES)
    node.live(NAME, known=False)
    assert TORN_MARK not in node.puts[NAME].meta
    assert content_of(node, node.puts[NAME]) == GAMES


@pytest.mark.usefixtures("busy_at_once")
def test_a_directory_that_settles_as_it_was_copied_is_ingested_only_once(tmp_path: Path) -> None:
    node = node_with(tmp_path, settle_seconds=0.05)
    write_folder(node.root / PATH, GAMES)

    async def story(ingestor: Ingestor) -> None:
        await until(lambda: NAME in node.puts and OPEN_MARK not in node.puts[NAME].meta, "the directory to settle")
        assert OPEN_MARK in node.memory.versions(NAME)[0].meta
        node.puts.clear()
        assert (await ask(ingestor), node.puts) == ({}, {})

    node.play(story)


@pytest.mark.usefixtures("busy_at_once")
@pytest.mark.parametrize("has_left", [False, True])
def test_the_next_copy_waits_for_its_pause_and_for_the_last_one_to_leave(tmp_path: Path, has_left: bool) -> None:
    node = node_with(tmp_path, replace(OWN, complete="DONE"))
    node.is_durable = lambda digest: has_left
    folder = write_folder(node.root / PATH, GAMES)

    async def story(ingestor: Ingestor) -> None:
        await ask(ingestor)
        write_folder(folder, {"games.dat": b"second game"})
        await ask(ingestor)
        assert len(node.memory.versions(NAME)) == 1
        ingestor.pacing.next_copy_at.clear()
        await ask(ingestor)
        assert len(node.memory.versions(NAME)) == 1 + has_left

    node.play(story)


@pytest.mark.usefixtures("busy_at_once")
@pytest.mark.parametrize(
    ("kind", "files"),
    [
        (replace(OWN, namespace="cluster"), GAMES),
        (replace(OWN, strategy="broadcast"), GAMES),
        (replace(OWN, complete="DONE"), GAMES),
        (replace(OWN, complete="DONE"), GAMES | {"DONE": b""}),
        (OWN, {"shard-0.pt": STATE}),
        (OWN, {"part-00001-of-00008.dat": b"rows"}),
        (OWN, {"__0_0.distcp": b"tensors"}),
    ],
    ids=["shared name", "broadcast", "no marker", "old marker", "weights", "numbered parts", "framework"],
)
def test_what_may_be_half_a_save_counts_as_torn(tmp_path: Path, kind: Kind, files: dict[str, bytes]) -> None:
    node = node_with(tmp_path, kind)
    write_folder(node.root / PATH, files)
    node.live(known=False, until_then=lambda: bool(node.puts))
    (put,) = node.puts.values()
    assert (put.place, TORN_MARK in put.meta, content_of(node, put)) == (None, True, files)


@pytest.mark.usefixtures("busy_at_once")
@pytest.mark.parametrize("name", ["data.mdb", "games.jsonl"])
def test_a_directory_with_an_open_file_is_copied_and_stays_unprotected_until_the_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(ingest, "INCOMPLETE_SECONDS", 0)  # a directory with a writer is never abandoned
    node = node_with(tmp_path, settle_seconds=0.05)
    folder = write_folder(node.root / PATH, GAMES | {name: b"rows\n"})

    async def story(ingestor: Ingestor) -> None:
        await until(lambda: NAME in node.puts, "a copy")
        assert (list(await ask(ingestor)), TORN_MARK in node.puts[NAME].meta) == ([PATH], True)
        file.close()
        assert await ask(ingestor) == {}
        assert {OPEN_MARK, TORN_MARK}.isdisjoint(node.puts[NAME].meta)

    with (folder / name).open("ab") as file:
        node.play(story)


@pytest.mark.usefixtures("busy_at_once")
def test_a_marked_checkpoint_that_changes_during_each_read_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(*arguments: object, **options: object) -> None:
        raise FileChangingError("it changed while it was read")

    node = node_with(tmp_path)
    monkeypatch.setattr(type(node.bench.blobstore), "accept_folder", change)
    write_folder(node.root / PATH, {"commit_success.txt": b"", "chunk": b"tensors"})
    node.live(NAME)
    assert TORN_MARK in node.puts[NAME].meta


@pytest.mark.parametrize("is_open", [False, True])
def test_only_a_final_flush_copies_at_once_and_it_does_so_for_each_request(tmp_path: Path, is_open: bool) -> None:
    node = node_with(tmp_path)
    games = write_folder(node.root / PATH, GAMES) / "games.dat"

    async def play() -> None:
        while True:
            with games.open("ab") as file:
                file.write(b"game")
            await asyncio.sleep(0.02)

    async def story(ingestor: Ingestor) -> None:
        playing = asyncio.create_task(play())
        await ingest_barrier(ingestor, asyncio.get_running_loop().time() + 0.3)
        assert node.puts == {}
        ingestor.databases.until_seconds = time.monotonic() + 60
        for _ in range(2):
            played = games.read_bytes()
            assert (await ask(ingestor))[PATH].code in (Code.FILE_CHANGING, Code.CHECKPOINT_INCOMPLETE)
            (put,) = node.puts.values()
            assert content_of(node, put)["games.dat"].startswith(played)
            node.puts.clear()
            await asyncio.sleep(0.2)
            assert node.puts == {}
        playing.cancel()

    with ExitStack() as files:
        if is_open:
            files.enter_context(games.open("ab"))
        node.play(story)


def test_a_final_flush_waits_for_the_copy_of_a_directory_whose_writer_appears_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first inspection finds no writer, as happens with a program that opens its file for each write."""
    node = node_with(tmp_path)
    games = write_folder(node.root / PATH, GAMES) / "games.dat"

    def copy_slowly(*arguments: object) -> Accepted:
        time.sleep(0.2)
        return copies.copy_busy_folder(*arguments)

    async def story(ingestor: Ingestor) -> None:
        ingestor.databases.until_seconds = time.monotonic() + 60
        asked = time.monotonic()
        flush = asyncio.create_task(ask(ingestor))
        folders = ingestor.folders
        await until(lambda: PATH in folders._waiting and folders._waiting[PATH].why_since > folders._asked > asked)
        with games.open("ab"):
            folders._waiting[PATH].due = 0.0
            folders._wake.set()
            assert (await flush)[PATH].code is Code.CHECKPOINT_INCOMPLETE
            assert len(node.puts) == 1

    monkeypatch.setattr(ingest, "copy_busy_folder", copy_slowly)
    node.play(story)


def test_a_final_flush_lets_a_finished_save_settle(tmp_path: Path) -> None:
    node = node_with(tmp_path, settle_seconds=0.3)

    async def story(ingestor: Ingestor) -> None:
        ingestor.databases.until_seconds = time.monotonic() + 60
        write_folder(node.root / PATH, {"shard-0.pt": STATE})
        assert await ask(ingestor) == {}
        assert [version.meta.count(TORN_MARK) for version in node.memory.versions(NAME)] == [0]

    node.play(story)


@pytest.mark.usefixtures("busy_at_once")
def test_only_the_first_member_of_an_nfs_group_copies(tmp_path: Path) -> None:
    hosts = {name: Host(name, nfs_group="b") for name in ("b", "c")}
    fleet = Fleet("test", Routing(), (replace(OWN, complete="DONE"),), hosts=hosts)
    first, second = (Node(tmp_path, name, fleet, shared=True) for name in hosts)
    write_folder(first.root / PATH, GAMES)
    for node in (first, second):
        node.live()
    assert [len(node.puts) for node in (first, second)] == [1, 0]


CHANGES: dict[str, tuple[Callable[[Path], object], dict[str, bytes], bool]] = {
    "new file": (lambda top: (top / "new").write_bytes(b"new"), {"b.dat": b"old", "c.log": b"line\n"}, True),
    "longer log": (lambda top: (top / "c.log").write_bytes(b"line\nmore"), {"b.dat": b"old", "c.log": b"line\n"}, True),
    "longer": (lambda top: (top / "b.dat").write_bytes(b"longer"), {"b.dat": b"longer", "c.log": b"line\n"}, False),
    "shorter log": (lambda top: os.truncate(top / "c.log", 1), {"b.dat": b"old", "c.log": b"l"}, False),
    "deleted": (lambda top: (top / "b.dat").unlink(), {"c.log": b"line\n"}, False),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_copy_is_whole_only_if_it_has_the_listed_state(tmp_path: Path, change: str) -> None:
    node = node_with(tmp_path)
    apply, expected, is_whole = CHANGES[change]
    folder = write_folder(node.root / PATH, {"b.dat": b"old", "c.log": b"line\n"})
    tree = read_tree(folder)
    apply(folder)
    accepted = copies.copy_busy_folder(node.bench.blobstore, f"{PATH}/", tree, may_be_whole=True)
    assert (content_of(node, accepted), accepted.place is not None) == (expected, is_whole)
    if not is_whole:
        with pytest.raises(FileChangingError):
            copies.copy_as_listed(node.bench.blobstore, f"{PATH}/", tree, take_over=False)


def test_a_file_that_is_emptied_during_its_read_is_padded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = node_with(tmp_path)
    folder = write_folder(node.root / PATH, {"a.log": b"line\n", "b": b"rest"})
    begin = copies._Copy._begin

    def empty_then_begin(*arguments):
        os.truncate(folder / "a.log", 0)
        return begin(*arguments)

    monkeypatch.setattr(copies._Copy, "_begin", empty_then_begin)
    accepted = copies.copy_busy_folder(node.bench.blobstore, f"{PATH}/", read_tree(folder), may_be_whole=True)
    assert (content_of(node, accepted), accepted.place) == ({"a.log": bytes(5), "b": b"rest"}, None)


def test_a_copy_has_the_digest_of_the_directory_and_an_idle_writer_makes_it_torn(tmp_path: Path) -> None:
    node = node_with(tmp_path)
    folder = write_folder(node.root / PATH, GAMES | {"large": os.urandom(ALIGNED_BYTES + 1), "z/ü": b"last"})
    (folder / "empty").mkdir()
    (folder / "link").symlink_to("large")
    with (folder / "games.dat").open("ab"):
        copied = copies.copy_busy_folder(node.bench.blobstore, f"{PATH}/", read_tree(folder), may_be_whole=True)
    assert (copied.digest, copied.place) == (node.bench.blobstore.accept_folder(f"{PATH}/").digest, None)


@pytest.mark.usefixtures("busy_at_once")
def test_a_save_under_a_temporary_name_is_copied_only_in_a_final_flush(tmp_path: Path) -> None:
    node = node_with(tmp_path, Kind("checkpoint", usual_folders=("checkpoints/**",)))
    write_folder(node.root / "checkpoints/tmp-checkpoint-100", {"model.safetensors": b"x", "trainer_state.json": b"{}"})

    async def story(ingestor: Ingestor) -> None:
        await ask(ingestor)
        assert node.puts == {}
        ingestor.databases.until_seconds = asyncio.get_running_loop().time() + 20
        await ask(ingestor)
        assert [TORN_MARK in put.meta for put in node.puts.values()] == [True]

    node.play(story)
