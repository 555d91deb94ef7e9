"""A database, its writer in another process, and the reader of its pages."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.sqlite.pages import Outcome
from node.sqlite.source import DatabaseSource
from tests.support.components.live_files import Program, Replicator, program

CREATE = "CREATE TABLE games(id INTEGER PRIMARY KEY, tag, moves); CREATE INDEX tags ON games(tag)"
PLAY = "INSERT INTO games(tag, moves) VALUES (randomblob(8), randomblob(900))"
TOUCH = "UPDATE games SET moves = randomblob(900) WHERE id = {}"


def fill(rows: int, size: int = 900) -> str:
    return (
        f"WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < {rows}) "
        f"INSERT INTO games(tag, moves) SELECT randomblob(8), randomblob({size}) FROM n"
    )


class Bench:
    def __init__(self, folder: Path, writer: Program) -> None:
        self.folder, self.path, self.run, self.writer = folder, writer.path, writer.run, writer
        self.copy = Replicator(DatabaseSource(str(self.path)), folder)
        self.passed: list[str] = []  # states during the current snapshot, which may have any of them

    def start(self, mode: str, rows: int = 50, before: str = "SELECT 1") -> None:
        self.run(f"{before}; PRAGMA journal_mode={mode}; {CREATE}; {fill(rows)}")
        self.check()

    def check(self, *, scans: bool | None = None) -> None:
        """Take a snapshot and compare it with the database. `scans` says whether that must need a scan."""
        before = self.copy.scanned
        assert self.copy.snapshot() is Outcome.DONE
        assert scans in (None, self.copy.scanned > before)
        assert self.copy.dump() in (*self.passed, self.run("dump"))
        self.passed.clear()

    def restart(self) -> None:
        self.copy.close()
        self.copy = Replicator(DatabaseSource(str(self.path)), self.folder, self.copy)


@pytest.fixture(scope="module")
def writer() -> Iterator[Program]:
    with program(Path()) as running:
        yield running


@pytest.fixture
def bench(tmp_path: Path, writer: Program, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    """A small database that is scanned block by block, as a large one is."""
    monkeypatch.setattr("node.sqlite.pages.AT_ONCE_BYTES_MAX", 0)
    writer.path = tmp_path / "live.db"
    made = Bench(tmp_path, writer)
    yield made
    made.copy.close()
    writer.run("close", None)
