"""Tests that snapshots of a database under concurrent writes are consistent and leave the source unchanged."""

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from node.sqlite.snapshot import (
    RESTARTS_MAX,
    NotADatabaseError,
    SnapshotError,
    SnapshotFailedError,
    SnapshotStoppedError,
    SourceBusyError,
    SourceDamagedError,
    quick_check,
    snapshot_database,
    try_exclusive_use,
)
from tests.support.paths import ROOT
from tests.support.programs.databases import folder_state, games_in, writing

PAST_NS = time.time_ns() - 3_600_000_000_000


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "games").mkdir()
    (tmp_path / "staging").mkdir()
    return tmp_path / "games" / "live.db"


@pytest.fixture
def destination(tmp_path: Path, source: Path) -> Path:
    return tmp_path / "staging" / "copy.db"


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_fifty_snapshots_under_constant_writes_are_consistent_and_in_order(
    source: Path, tmp_path: Path, journal: str
) -> None:
    with writing(source, journal) as writer:
        assert writer.tell("fill") == "done"
        assert writer.tell("hurry") == "done"
        counts = []
        for number in range(50):
            copy = tmp_path / "staging" / f"{number}.db"
            facts = snapshot_database(source, copy, pages_per_step=16, busy_seconds=60)
            assert facts.size_bytes == copy.stat().st_size
            assert quick_check(copy) is None
            counts.append(games_in(copy))
            copy.unlink()
        assert counts == sorted(counts)
        assert counts[0] >= 2000
        assert counts[-1] > counts[0], "the writer was never let through"


@pytest.mark.costly
def test_wal_writers_continue_during_a_snapshot(source: Path, destination: Path) -> None:
    with writing(source, "wal") as writer:
        writer.tell("fill")
        answers: list[str] = []

        def play() -> bool:
            answers.append(writer.tell("play"))
            return False

        facts = snapshot_database(source, destination, pages_per_step=4, stop=play)
        assert len(answers) > 20
        assert set(answers) == {"done"}
        assert facts.restarts == 0
        assert games_in(destination) == 2000  # the state at its start, whatever was written since


