"""Tests which versions of a watched SQLite database are ingested, and by which host."""

import asyncio
import re
import sqlite3
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.ingest.root.databases import scheduler
from node.ingest.root.databases.database_state import Database, Failures
from node.ingest.root.databases.scheduler import Ingested
from node.sqlite import offline_copy
from node.sqlite.snapshot import SnapshotFacts
from protocol.clock import COUNTER_BITS
from protocol.effects import Inline
from protocol.fleet import Kind
from protocol.values import DELETED_BYTES, SNAPSHOT_MARK, STREAMED_MARK, State
from storage.blobstore.ingest import Accepted
from tests.support.components.ingestors import FLEET, Node
from tests.support.components.no_streams import NoStreams
from tests.support.disks.blobstores import Bench
from tests.support.disks.plain_files import PlainFiles
from tests.support.programs.databases import folder_state, games_in, writing

STUDY, NAME = "runs/study", "run/runs/study"


@pytest.fixture
def node(tmp_path: Path) -> Node:
    made = Node(tmp_path)
    (made.root / "runs").mkdir()
    return made


def games_put(node: Node, folder: Path, name: str = NAME) -> int:
    """Return the number of games in the latest snapshot."""
    put = node.puts[name]
    assert SNAPSHOT_MARK in put.meta
    assert isinstance(put.source, Inline)
    assert put.place is None
    copy = folder / f"put-{put.digest.hex()}"
    copy.write_bytes(put.source.content)
    return games_in(copy)


@pytest.mark.costly
def test_a_database_is_ingested_as_a_plain_file_until_a_program_opens_it(node: Node, tmp_path: Path) -> None:
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        writer.end("leave")
    node.live(NAME)
    assert node.puts[NAME].source == Inline((node.root / STUDY).read_bytes())
    assert SNAPSHOT_MARK not in node.puts[NAME].meta
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(NAME)
        assert games_put(node, tmp_path) == 2
        assert node.withdrawn == [STUDY]
        writer.tell("play")
        writer.end("leave")
    node.live(NAME)  # at rest again; ingesting the file would resend the same games as other bytes
    assert games_put(node, tmp_path) == 3


@pytest.mark.costly
def test_a_large_database_opened_during_hashing_leaves_no_hard_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, fleet=replace(FLEET, kinds=(Kind("run", paths=("runs/**",), copy_max_bytes=1),)))
    node.bench = Bench(tmp_path, PlainFiles())
    (node.root / "runs").mkdir()
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("fill")
        writer.end("leave")
    accept_file = node.bench.blobstore.accept_file
    held: list[str] = []
    with ExitStack() as programs:

        def meanwhile(*args: Any, **more: Any) -> Accepted:
            accepted = accept_file(*args, **more)
            held.extend(node.bench.blobstore.held())
            programs.enter_context(writing(node.root / STUDY, "wal")).tell("play")
            return accepted

        monkeypatch.setattr(node.bench.blobstore, "accept_file", meanwhile)
        node.live(NAME)
    assert SNAPSHOT_MARK in node.puts[NAME].meta
    assert held
    assert node.bench.blobstore.held() == ()


@pytest.mark.costly
@pytest.mark.parametrize("in_use", [False, True])
def test_the_content_of_a_recreated_database_is_kept(node: Node, in_use: bool) -> None:
    for games in (2, 1):
        (node.root / STUDY).unlink(missing_ok=True)
        with writing(node.root / STUDY, "delete") as writer:
            for _ in range(games):
                writer.tell("play")
            if not in_use:
                writer.end("leave")
            node.live(NAME)
    ((old, _),) = node.puts[NAME].apart
    assert old.digest == node.memory.records[NAME][1].digest
    assert any(report.event == "begun_anew" for report in node.reports)


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_the_commits_of_a_killed_program_are_ingested(node: Node, tmp_path: Path, journal: str) -> None:
    with writing(node.root / STUDY, journal) as writer:
        writer.tell("play")
        writer.tell("play")
        writer.end("die")
    before = folder_state(node.root / "runs")
    node.live(NAME)
    assert node.puts[NAME].size > 0
    if journal == "wal":
        assert games_put(node, tmp_path) == 2
    assert {path: state[3] for path, state in folder_state(node.root / "runs").items()} == {
        path: state[3] for path, state in before.items()
    }


