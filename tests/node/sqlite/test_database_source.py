"""Tests the lock-free reader against real SQLite.

The numbered reports are at github.com/benbjohnson/litestream/issues.
"""

import fcntl
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st

from node.sqlite import activity, locks
from node.sqlite.activity import Activity
from node.sqlite.offline_copy import copy_quiet
from node.sqlite.pages import AT_ONCE_BYTES_MAX, Outcome
from node.sqlite.snapshot import SourceBusyError, snapshot_database
from node.sqlite.source import DatabaseSource
from node.sqlite.unlocked_copy import copy_unlocked
from node.sqlite.wal import Continuity
from node.sqlite.wal_format import FRAME_SALTS, HEADER_BYTES, Header, valid_frames
from tests.support.components.database_sources import CREATE, PLAY, TOUCH, Bench, bench, fill, writer
from tests.support.components.live_files import Replicator, program
from tests.support.lengths import scaled

__all__ = ["bench", "writer"]  # fixtures

EXAMPLES = scaled(40, least=40)


STATEMENTS = (
    PLAY,
    PLAY,
    fill(40),
    fill(3, 20_000),
    TOUCH.format("(SELECT min(id) FROM games)"),
    "DELETE FROM games WHERE id % 3 = 0",
    "DELETE FROM games",
    f"PRAGMA cache_size=5; BEGIN; {fill(60)}; UPDATE games SET tag = randomblob(8); COMMIT",
    f"PRAGMA cache_size=5; BEGIN; {fill(60)}; UPDATE games SET tag = randomblob(8); ROLLBACK",
    f"PRAGMA cache_size=5; BEGIN; {PLAY}; SAVEPOINT s; {fill(60)}; ROLLBACK TO s; {PLAY}; COMMIT",
    "CREATE TABLE IF NOT EXISTS more AS SELECT * FROM games",
    "DROP TABLE IF EXISTS more",
    "VACUUM",
    "PRAGMA incremental_vacuum",
    "PRAGMA journal_size_limit=5000",
    "PRAGMA wal_autocheckpoint=7",
    *(f"PRAGMA wal_checkpoint({mode})" for mode in ("PASSIVE", "FULL", "RESTART", "TRUNCATE")),
    *(f"PRAGMA journal_mode={mode}" for mode in ("WAL", "WAL", "DELETE", "TRUNCATE", "PERSIST", "MEMORY")),
    "close",
)
STEPS = st.lists(
    st.tuples(st.sampled_from(STATEMENTS), st.integers(0, 1))
    | st.sampled_from(("poll", "snapshot", "sleep", "restart")),
    max_size=25,
)


@pytest.mark.costly
@pytest.mark.parametrize(("at_once_bytes", "hook"), [(0, "on_block"), (AT_ONCE_BYTES_MAX, "on_read")])
@seed(38)
@settings(max_examples=EXAMPLES, database=None, phases=[Phase.generate])
@given(
    st.sampled_from(("WAL", "WAL", "WAL", "DELETE")),
    st.sampled_from((512, 4096, 65536)),
    st.sampled_from(("NONE", "FULL", "INCREMENTAL")),
    STEPS,
    st.lists(st.sampled_from(STATEMENTS), max_size=6),
)
def test_every_snapshot_equals_the_database(
    writer, at_once_bytes, hook, mode, page_bytes, vacuum, steps, in_scans
) -> None:
    """The statements `in_scans` run between the blocks of scans."""
    folder = Path(tempfile.mkdtemp())
    writer.path = folder / "live.db"
    bench = Bench(folder, writer)

    def run(sql: str, connection: int = 0) -> None:
        with suppress(sqlite3.OperationalError):  # a change of the journal mode while the other connection is open
            bench.run(sql, connection)

    def in_scan(_block: int) -> None:
        if in_scans:
            bench.passed.append(bench.run("dump"))
            run(in_scans.pop())

    patch = pytest.MonkeyPatch()
    patch.setattr("node.sqlite.pages.AT_ONCE_BYTES_MAX", at_once_bytes)
    try:
        bench.start(mode, before=f"PRAGMA page_size={page_bytes}; PRAGMA auto_vacuum={vacuum}")
        for step in (*steps, "snapshot"):
            setattr(bench.copy, hook, in_scan)
            if isinstance(step, tuple):
                run(*step)
            else:
                source = bench.copy.source
                {"poll": source.poll, "sleep": source.close, "snapshot": bench.check, "restart": bench.restart}[step]()
    finally:
        patch.undo()
        bench.copy.close()
        writer.run("close", None)
        shutil.rmtree(folder)


