"""Reading the data directory of a stopped or lost node."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from protocol.effects import Entry, Inline
from protocol.values import Batch, Rows
from storage.files import FileLayer
from storage.manifest.manifest import Manifest
from storage.manifest.salvage import PAGE_BYTES, salvage
from storage.offline_disk import OfflineDisk
from storage.wal.entries import encode_entry
from storage.wal.log import Wal
from tests.support.core.cores import record

OWED = record("npz/owed.npz", 5)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data directory with one unreplicated artifact."""
    left = tmp_path / "left"
    left.mkdir()
    with closing(Wal.open(left / "wal", FileLayer())) as wal:
        wal.append([encode_entry(Entry(OWED, Inline(b"its bytes")))])
    return left


@pytest.mark.costly
@pytest.mark.parametrize("content", [b"no database at all", b"SQLite format 3\0" + bytes(5_000)])
def test_unreplicated_artifacts_are_read_despite_a_damaged_manifest(folder: Path, content: bytes) -> None:
    (folder / "manifest.db").write_bytes(content)
    disk = OfflineDisk()
    disk.read(folder)
    assert disk.entries == [Entry(OWED, Inline(b"its bytes"))]
    assert (disk.manifest.records, disk.manifest.last_hlc) == ({}, 0)
    assert disk.manifest.damage


def test_reading_an_offline_disk_never_modifies_it(folder: Path) -> None:
    with next((folder / "wal").glob("*.wal")).open("ab") as segment:
        segment.write(b"cut short by a cras")
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    disk = OfflineDisk()
    disk.read(folder)
    assert ([entry.record for entry in disk.entries], disk.manifest.records, disk.troubles) == ([OWED], {}, [])
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before


@pytest.mark.costly
def test_a_damaged_page_of_a_manifest_costs_only_the_records_near_it(tmp_path: Path) -> None:
    path = tmp_path / "manifest.db"
    records = [record(f"npz/{number:04}.npz", 5) for number in range(1_000)]

    async def fill() -> None:
        manifest = await Manifest.open(path, cluster="fleet", node="a")
        await manifest.apply([Batch(Rows(tuple(records)))])
        await manifest.close()

    asyncio.run(fill())
    content = path.read_bytes()
    pages = [content[at : at + PAGE_BYTES] for at in range(0, len(content), PAGE_BYTES)]
    path.write_bytes(bytes(PAGE_BYTES) + content[PAGE_BYTES:])
    assert list(salvage(path).records.values()) == records
    path.write_bytes(b"".join(bytes(PAGE_BYTES) if b"npz/0500" in page else page for page in pages))
    found = salvage(path)
    assert found.damage
    assert {*records[:440], *records[560:]} < set(found.records.values()) < set(records)
