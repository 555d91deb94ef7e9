"""Tests that only a deleted journal explains a write, and that a locked database is copied only with its own log."""

import os
import time
from pathlib import Path

import pytest

from node.sqlite import journal
from node.sqlite.offline_copy import copy_quiet
from node.sqlite.snapshot import TICK_NS, SourceBusyError
from tests.support.components.database_sources import PLAY, TOUCH, Bench, bench, fill, writer
from tests.support.components.live_files import dump_of

__all__ = ["bench", "writer"]
SPILL = f"PRAGMA cache_size=5; BEGIN; {fill(100)}"


def during_a_scan(bench: Bench, *steps: str) -> None:
    """Run SQL after the first block of a scan, and check the snapshot. The step "poll" stands for a paused reader."""

    def run(_block: int) -> None:
        bench.copy.on_block = lambda _block: None
        for step in steps:
            bench.copy.source.poll() if step == "poll" else bench.run(step)

    bench.restart()
    bench.copy.on_block = run
    bench.check()


@pytest.mark.parametrize("mode", ["MEMORY", "OFF"])
def test_a_rolled_back_journal_does_not_explain_a_commit_without_one(bench: Bench, mode: str) -> None:
    bench.start("DELETE", 500)
    during_a_scan(bench, SPILL, "poll", f"ROLLBACK; PRAGMA journal_mode={mode}; {TOUCH.format(1)}")


def test_the_journal_of_a_later_transaction_does_not_explain_a_commit(bench: Bench) -> None:
    bench.start("DELETE", 500)
    bench.run("PRAGMA journal_mode=MEMORY")
    during_a_scan(bench, f"{TOUCH.format(1)}; PRAGMA journal_mode=DELETE; {SPILL}", "poll", "ROLLBACK")


def test_a_scan_outlasts_a_writer_that_begins_its_next_transaction_at_once(bench: Bench) -> None:
    bench.start("DELETE", 500)
    bench.restart()
    bench.run(f"BEGIN; {PLAY}")

    def commit(block: int) -> None:
        bench.run(f"COMMIT; BEGIN; {TOUCH.format(1 + block)}")
        bench.passed.append(bench.run("dump", 1))

    bench.copy.on_block = commit
    bench.check()
    assert bench.copy.scanned <= bench.path.stat().st_size // (256 << 10) + 1


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["TRUNCATE", "PERSIST"])
def test_a_journal_that_is_kept_does_not_explain_a_commit(bench: Bench, mode: str) -> None:
    """The reader sees a commit just before it ends. A crash undoes it, and another one gets its change counter."""
    bench.start(mode, 500)
    bench.restart()
    log, kept = Path(f"{bench.path}-journal"), bench.folder / "journal"

    def crash_in_a_commit(_block: int) -> None:
        bench.copy.on_block = lambda _block: None
        bench.run(f"PRAGMA locking_mode=EXCLUSIVE; BEGIN; {TOUCH.format(500)}; PRAGMA user_version=1")
        kept.write_bytes(log.read_bytes())
        bench.run("COMMIT")
        log.write_bytes(kept.read_bytes())
        assert not bench.copy.source.poll()
        bench.writer.crash()
        bench.run(f"PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode={mode}; {TOUCH.format(1)}")
        bench.run("close")

    bench.copy.on_block = crash_in_a_commit
    bench.check()


@pytest.mark.parametrize("mode", ["DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF"])
@pytest.mark.parametrize("leftover", [False, True])
def test_a_locked_database_is_copied_only_with_its_own_journal(bench: Bench, mode: str, leftover: bool) -> None:
    bench.start("TRUNCATE" if leftover else "DELETE", 500)
    bench.run("close")
    bench.run(f"PRAGMA journal_mode={mode}")
    before = bench.run("dump")
    bench.run("PRAGMA cache_size=5; BEGIN; UPDATE games SET moves = randomblob(900)")
    if leftover:
        os.utime(f"{bench.path}-journal")
    time.sleep(TICK_NS / 1e9)
    paths = bench.path, bench.folder / "raw", bench.folder / "copy"
    if mode in ("MEMORY", "OFF"):
        with pytest.raises(SourceBusyError, match="has no journal"):
            copy_quiet(*paths, quiet_seconds=0)
    else:
        copy_quiet(*paths, quiet_seconds=0)
        assert dump_of(paths[2]) == before


@pytest.mark.costly
def test_a_journal_that_names_a_file_outside_the_copy_is_not_recovered(bench: Bench) -> None:
    bench.start("DELETE")
    bench.run(f"{PLAY}; {SPILL}")
    bench.writer.crash()
    (other := bench.folder / "other").write_text("kept")
    with open(f"{bench.path}-journal", "ab") as file:
        file.write(bytes(other) + len(bytes(other)).to_bytes(4) + sum(bytes(other)).to_bytes(4) + journal.MAGIC)
    with pytest.raises(SourceBusyError, match="several databases"):
        copy_quiet(bench.path, bench.folder / "raw", bench.folder / "copy", quiet_seconds=0)
    assert other.exists()