@pytest.mark.costly
@seed(38)
@settings(max_examples=40, database=None)
@given(st.data())
def test_a_damaged_wal_ends_where_sqlite_ends_it(logged: tuple[bytes, bytes], data: st.DataObject) -> None:
    main, wal = logged[0], bytearray(logged[1])
    wal[data.draw(st.integers(0, len(wal) - 1))] ^= data.draw(st.integers(0, 255))
    del wal[len(wal) - data.draw(st.integers(0, 3_000)) :]
    with tempfile.TemporaryDirectory() as name, closing(Replicator(DatabaseSource(f"{name}/x"), Path(name))) as copy:
        Path(name, "x").write_bytes(main)
        Path(name, "x-wal").write_bytes(wal)
        assert copy.snapshot() is Outcome.DONE
        with closing(sqlite3.connect(f"{name}/x")) as recovered:
            recovered.execute("PRAGMA journal_mode=DELETE")
        assert copy.content()[100:] == Path(name, "x").read_bytes()[100:]


@pytest.fixture(scope="module")
def logged(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, bytes]:
    """The main file and the WAL of a database with a dozen commits."""
    path = tmp_path_factory.mktemp("logged") / "x"
    with program(path) as running:
        running.run(f"PRAGMA page_size=512; {CREATE}; PRAGMA journal_mode=WAL; {';'.join([PLAY] * 12)}")
        return path.read_bytes(), Path(f"{path}-wal").read_bytes()


def test_all_frames_that_sqlite_wrote_are_valid(logged: tuple[bytes, bytes]) -> None:
    header = Header.parse(logged[1])
    assert header is not None
    frames = valid_frames(logged[1][HEADER_BYTES:], header, header.checksum)
    assert header.offset(len(frames)) == len(logged[1])
    assert sum(map(bool, frames[:, 1])) == 12


@pytest.mark.parametrize("mode", ["PASSIVE", "FULL", "RESTART", "TRUNCATE"])
def test_a_restart_of_the_wal_needs_no_scan_if_every_commit_was_seen(bench: Bench, mode: str) -> None:
    bench.start("WAL")
    for _ in range(3):
        bench.run(f"{fill(20)}; {PLAY}")
        bench.copy.source.poll()
        bench.run(f"PRAGMA wal_checkpoint({mode}); {PLAY}")
        bench.check(scans=False)


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
def test_the_end_of_a_restarted_wal_is_read_afterwards(bench: Bench, locking: str) -> None:
    """Report 1175 mentions changes that were missed because the WAL kept its size. Exclusive mode has no wal-index."""
    bench.start("WAL", before=f"PRAGMA locking_mode={locking}")
    bench.run(f"{TOUCH.format(1)}; PRAGMA wal_checkpoint; {PLAY}")
    bench.check(scans=False)


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
@pytest.mark.parametrize(
    "unseen",
    [
        f"PRAGMA wal_checkpoint(TRUNCATE); {PLAY}",
        "PRAGMA wal_checkpoint(TRUNCATE)",
        f"PRAGMA wal_checkpoint; {fill(400)}",
        f"PRAGMA wal_checkpoint; {TOUCH.format(20)}; PRAGMA wal_checkpoint; {PLAY}",
        f"PRAGMA journal_size_limit=0; PRAGMA wal_checkpoint; {PLAY}",
    ],
    ids=["truncated", "emptied", "overwritten", "twice", "limited"],
)
def test_commits_that_a_checkpoint_has_removed_are_found_by_a_scan(bench: Bench, unseen: str, locking: str) -> None:
    """Reports 582 and 1164: restores that fail `integrity_check`, in the latter traced to the checkpoint path."""
    bench.start("WAL", before=f"PRAGMA locking_mode={locking}")
    bench.run(f"{TOUCH.format(1)}; {unseen}")
    bench.check(scans=True)


