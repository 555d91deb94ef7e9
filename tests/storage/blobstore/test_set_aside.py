"""A changed replica moves to the trash with its sidecars, or stays where it is."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from storage.errors import StoreError
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench

PATH = "synced/a/games.db"
LIMIT_BYTES = 200_000


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    bench = Bench(tmp_path / "root")
    bench.blobstore.trash.collect(LIMIT_BYTES)
    return bench


def test_a_database_keeps_the_rows_of_its_wal_under_a_name_that_globs_miss(bench: Bench, tmp_path: Path) -> None:
    replica = bench.write(PATH, b"")
    with closing(sqlite3.connect(tmp_path / "live")) as live:
        live.executescript("PRAGMA journal_mode=WAL; CREATE TABLE notes(text); INSERT INTO notes VALUES ('mine')")
        for suffix in ("", "-wal"):
            shutil.copy(tmp_path / f"live{suffix}", f"{replica}{suffix}")
    bench.blobstore.set_aside(PATH)
    assert [*replica.parent.iterdir(), *tmp_path.rglob("*.db")] == []
    with closing(sqlite3.connect(next(tmp_path.rglob("games.db~")))) as kept:
        assert kept.execute("SELECT text FROM notes").fetchall() == [("mine",)]
    assert bench.blobstore.trash.page() == ([], "")


def test_repeated_changes_stay_within_the_limit_and_the_last_is_kept(bench: Bench, tmp_path: Path) -> None:
    for number in range(12):
        content = bytes([number]) * 50_000
        bench.write(PATH, content)
        bench.blobstore.set_aside(PATH)
        bench.blobstore.trash.collect(LIMIT_BYTES)
        kept = [path.read_bytes() for path in tmp_path.rglob("games.db~")]
        assert content in kept
        assert sum(map(len, kept)) <= LIMIT_BYTES


def test_a_file_that_the_trash_cannot_keep_stays(bench: Bench) -> None:
    replica = bench.write(PATH, bytes(LIMIT_BYTES))
    with pytest.raises(StoreError, match="no room"):
        bench.blobstore.set_aside(PATH)
    assert replica.exists()


def test_a_database_stays_if_its_wal_cannot_be_moved(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(_files: FileLayer, source: Path, target: Path) -> None:
        if source.name.endswith("-wal"):
            raise PermissionError(13, "denied")
        os.rename(source, target)

    files = [bench.write(PATH + suffix, b"rows") for suffix in ("", "-wal")]
    monkeypatch.setattr(FileLayer, "rename", rename)
    with pytest.raises(StoreError):
        bench.blobstore.set_aside(PATH)
    assert all(map(Path.exists, files))
    assert not os.listdir(bench.blobstore.trash.folder)
