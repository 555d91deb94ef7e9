"""Tests that files from before the first scan, and only those, stay pre-existing, and that they block nothing."""

import errno
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.files.stability import FileIdentity
from node.ingest.root import ingestor, provenance, scan, watcher
from node.ingest.root.preexisting import PreexistingFiles
from protocol.fleet import DEFAULT_KINDS, Kind
from protocol.values import Place
from storage.errors import StorageFailedError
from tests.support.components.ingestors import FLEET, LONG_AGO, Node


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def _link(node: Node) -> None:
    (node.root / "runs/last").symlink_to("epoch-1")


def _dangling_link(node: Node) -> None:
    (node.root / "runs/last").symlink_to("nothing")


def _link_out(node: Node) -> None:
    (node.root / "runs/last").symlink_to("/etc/hostname")


def _pipe(node: Node) -> None:
    os.mkfifo(node.root / "runs/pipe")


def _private_file(node: Node) -> None:
    node.old("runs/private")


def _private_folder(node: Node) -> None:
    node.old("runs/private/file")


def _unusable_name(node: Node) -> None:
    node.old("runs/line\nbreak")


def _garbled_database(node: Node) -> None:
    node.old("games/garbled.db", b"SQLite format 3\0" + bytes(5000))


def _empty_database(node: Node) -> None:
    node.old("games/new.db", b"")