def commit_without_salts(bench: Bench, rows: int = 1) -> None:
    """Roll back to a savepoint after overwriting spilled frames, and commit this many rows."""
    spill = f"{fill(200)}; UPDATE games SET moves = randomblob(900) WHERE id > 150"
    log = Path(f"{bench.path}-wal")
    end = log.stat().st_size
    bench.run(f"PRAGMA cache_size=20; BEGIN; SAVEPOINT s; {spill}; ROLLBACK TO s")
    bench.run(f"PRAGMA cache_size=2000; {fill(rows)}; COMMIT")
    content = log.read_bytes()
    frames = [content[at : at + 24] for at in range(end, len(content), 24 + 4096)]
    commit_at = next(at for at, frame in enumerate(frames) if any(frame[4:8]))
    if all(any(frame[FRAME_SALTS]) for frame in frames[: commit_at + 1]):
        with log.open("r+b") as file:  # this release of SQLite writes all salts, but reads its own frames without them
            for number in range(commit_at + 1 if rows == 1 else 1):
                file.seek(end + number * (24 + 4096) + FRAME_SALTS.start)
                file.write(bytes(16))


@pytest.mark.parametrize("rows", [1, 400], ids=["commit frame without salts", "commit frame with salts"])
@pytest.mark.parametrize("ending", [f"PRAGMA wal_checkpoint; {fill(600)}", "PRAGMA wal_checkpoint(TRUNCATE)", "close"])
def test_no_snapshot_omits_an_unsalted_commit(bench: Bench, rows: int, ending: str) -> None:
    bench.start("WAL", before="PRAGMA locking_mode=EXCLUSIVE")
    commit_without_salts(bench, rows)
    for statement in ("SELECT 1", TOUCH.format(1), "PRAGMA wal_checkpoint"):
        bench.run(statement)
        assert bench.copy.snapshot(0.02) is Outcome.LOCKED
    bench.run(ending)
    bench.check()


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
def test_no_copy_of_the_files_omits_an_unsalted_commit(bench: Bench, locking: str) -> None:
    bench.start("WAL", before=f"PRAGMA locking_mode={locking}")
    commit_without_salts(bench)
    with pytest.raises(SourceBusyError, match="without checksums"):
        copy_quiet(bench.path, bench.folder / "raw", bench.folder / "copy", quiet_seconds=0)


@pytest.mark.parametrize("is_read_with_index", [False, True])
def test_a_deleted_wal_with_an_unsalted_commit_loses_nothing(bench: Bench, is_read_with_index: bool) -> None:
    bench.start("WAL")
    commit_without_salts(bench)
    if is_read_with_index:
        bench.check(scans=False)
    bench.run(TOUCH.format(1))
    bench.run("close")
    assert bench.copy.source.wal.poll(deleted=True) is Continuity.UNPROVEN
    bench.check()


@pytest.mark.costly
def test_an_unsalted_commit_of_a_crashed_writer_is_discarded_as_sqlite_does(bench: Bench) -> None:
    bench.start("WAL", before="PRAGMA locking_mode=EXCLUSIVE")
    commit_without_salts(bench)
    bench.writer.crash()
    copy_quiet(bench.path, bench.folder / "raw", bench.folder / "copy", quiet_seconds=0)
    bench.check()


@pytest.mark.costly
def test_unsalted_frames_of_a_rolled_back_transaction_delay_no_snapshot(bench: Bench) -> None:
    bench.start("WAL", before="PRAGMA locking_mode=EXCLUSIVE")
    bench.run(f"PRAGMA cache_size=5; BEGIN; {fill(100)}; UPDATE games SET tag = randomblob(8); {fill(100)}; ROLLBACK")
    for _ in range(12):  # the end of the log moves through the leftover frames
        bench.check(scans=False)
        bench.run(fill(10))


@pytest.mark.costly
def test_a_checkpoint_while_the_agent_is_down_costs_only_the_changed_pages(bench: Bench) -> None:
    """Report 752: a restore failed after a checkpoint during downtime."""
    bench.start("WAL", rows=1_000)
    bench.restart()
    bench.run(f"{TOUCH.format(1)}; PRAGMA wal_checkpoint(TRUNCATE); {PLAY}")
    before = bench.copy.store.written_bytes
    bench.check(scans=True)
    assert bench.copy.store.written_bytes - before < 10 * 4096


