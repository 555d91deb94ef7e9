"""Databases that SQLite may not, or cannot, open: copied byte by byte, and recovered in a place of our own."""

import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from node.sqlite.offline_copy import InUseElsewhereError, copy_in_use, copy_quiet
from node.sqlite.openers import opened_here
from storage.portable.sqlite_files import DatabaseFiles
from tests.support.programs.databases import Writer, folder_state, games_in, writing

LONG_AGO = time.time() - 1000


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "games").mkdir()
    return tmp_path / "games" / "live.db"


def aged(source: Path) -> None:
    for path in source.parent.iterdir():
        os.utime(path, (LONG_AGO, LONG_AGO))


def killed(writer: Writer) -> None:
    writer.tell("play")
    writer.end("die")


def killed_in_the_middle(writer: Writer) -> None:
    writer.tell("fill")
    writer.tell("spill")
    writer.end("die")


def left(writer: Writer) -> None:
    writer.tell("play")
    writer.end("leave")


@pytest.mark.parametrize("journal", ["wal", "delete"])
@pytest.mark.parametrize(("end", "games"), [(killed, 2), (killed_in_the_middle, 2001), (left, 2)])
def test_a_quiet_database_is_copied_with_all_that_was_committed_and_stays_untouched(
    source: Path, tmp_path: Path, journal: str, end: Callable[[Writer], None], games: int
) -> None:
    with writing(source, journal) as writer:
        writer.tell("play")
        end(writer)
    aged(source)
    before = folder_state(source.parent)
    facts = copy_quiet(source, tmp_path / "draft", tmp_path / "copy.db")
    assert games_in(tmp_path / "copy.db") == games
    assert facts.unchanged_since(source)
    assert folder_state(source.parent) == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy.db", "games"]


def test_one_that_was_written_lately_or_while_it_is_read_is_left_alone(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with writing(source, "wal") as writer:
        writer.tell("play")
        with pytest.raises(InUseElsewhereError, match="run an agent on the host that writes it"):
            copy_quiet(source, tmp_path / "draft", tmp_path / "copy.db")
        aged(source)
        copy_file = DatabaseFiles._copy_file
        monkeypatch.setattr(DatabaseFiles, "_copy_file", lambda *given: (copy_file(*given), writer.tell("play")))
        with pytest.raises(InUseElsewhereError, match="changed while it was copied"):
            copy_quiet(source, tmp_path / "draft", tmp_path / "copy.db")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["games"]


HOLD = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute("PRAGMA locking_mode=EXCLUSIVE")
database.execute("INSERT INTO games (score, moves) VALUES (0, 'e4')")
print("done", flush=True)
sys.stdin.read()
"""


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_what_a_program_keeps_locked_for_as_long_as_it_runs_is_read_past_its_lock(
    source: Path, tmp_path: Path, journal: str
) -> None:
    with writing(source, journal) as writer:
        left(writer)
    command = [sys.executable, "-c", HOLD, str(source)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "done\n"
        aged(source)
        copy_in_use(source, tmp_path / "draft", tmp_path / "copy.db", busy_seconds=0.2)
        assert games_in(tmp_path / "copy.db") == 2
        holder.kill()


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_it_is_known_whether_another_process_of_this_host_has_a_database_open(source: Path, journal: str) -> None:
    with writing(source, journal) as writer:
        writer.tell("play")
        assert opened_here(source)
        writer.end("die")
    assert not opened_here(source)
    with closing(sqlite3.connect(source)) as ours:
        ours.execute("SELECT * FROM games").fetchall()
        assert not opened_here(source)  # our own snapshots prove nothing


def test_locks_tell_of_processes_whose_files_nobody_may_see(source: Path, tmp_path: Path) -> None:
    source.write_bytes(b"x")
    status = source.stat()
    file = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    for line, expected in (
        (f"7: POSIX  ADVISORY  READ 4242 {file} 1073741826 1073742335", True),
        (f"7: -> POSIX  ADVISORY  WRITE 4242 {file} 128 128", True),
        (f"7: POSIX  ADVISORY  READ {os.getpid()} {file} 1073741826 1073742335", False),
        (f"7: POSIX  ADVISORY  READ 4242 {file}1 1073741826 1073742335", False),
        ("nonsense", False),
    ):
        (tmp_path / "locks").write_text(f"6: FLOCK  ADVISORY  WRITE 1 00:01:1 0 EOF\n{line}\n")
        assert opened_here(source, tmp_path) is expected, line
