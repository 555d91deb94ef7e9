"""Reading the data directory of a stopped or lost node."""

from contextlib import closing
from pathlib import Path

import pytest

from protocol.effects import Entry, Inline
from storage.files import FileLayer
from storage.offline_disk import OfflineDisk
from storage.wal.entries import encode_entry
from storage.wal.log import Wal
from tests.support.cores import record

OWED = record("npz/owed.npz", 5)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data directory with one unreplicated artifact."""
    left = tmp_path / "left"
    left.mkdir()
    with closing(Wal.open(left / "wal", FileLayer())) as wal:
        wal.append([encode_entry(Entry(OWED, Inline(b"its bytes")))])
    (tmp_path / "scratch").mkdir()
    return left


@pytest.mark.parametrize("content", [b"no database at all", b"SQLite format 3\0" + bytes(5_000)])
def test_unreplicated_artifacts_are_read_despite_a_damaged_manifest(folder: Path, content: bytes) -> None:
    (folder / "manifest.db").write_bytes(content)
    with closing(OfflineDisk(folder, folder / "files", folder.parent / "scratch")) as disk:
        assert [(unreplicated, list(disk.contents(unreplicated))) for unreplicated in disk.unreplicated()] == [
            (OWED, [b"its bytes"])
        ]
        assert (list(disk.held()), disk.heard_ms()) == ([], 0)
        assert "its manifest is damaged" in disk.troubles[0]


def test_reading_an_offline_disk_never_modifies_it(folder: Path) -> None:
    with next((folder / "wal").glob("*.wal")).open("ab") as segment:
        segment.write(b"cut short by a cras")
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    with closing(OfflineDisk(folder, folder / "files", folder.parent / "scratch")) as disk:
        assert (disk.unreplicated(), list(disk.held()), disk.troubles) == ([OWED], [], [])
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before