@pytest.mark.costly
def test_checkpoints_during_the_first_copy_do_not_tear_it(bench: Bench) -> None:
    """Reports 1309 and 753: a slow first snapshot of an existing database, raced by checkpoints."""
    bench.run(f"PRAGMA journal_mode=WAL; {CREATE}; {fill(2_000)}; PRAGMA wal_checkpoint(TRUNCATE)")
    changes = [f"{TOUCH.format(row)}; {PLAY}; PRAGMA wal_checkpoint(TRUNCATE)" for row in range(1, 2_000, 200)]
    bench.copy.on_block = lambda _block: bench.run(changes.pop()) if changes else None
    bench.check()
    assert not changes


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_database_may_shrink_and_change_its_page_size(bench: Bench, mode: str) -> None:
    """Report 875: pages beyond the new end after VACUUM."""
    bench.start(mode, rows=500)
    bench.run(f"{fill(100)}; DELETE FROM games WHERE id > 10; VACUUM")
    bench.check()
    assert len(bench.copy.content()) < 100_000
    bench.run(f"PRAGMA journal_mode=DELETE; PRAGMA page_size=1024; VACUUM; {fill(200)}")
    bench.check()


def test_an_idle_database_and_an_open_transaction_produce_no_segments(bench: Bench) -> None:
    """Reports 422, 955 and 1175: endless uploads for a database that does not change."""
    bench.start("WAL")
    bench.run("PRAGMA wal_checkpoint(TRUNCATE)")
    bench.run(f"PRAGMA cache_size=5; BEGIN; {fill(300)}", 1)
    bench.check()
    bench.restart()
    bench.check()
    assert bench.copy.snapshots == 0


def test_a_database_that_is_replaced_by_an_older_copy_is_followed(bench: Bench) -> None:
    """Report 781: nothing was replicated after a restore, because the position went backwards."""
    bench.start("WAL")
    older = bench.copy.content()
    bench.run(fill(100))
    bench.check()
    bench.run("close")
    bench.path.write_bytes(older)
    bench.run(f"PRAGMA journal_mode=WAL; {PLAY}")
    bench.check(scans=True)


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_reader_that_is_paused_in_a_scan_holds_up_nothing(bench: Bench, mode: str) -> None:
    """Reports 218 and 724 (SQLITE_BUSY for the application) and 1536 (a WAL that its checkpoints cannot reset)."""
    bench.start(mode, rows=300)
    bench.restart()
    results = []
    script = (
        f"{PLAY}; VACUUM; PRAGMA journal_mode=DELETE; PRAGMA journal_mode=WAL; {PLAY}; PRAGMA wal_checkpoint(TRUNCATE)"
    )
    bench.copy.on_block = lambda _block: results or results.append(bench.run(script))
    bench.check()
    assert results == [[[0, 0, 0]]]


@pytest.mark.costly
def test_half_a_transaction_is_never_read(bench: Bench) -> None:
    bench.start("DELETE")
    before = bench.copy.dump()
    bench.run("PRAGMA cache_size=5; BEGIN; UPDATE games SET moves = randomblob(2000)")
    assert bench.copy.snapshot(0.02) is Outcome.LOCKED
    bench.writer.crash()
    assert bench.copy.snapshot(0.02) is Outcome.LOCKED
    assert bench.run("dump") == before
    bench.check()


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_a_scan_outlasts_commits_whose_logs_it_has_opened(bench: Bench, mode: str) -> None:
    """Each commit reuses free pages, which a journal omits. In WAL mode the program closes the database each time."""
    bench.start(mode, rows=2_000, before="PRAGMA secure_delete=OFF")
    bench.run("DELETE FROM games WHERE id < 300")
    bench.run("close")
    bench.restart()

    def commit(_block: int) -> None:
        bench.run(f"BEGIN; {fill(1, 9_000)}")
        bench.copy.source.poll()
        bench.run("COMMIT")
        bench.copy.source.poll() if mode == "WAL" else None
        bench.run("close")
        bench.copy.source.poll()

    bench.copy.on_block = commit
    bench.check()
    assert bench.copy.scanned <= bench.path.stat().st_size // (256 << 10) + 1