def test_a_busy_rollback_journal_writer_is_blocked_only_after_several_restarts(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.tell("fill")
        answers: list[str] = []

        def play() -> bool:
            answers.append(writer.tell("play"))
            return False

        facts = snapshot_database(source, destination, pages_per_step=4, stop=play)
        assert facts.restarts == RESTARTS_MAX + 1
        let_through = answers.index("busy")
        assert let_through > RESTARTS_MAX
        assert set(answers[:let_through]) == {"done"}
        assert games_in(destination) == 2000 + let_through
        assert writer.tell("play") == "done"


@pytest.mark.costly
def test_a_copy_that_lost_its_locks_is_retried(source: Path, destination: Path) -> None:
    with writing(source, "wal") as writer:
        writer.tell("fill")
        looks = 0

        def stop() -> bool:
            nonlocal looks
            looks += 1
            if looks == 5:
                source.open("rb").close()  # other agent code may do this, which drops the process's locks
                Path(f"{source}-shm").open("rb").close()  # recent versions of SQLite also consult this file's locks
                writer.tell("fill")
                writer.end("leave")
            return False

        snapshot_database(source, destination, pages_per_step=4, stop=stop)
    assert games_in(destination) == 4000
    assert sorted(path.name for path in source.parent.iterdir()) == [source.name]


def test_a_wal_left_by_a_crash_is_read_and_not_modified(source: Path, destination: Path) -> None:
    with writing(source, "wal") as writer:
        writer.tell("fill")
        writer.end("die")
    before = folder_state(source.parent)
    assert set(before) == {"live.db", "live.db-shm", "live.db-wal"}
    assert before["live.db-wal"][1] > 0
    snapshot_database(source, destination)  # this is the only connection, and so the last to close
    assert folder_state(source.parent) == before
    assert games_in(destination) == 2000


@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_a_snapshot_creates_no_sidecars_for_a_database_at_rest(source: Path, destination: Path, journal: str) -> None:
    with writing(source, journal) as writer:
        writer.tell("fill")
        writer.end("leave")
    before = folder_state(source.parent)
    assert set(before) == {"live.db"}
    snapshot_database(source, destination)
    assert folder_state(source.parent) == before
    assert games_in(destination) == 2000


@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_two_snapshots_of_one_state_have_the_same_bytes(source: Path, tmp_path: Path, journal: str) -> None:
    copies = [tmp_path / "staging" / name for name in ("open", "open again", "at rest")]
    with writing(source, journal) as writer:
        writer.tell("fill")
        snapshot_database(source, copies[0])
        snapshot_database(source, copies[1], pages_per_step=1)
        assert copies[0].read_bytes() == copies[1].read_bytes()
        writer.end("leave")
    snapshot_database(source, copies[2])
    assert games_in(copies[2]) == 2000


# Change detection


@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_an_unchanged_database_is_recognised_and_a_changed_one_too(source: Path, tmp_path: Path, journal: str) -> None:
    with writing(source, journal) as writer:
        writer.tell("fill")
        for path in source.parent.iterdir():
            os.utime(path, ns=(PAST_NS, PAST_NS))
        facts = snapshot_database(source, tmp_path / "staging" / "1")
        assert facts.unchanged_since(source)
        writer.tell("play")
        assert not facts.unchanged_since(source)
        for path in source.parent.iterdir():
            os.utime(path, ns=(PAST_NS, PAST_NS))
        later = snapshot_database(source, tmp_path / "staging" / "2")
        assert later.unchanged_since(source)
        writer.end("leave")
        if journal == "wal":
            assert not later.unchanged_since(source)  # the WAL was checkpointed
    source.unlink()
    assert not later.unchanged_since(source)


def test_a_source_written_in_the_same_clock_tick_is_never_called_unchanged(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.end("leave")
    future_ns = time.time_ns() + 3_600_000_000_000
    os.utime(source, ns=(future_ns, future_ns))
    facts = snapshot_database(source, destination)
    assert not facts.source.settled
    assert not facts.unchanged_since(source)


# Sources that cannot be copied


def refused(source: Path, destination: Path, **more: float) -> SnapshotError:
    """Return the error, after checking that it names the source and leaves no file behind."""
    before = folder_state(source.parent)
    with pytest.raises(SnapshotError) as refusal:
        snapshot_database(source, destination, **more)  # type: ignore[arg-type]
    assert folder_state(source.parent) == before
    assert list(destination.parent.iterdir()) == []
    assert str(source) in str(refusal.value)
    assert "\n" not in str(refusal.value)
    return refusal.value


def test_a_file_that_is_not_a_database_is_refused(source: Path, destination: Path) -> None:
    source.write_bytes(b"")
    assert "empty and not yet a database" in str(refused(source, destination))
    for content in (b"short", b"x" * 8192, b"SQLite format 3\0" + b"\xff" * 8192):
        source.write_bytes(content)
        assert isinstance(refused(source, destination), NotADatabaseError | SourceDamagedError)
    source.unlink()
    source.mkdir()
    assert isinstance(refused(source, destination), NotADatabaseError)
    source.rmdir()
    os.mkfifo(source)
    with pytest.raises(NotADatabaseError):
        snapshot_database(source, destination)
    source.unlink()
    assert isinstance(refused(source, destination), SnapshotFailedError)


def test_a_damaged_database_is_refused(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.tell("fill")
        writer.end("leave")
    content = bytearray(source.read_bytes())
    content[len(content) // 2 : len(content) // 2 + 4096] = b"\xa5" * 4096
    source.write_bytes(content)
    refusal = refused(source, destination)
    assert isinstance(refusal, SourceDamagedError)
    assert "is damaged" in str(refusal)
    source.write_bytes(content[: len(content) // 2])
    assert isinstance(refused(source, destination), SourceDamagedError)


def test_a_hot_journal_is_left_for_its_own_program(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.tell("fill")
        writer.tell("spill")
        writer.end("die")
    assert (source.parent / "live.db-journal").stat().st_size
    refusal = refused(source, destination)
    assert isinstance(refusal, SourceDamagedError)
    assert "open it once with the program that writes it" in str(refusal)


@pytest.mark.costly
def test_a_snapshot_succeeds_if_the_program_recovers_its_journal_meanwhile(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.tell("fill")
        writer.tell("spill")
        writer.end("die")

    def repair() -> bool:
        if (source.parent / "live.db-journal").exists():
            with writing(source, "delete") as repairer:
                repairer.end("leave")
        return False

    snapshot_database(source, destination, stop=repair)
    assert games_in(destination) == 2000


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["wal", "delete", "truncate", "persist"])
def test_a_snapshot_succeeds_while_a_writer_keeps_reopening_the_database(
    source: Path, tmp_path: Path, journal: str
) -> None:
    with writing(source, journal) as writer:
        writer.tell("fill")
        assert writer.tell("keep reopening") == "done"
        counts = []
        for number in range(20):
            copy = tmp_path / "staging" / f"{number}.db"
            snapshot_database(source, copy, pages_per_step=16, busy_seconds=60)
            counts.append(games_in(copy))
        assert counts == sorted(counts)


def test_a_snapshot_of_a_locked_database_times_out(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.tell("lock")
        refusal = refused(source, destination, busy_seconds=0.1)
        assert isinstance(refusal, SourceBusyError)
        assert "locked by its writers" in str(refusal)


@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_a_snapshot_can_be_stopped_at_each_step(source: Path, destination: Path, journal: str) -> None:
    with writing(source, journal) as writer:
        writer.tell("fill")
        for steps in range(5):
            answers = iter([False] * steps + [True])
            with pytest.raises(SnapshotStoppedError):
                snapshot_database(source, destination, pages_per_step=4, stop=lambda answers=answers: next(answers))
            assert list(destination.parent.iterdir()) == []


def test_concurrent_copies_of_one_source_are_refused_under_any_path(
    source: Path, destination: Path, tmp_path: Path
) -> None:
    alias = tmp_path / "alias.db"
    alias.symlink_to(source)
    refusals = []

    def meanwhile() -> bool:
        with pytest.raises(SourceBusyError) as refusal:
            snapshot_database(alias, tmp_path / "staging" / "second.db", busy_seconds=0)
        refusals.append(str(refusal.value))
        return False

    with writing(source, "delete") as writer:
        writer.tell("fill")
        snapshot_database(source, destination, pages_per_step=64, stop=meanwhile)
        assert refusals
        assert "being copied already" in refusals[0]
        assert writer.tell("play") == "done"
    assert games_in(destination) == 2000
    snapshot_database(alias, tmp_path / "staging" / "second.db")


def test_a_snapshot_waits_for_a_scan_that_inspects_the_database(
    source: Path, destination: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with writing(source, "delete") as writer, ExitStack() as scan:
        writer.tell("fill")
        assert scan.enter_context(try_exclusive_use(source.stat()))
        monkeypatch.setattr(time, "sleep", lambda seconds: scan.close())
        snapshot_database(source, destination)
    assert games_in(destination) == 2000


@pytest.mark.costly
def test_an_existing_destination_is_never_overwritten(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        writer.end("leave")
    destination.write_bytes(b"precious")
    with pytest.raises(SnapshotFailedError, match="already exists"):
        snapshot_database(source, destination)
    assert destination.read_bytes() == b"precious"


TOO_SMALL = """
import resource, sys
from pathlib import Path
from node.sqlite.snapshot import SnapshotFailedError, snapshot_database
resource.setrlimit(resource.RLIMIT_FSIZE, (65536, 65536))
try:
    snapshot_database(Path(sys.argv[1]), Path(sys.argv[2]), pages_per_step=4)
except SnapshotFailedError as error:
    print(error)
"""


@pytest.mark.costly
def test_a_destination_that_cannot_grow_is_removed_and_reported(source: Path, destination: Path) -> None:
    with writing(source, "wal") as writer:
        writer.tell("fill")
        command = [sys.executable, "-c", TOO_SMALL, str(source), str(destination)]
        answer = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    assert str(source) in answer.stdout
    assert list(destination.parent.iterdir()) == []


@pytest.mark.costly
def test_uri_characters_in_paths_are_escaped(source: Path, tmp_path: Path) -> None:
    for name in ("a?mode=memory.db", "100%20.db", "#1.db", "a&b=c.db", "späte 'Züge'.db"):
        odd = source.with_name(name)
        with writing(odd, "wal") as writer:
            writer.tell("play")
            snapshot_database(odd, tmp_path / "staging" / name)
        with closing(sqlite3.connect(tmp_path / "staging" / name)) as connection:
            assert connection.execute("SELECT COUNT(*) FROM games").fetchone() == (1,)
    assert len(list((tmp_path / "staging").iterdir())) == 5


# The receiver's check


@pytest.mark.costly
def test_quick_check_finds_damage_and_creates_no_files(source: Path, destination: Path) -> None:
    with writing(source, "wal") as writer:
        writer.tell("fill")
        snapshot_database(source, destination)
        writer.end("leave")
    assert quick_check(destination) is None
    assert quick_check(source) is None  # in WAL mode, and still no WAL is created
    good = destination.read_bytes()
    wrong = [b"", b"no database", good[:-4096], good[: len(good) // 2], good[:8192] + b"\xa5" * 4096 + good[12288:]]
    for content in wrong:
        destination.write_bytes(content)
        problem = quick_check(destination)
        assert problem
        assert "\n" not in problem
    assert os.listdir(destination.parent) == ["copy.db"]
    assert os.listdir(source.parent) == ["live.db"]
    with pytest.raises(FileNotFoundError):
        quick_check(destination.with_name("missing.db"))


@pytest.mark.costly
def test_a_long_check_can_be_stopped(source: Path, destination: Path) -> None:
    with writing(source, "delete") as writer:
        for _ in range(10):
            writer.tell("fill")
        writer.end("leave")
    with pytest.raises(SnapshotStoppedError):
        quick_check(source, stop=lambda: True)