@pytest.mark.costly
def test_a_commit_that_is_only_in_the_wal_is_detected(node: Node, tmp_path: Path) -> None:
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        writer.end("leave")
    node.live(NAME)
    with closing(sqlite3.connect(node.root / STUDY)) as reader:
        reader.execute("SELECT * FROM games").fetchall()
        node.live()
        assert node.puts == {}  # a reader leaves an empty WAL, which is not a change
        with writing(node.root / STUDY, "wal") as writer:
            writer.tell("play")
            node.live(NAME)
            assert games_put(node, tmp_path) == 2


@pytest.mark.costly
def test_a_long_transaction_is_ingested_soon_after_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An attempt during the transaction finds nothing new, and must not count as this interval's snapshot."""
    node, looks, take = Node(tmp_path), ["begin", "commit"], scheduler.SnapshotScheduler._copy_if_changed
    (node.root / "runs").mkdir()
    intervals = iter([0.2])  # after the first snapshot; the next one must not wait
    monkeypatch.setattr(scheduler.SnapshotScheduler, "_interval", lambda _self: next(intervals, 1_000.0))
    monkeypatch.setattr(scheduler, "LOCKED_AGAIN_SECONDS", 0.2)
    with writing(node.root / STUDY, "delete") as writer:

        def looked(*asked: Any) -> Ingested | None:
            taken = take(*asked)
            if looks:
                writer.tell(looks.pop(0))
            return taken

        monkeypatch.setattr(scheduler.SnapshotScheduler, "_copy_if_changed", looked)
        writer.tell("play")
        node.live(NAME, until_then=lambda: games_put(node, tmp_path) == 2)