@pytest.mark.costly
def test_a_log_that_a_scan_has_missed_prolongs_it(bench: Bench) -> None:
    bench.start("DELETE", rows=2_000)
    bench.restart()

    def commit(block: int) -> None:
        if bench.copy.scanned == 4:
            bench.run(f"BEGIN; {PLAY}; ROLLBACK; {TOUCH.format(1)}; BEGIN; {PLAY}")
            bench.copy.source.poll()
            bench.run("COMMIT")

    bench.copy.on_block = commit
    bench.check()


@pytest.mark.parametrize("mode", ["TRUNCATE", "PERSIST", "MEMORY", "OFF"])
def test_a_small_database_needs_no_pause_while_its_pages_are_hashed(bench: Bench, monkeypatch, mode: str) -> None:
    """Otherwise a starved agent would lock it as the last resort, and a writer without a busy timeout would fail."""
    monkeypatch.setattr("node.sqlite.pages.AT_ONCE_BYTES_MAX", AT_ONCE_BYTES_MAX)
    bench.start(mode, rows=500)
    bench.run(PLAY)
    before = bench.run("dump")
    bench.copy.on_block = lambda _block: bench.run(TOUCH.format(1))
    assert bench.copy.snapshot() is Outcome.DONE
    assert bench.copy.dump() == before

    tearing = [TOUCH.format("id")]
    bench.copy.on_block = lambda _block: None
    bench.copy.on_read = lambda _block: tearing and bench.run(tearing.pop())
    bench.check()
    assert not tearing


BUSY_WRITER = """
import random, sqlite3, sys, time
while True:
    database = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=0)
    database.execute(f"PRAGMA journal_mode={sys.argv[2]}")
    database.execute("PRAGMA wal_autocheckpoint=20")
    for _ in range(int(sys.argv[3])):
        rows = random.sample(range(1, 1000), 2)
        database.executescript(f"BEGIN; UPDATE games SET tag = tag + 1 WHERE id = {rows[0]};"
                               f"UPDATE games SET tag = tag - 1 WHERE id = {rows[1]}; COMMIT")
        time.sleep(0.004)
    database.close()
"""


@pytest.mark.costly
@pytest.mark.parametrize(("mode", "commits"), [("WAL", 10**9), ("WAL", 1), ("DELETE", 1), ("TRUNCATE", 10**9)])
def test_snapshots_beside_a_running_writer_are_consistent(bench: Bench, mode: str, commits: int) -> None:
    bench.run(f"{CREATE}; {fill(1_000)}; UPDATE games SET tag = 0; PRAGMA journal_mode={mode}")
    bench.run("close")
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", BUSY_WRITER, bench.path, mode, str(commits)]) as process:
        try:
            while bench.copy.snapshots < EXAMPLES // 4 and process.poll() is None:
                time.sleep(0.01)
                if bench.copy.snapshot() is Outcome.DONE:
                    (bench.folder / "restored.db").write_bytes(bench.copy.content())
                    with closing(sqlite3.connect(bench.folder / "restored.db")) as restored:
                        assert restored.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
                        assert restored.execute("SELECT sum(+tag) FROM games NOT INDEXED").fetchone() == (0,)
            assert process.poll() is None, "the writer never waits, so it ends at the first SQLITE_BUSY"
        finally:
            process.kill()


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_whole_copy_without_locks_has_the_bytes_of_one_with_locks(bench: Bench, mode: str) -> None:
    bench.start(mode)
    time.sleep(0.03)
    copy_unlocked(bench.path, bench.folder / "temp", bench.folder / "unlocked", stop=lambda: False)
    snapshot_database(bench.path, bench.folder / "locked")
    assert (bench.folder / "unlocked").read_bytes() == (bench.folder / "locked").read_bytes()