@pytest.fixture
def _denied(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make paths named `private` unreadable, even if the tests run as root."""
    look, scandir = scan.probe_file, os.scandir

    def denying(path: str) -> None:
        if path.endswith("private"):
            raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(scan, "probe_file", lambda path: (denying(path), look(path))[1])
    monkeypatch.setattr(scan.os, "scandir", lambda path: (denying(os.fspath(path)), scandir(path))[1])


TROUBLES = (
    *(_link, _dangling_link, _link_out, _pipe),
    *(_private_file, _private_folder, _unusable_name, _garbled_database, _empty_database),
)


@pytest.mark.costly
@pytest.mark.usefixtures("_denied")
@pytest.mark.parametrize("trouble", TROUBLES)
def test_a_change_while_the_agent_is_down_is_new_despite_blocked_files(
    node: Node, trouble: Callable[[Node], None]
) -> None:
    node.old("runs/epoch-1")
    trouble(node)
    node.live("run/runs/epoch-1")
    assert not node.puts["run/runs/epoch-1"].known  # it is unknown which version it replaces
    node.bench.write("runs/epoch-1", b"newer")
    node.old("runs/epoch-2", b"moved here")
    node.live("run/runs/epoch-1", "run/runs/epoch-2")
    assert all(put.known for put in node.puts.values())


@pytest.mark.costly
def test_a_file_open_at_the_first_scan_is_new_only_if_it_is_written_later(node: Node) -> None:
    node.old("runs/log")
    node.old("runs/lock")
    with (node.root / "runs/log").open("ab") as log, (node.root / "runs/lock").open("ab"):
        os.utime(node.root / "runs/lock", (LONG_AGO, LONG_AGO))
        node.live()
        log.write(b", and what was logged since")
    node.live("run/runs/log", "run/runs/lock")
    assert node.puts["run/runs/log"].known
    assert not node.puts["run/runs/lock"].known


@pytest.mark.costly
@pytest.mark.usefixtures("_denied")
def test_a_file_unreadable_at_the_first_scan_stays_preexisting(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.old("runs/private/old")
    node.live()
    node.live()  # the list of pre-existing files survives restarts
    monkeypatch.undo()
    node.bench.write("runs/private/new", b"written since")
    node.live("run/runs/private/old", "run/runs/private/new")
    assert not node.puts["run/runs/private/old"].known
    assert node.puts["run/runs/private/new"].known
    node.old("runs/private/late", b"moved there once all of it was known")
    node.live("run/runs/private/late")
    assert node.puts["run/runs/private/late"].known


@pytest.mark.costly
def test_a_locked_database_blocks_nothing_and_is_new_after_its_next_commit(node: Node) -> None:
    node.old("runs/epoch-1")
    (node.root / "games").mkdir()
    for name in ("left.db", "used.db"):
        with closing(sqlite3.connect(node.root / "games" / name, isolation_level=None)) as database:
            database.execute("CREATE TABLE games(moves)")
        os.utime(node.root / "games" / name, (LONG_AGO, LONG_AGO))
    with ExitStack() as closers:
        for name in ("left.db", "used.db"):
            writer = closers.enter_context(closing(sqlite3.connect(node.root / "games" / name, isolation_level=None)))
            writer.execute("BEGIN EXCLUSIVE")
        node.live("run/runs/epoch-1")
        writer.execute("INSERT INTO games VALUES ('e4')")
        writer.execute("COMMIT")
    node.live("game/here/games/left.db", "game/here/games/used.db")
    assert not node.puts["game/here/games/left.db"].known
    assert node.puts["game/here/games/used.db"].known


def test_a_file_saved_during_the_first_scan_is_new(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.old("runs/epoch-1")
    read_folder = watcher.read_folder

    def saved_meanwhile(root: str, folder: str, *others: Any) -> Iterator[scan.Entry]:
        if folder == "runs":
            node.bench.write("runs/epoch-1", b"saved while the agent started")
        return read_folder(root, folder, *others)

    monkeypatch.setattr(watcher, "read_folder", saved_meanwhile)
    node.live("run/runs/epoch-1")
    assert node.puts["run/runs/epoch-1"].known


@pytest.mark.costly
def test_preexisting_files_beyond_the_limit_are_recognized_by_mtime(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provenance, "OLD_FILES_MAX", 3)
    node.old("runs/target")
    with ExitStack() as writers:
        for number in range(10):
            writers.enter_context(node.old(f"runs/open-{number}").open("ab"))
        node.live("run/runs/target", known=False)
        assert not node.puts["run/runs/target"].known
        node.bench.write("runs/target", b"newer")
        node.bench.write("runs/new", b"new")
        node.live("run/runs/target", "run/runs/new")
    assert [put.known for put in node.puts.values()] == [True, True]


@pytest.mark.costly
def test_files_matched_by_a_new_kind_are_preexisting_unless_written_since(node: Node) -> None:
    node.old("runs/epoch-1")
    node.old("data/set")
    node.live("run/runs/epoch-1")
    node.fleet = replace(FLEET, kinds=(*FLEET.kinds, Kind("data", paths=("data/*",))))
    node.old("runs/epoch-2")
    node.live("data/data/set", "run/runs/epoch-2")
    assert not node.puts["data/data/set"].known
    assert node.puts["run/runs/epoch-2"].known
    node.old("data/moved", b"moved here while the agent was down")
    node.live("data/data/moved")
    assert node.puts["data/data/moved"].known


def test_files_matched_only_after_an_upgrade_are_preexisting(node: Node) -> None:
    node.old("models/best.pth")
    node.old("models/best.pt")
    node.memory.facts["scanned"] = "1"  # v0.1.0 records nothing else about a scan
    node.fleet = replace(FLEET, kinds=DEFAULT_KINDS)
    node.live("model/models/best.pth", "model/models/best.pt")
    assert node.puts["model/models/best.pth"].known  # moved there while no agent ran
    assert not node.puts["model/models/best.pt"].known


@pytest.mark.costly
def test_a_file_that_cannot_be_ingested_is_logged_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message differs at each attempt, because the free space changes."""
    tries: list[str] = []

    def full(path: str, *asked: object, **more: object) -> None:
        tries.append(path)
        raise StorageFailedError(f"the disk has {len(tries)} bytes free")

    node.old("runs/epoch-1")
    monkeypatch.setattr(ingestor, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(node.bench.blobstore, "accept_file", full)
    node.live(until_then=lambda: len(tries) > 3)
    assert [report.message for report in node.reports] == ["runs/epoch-1 was not accepted: the disk has 1 bytes free"]


def test_a_transient_manifest_error_does_not_stop_ingestion(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    problems = [sqlite3.OperationalError("disk I/O error")]
    place, ended = node.memory.place, list[str]()

    def unreadable(path: str) -> Place | None:
        if problems:
            raise problems.pop()
        return place(path)

    node.old("runs/epoch-1")
    monkeypatch.setattr(ingestor, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(node.memory, "place", unreadable)
    node.live("run/runs/epoch-1", until_then=lambda: bool(node.ingestor and [ended.extend(node.ingestor.ended())]))
    assert (problems, ended) == ([], [])


def test_a_file_whose_lookup_fails_stays_undecided(tmp_path: Path) -> None:
    def is_known(path: str, status: os.stat_result) -> bool:
        raise sqlite3.OperationalError("disk I/O error")

    (tmp_path / "a").touch()
    fake: Any = SimpleNamespace(is_known=is_known, root=tmp_path)
    assert [path for path in ("a", "gone") if ingestor.Ingestor.is_known_or_gone(fake, path)] == ["gone"]


def test_a_newly_readable_directory_is_saved_at_once_although_a_file_is_pending() -> None:
    late = PreexistingFiles.before_first_scan(5)
    late.scanned({}, ["private"], True, 8)
    late.noted = late.to_note()
    late.scanned({"private/old": FileIdentity(1, 1, 1, 1)}, [], True, 8)
    assert late.needs_saving()  # otherwise a file moved there while the agent is down would count as pre-existing
    late.noted = late.to_note()
    assert not late.needs_saving()


def test_saving_the_state_tolerates_a_concurrent_removal() -> None:
    class State(tuple[int, int]):
        """Simulates another thread that runs while the state is serialized."""

        def __iter__(self) -> Iterator[int]:
            late.mark_ingested("a")
            return super().__iter__()

    late = PreexistingFiles(5, {"a": State((1, 1)), "b": (2, 2)})
    assert PreexistingFiles.read(late.note()).files == {"a": (1, 1), "b": (2, 2)}
    assert late.files == {"b": (2, 2)}


PATHS = st.text("ab/", min_size=1, max_size=5).filter(lambda path: "//" not in path and path.strip("/") == path)
TIMES = st.integers(0, 9)
STATES = st.builds(FileIdentity, st.just(1), st.just(1), TIMES, TIMES)


@pytest.mark.costly
@given(st.dictionaries(PATHS, STATES), st.sets(PATHS), st.booleans(), st.dictionaries(PATHS, STATES))
def test_the_saved_state_round_trips(
    old: dict[str, FileIdentity], unread: set[str], complete: bool, asked: dict[str, FileIdentity]
) -> None:
    late = PreexistingFiles.before_first_scan(5)
    late.scanned(old, unread, complete, 8)
    read = PreexistingFiles.read(late.note())
    for path, state in {**asked, **old}.items():
        said = late.include(path, state.size_bytes, state.mtime_ns, 8)
        assert read.include(path, state.size_bytes, state.mtime_ns, 8) == said
        was_there = not 5 <= state.mtime_ns <= 8
        if old.get(path) == state:
            assert said == was_there
        elif path not in old:
            hidden = not complete or any(path == folder or path.startswith(f"{folder}/") for folder in unread)
            assert said == (hidden and was_there)


@pytest.mark.costly
@given(st.text())
def test_an_invalid_saved_state_is_read_as_empty(text: str) -> None:
    assert not PreexistingFiles.read(text).include("a", 1, 1, 2) or text.startswith("[")