@pytest.mark.costly
def test_a_whole_copy_ends_once_a_stream_replaces_it(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The database would otherwise be sent twice."""
    is_stopped: list[bool] = []

    def copy(*paths: Path, **options: Any) -> Any:
        assert node.ingestor is not None
        for replaces in (False, True):
            monkeypatch.setattr(NoStreams, "replaces", lambda *_, answer=replaces: answer)
            node.ingestor.databases.cancel_whole_snapshot(STUDY)
            is_stopped.append(options["stop"]())
        return offline_copy.copy_in_use(*paths, **options)

    monkeypatch.setattr(scheduler, "copy_in_use", copy)
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(until_then=lambda: len(is_stopped) == 2)
    assert is_stopped == [False, True]


@pytest.mark.costly
def test_a_database_whose_follower_has_just_ended_gets_another(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A whole copy of a recreated database would not be compared with the stream's rows."""
    offers: list[object] = []
    monkeypatch.setattr(NoStreams, "is_enabled", lambda _: True)
    monkeypatch.setattr(NoStreams, "offer", lambda _, found: offers.append(found))
    monkeypatch.setattr(NoStreams, "replaces", lambda *_: len(offers) > 1)
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(until_then=lambda: len(offers) > 1 or NAME in node.puts)
    assert NAME not in node.puts


@pytest.mark.costly
def test_a_database_is_forgotten_when_its_directory_is_moved(node: Node) -> None:
    """Its snapshots would keep failing, and the node would never be safe."""
    moved = node.root / "runs/run1"
    moved.mkdir()
    (node.root / "runs/run10").mkdir()

    def is_watched_at_its_new_path_only() -> bool:
        assert node.ingestor is not None
        databases = node.ingestor.databases
        if moved.exists():
            moved.rename(node.root / "runs/run2")
        assert "runs/run10/study" in databases
        return "runs/run2/study" in databases and "runs/run1/study" not in databases

    with writing(moved / "study", "wal") as writer, writing(node.root / "runs/run10/study", "wal") as neighbor:
        writer.tell("play")
        neighbor.tell("play")
        node.live("run/runs/run1/study", "run/runs/run10/study", until_then=is_watched_at_its_new_path_only)


def test_no_snapshot_begins_while_all_threads_have_slow_databases() -> None:
    """A database that was started as a quick one turns slow as soon as its copy has taken long."""
    slow = [Database("game", f"{number}.db", True, failures=Failures(was_locked=True)) for number in range(5)]
    assert scheduler.fill_threads(due=slow[2:], running=slow[:2]) == []
    assert scheduler.fill_threads(due=slow, running=[]) == slow[:1]


@pytest.mark.costly
def test_commits_that_cannot_be_copied_before_a_shutdown_are_reported(node: Node) -> None:
    def is_reported() -> bool:
        assert node.ingestor is not None
        databases = node.ingestor.databases
        if databases.snapshots() and databases.until_seconds:
            databases.until_seconds = 0.0
            writer.tell("play")
            databases.ask()
        return NAME in databases.troubles()

    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(NAME, until_then=is_reported)
    assert re.match(r"commits since \d\d:\d\d:\d\d are not saved", node.troubles[NAME])


@pytest.mark.costly
def test_a_removed_database_begins_a_stream_only_after_its_next_commit(node: Node) -> None:
    node.live()
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(NAME)
        (version,) = node.memory.records[NAME]
        deleted = ((DELETED_BYTES, version.digest.hex()),)
        node.memory.records[NAME] = [replace(version, state=State.DELETED, meta=deleted)]
        assert node.ingestor is not None
        databases = node.ingestor.databases
        databases.force_whole_snapshot(STUDY)  # as if the last one had been too soon after the commit to prove anything
        assert not asyncio.run(databases.should_stream(STUDY, has_stream=False))
        writer.tell("play")
        assert asyncio.run(databases.should_stream(STUDY, has_stream=False))


@pytest.mark.costly
@pytest.mark.parametrize("has_stream", [True, False], ids=["ended stream", "deleted stream"])
def test_an_idle_database_is_copied_again_if_its_stream_had_replaced_the_last_copy(
    node: Node, monkeypatch: pytest.MonkeyPatch, has_stream: bool
) -> None:
    """A node that returns to a release without streams can read only whole versions."""
    monkeypatch.setattr(SnapshotFacts, "unchanged_since", lambda *_: True)
    asked: list[float] = []

    def was_attempted_again() -> bool:
        assert node.ingestor is not None
        databases = node.ingestor.databases
        if not asked:
            (version,) = node.memory.records[NAME]
            hlc = (time.time_ns() // 1_000_000) << COUNTER_BITS
            meta = ((DELETED_BYTES, version.digest.hex()), STREAMED_MARK)
            node.memory.records[NAME] = [replace(version, hlc=hlc, state=State.DELETED, meta=meta)]
            monkeypatch.setattr(NoStreams, "newest", lambda *_: [version] if has_stream else [])
            node.puts.clear()
            asked.append(databases.ask())
        return not databases.unanswered(asked[0])

    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        node.live(NAME, until_then=was_attempted_again)
    assert (NAME in node.puts) == has_stream


def test_only_a_bounded_number_of_deleted_databases_keep_their_reset_detectors(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "DELETED_DETECTORS_MAX", 2)
    node.live()
    databases = node.ingestor.databases
    first = databases.reset_detector("runs/0.db")
    for number in range(3):
        assert databases.reset_detector("runs/0.db") is first, "a recreated database continues its count of resets"
        databases.reset_detector(f"runs/{number}.db")
        databases.gone(f"runs/{number}.db")
    assert databases.reset_detector("runs/0.db") is not first