def test_a_file_that_shrinks_and_grows_again_between_two_stable_polls_is_reread(bench: Bench, monkeypatch) -> None:
    """SQLite truncates the file after it has deleted the journal. That alone causes a scan, so the test hides it."""
    bench.start("DELETE", 200)
    bench.run("DELETE FROM games WHERE id > 20")
    bench.check()
    monkeypatch.setattr(Activity, "abandon_log", lambda _: None)
    Path(f"{bench.path}-journal").touch()  # so that the journal of VACUUM is caught
    assert bench.copy.source.poll()
    bench.copy.source._writes._activity._log.is_closed = False  # by `touch`
    bench.run(f"VACUUM; BEGIN EXCLUSIVE; {fill(100)}")
    assert not bench.copy.source.poll()
    bench.run("COMMIT")
    bench.check()


def test_a_wal_that_restarts_just_before_its_frames_are_read_hides_no_commit(bench: Bench, monkeypatch) -> None:
    bench.start("WAL")
    bench.run("PRAGMA wal_checkpoint(TRUNCATE)")
    bench.check()
    bench.run(TOUCH.format(1))
    wal = bench.copy.source.wal

    def restart_first(frames_max: int | None) -> int:
        monkeypatch.undo()
        bench.run(f"PRAGMA wal_checkpoint(TRUNCATE); {TOUCH.format(40)}")
        return wal._read_commits(frames_max)

    monkeypatch.setattr(wal, "_read_commits", restart_first)
    bench.check()


@pytest.mark.costly
@pytest.mark.parametrize("evidence", ["missed journal", "hot journal", "dead process"])
def test_a_commit_that_a_crash_undoes_does_not_explain_the_next_one(bench: Bench, monkeypatch, evidence: str) -> None:
    """Both commits write the same change counter."""
    bench.start("DELETE", 500)
    bench.restart()
    source, log, kept = bench.copy.source, Path(f"{bench.path}-journal"), bench.folder / "journal"

    def crash_in_a_commit(block: int) -> None:
        bench.copy.on_block = lambda block: None
        bench.run(f"BEGIN; {TOUCH.format(500)}")
        assert source.poll()
        with bench.path.open("rb") as file:
            process = locks.holder(file.fileno(), locks.RESERVED)[1] if evidence == "dead process" else 0
        os.link(log, kept)
        bench.run("COMMIT")
        bench.writer.crash()
        kept.rename(log)  # as if the writer had died just before it deleted the journal
        with monkeypatch.context() as patch:
            patch.setattr(locks, "holder", lambda *_: (fcntl.F_WRLCK, process))
            assert not source.poll()
        assert not (evidence == "hot journal" and source.poll())
        bench.run(f"PRAGMA journal_mode={'DELETE' if evidence == 'missed journal' else 'TRUNCATE'}; {TOUCH.format(1)}")

    bench.copy.on_block = crash_in_a_commit
    bench.check()


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["TRUNCATE", "PERSIST"])
@pytest.mark.parametrize("commit_first", [False, True])
def test_a_rolled_back_journal_does_not_explain_a_commit(bench: Bench, mode: str, commit_first: bool) -> None:
    bench.start(mode if commit_first else "DELETE", 500)
    bench.restart()
    spill = f"PRAGMA cache_size=5; BEGIN; {fill(100)}"

    def roll_back(block: int) -> None:
        bench.copy.on_block = lambda block: None
        if commit_first:
            bench.run(f"{TOUCH.format(1)}; {spill}")
            bench.writer.crash()
            bench.run("dump")
        else:
            bench.run(spill)
            assert not bench.copy.source.poll()
            bench.run(f"ROLLBACK; PRAGMA journal_mode={mode}; {TOUCH.format(1)}")

    bench.copy.on_block = roll_back
    bench.check()


@pytest.mark.costly
def test_a_journal_that_is_created_during_a_poll_does_not_hide_a_missed_one(bench: Bench, monkeypatch) -> None:
    bench.start("DELETE", 500)
    bench.restart()
    source = bench.copy.source

    def begin_first() -> Continuity:
        monkeypatch.undo()
        bench.run(f"BEGIN; {PLAY}", 1)
        return source._follow_wal()

    assert source.poll()
    source.gap = False
    bench.run(f"BEGIN; {PLAY}")
    assert source.poll()
    with activity._lock:  # the catcher comes too late
        bench.run(f"ROLLBACK; {TOUCH.format(1)}")
    monkeypatch.setattr(source, "_follow_wal", begin_first)
    assert source.poll() or source.poll()
    assert source.gap
