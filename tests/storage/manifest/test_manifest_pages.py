"""Tests that a manifest with either page size stays readable after its header or its schema is lost."""

import shutil
from pathlib import Path

import pytest

from protocol.values import Batch, Record, Rows
from storage.manifest import file
from storage.manifest.manifest import Manifest
from storage.manifest.salvage import salvage
from tests.support.components.net import run

RECORDS = tuple(Record(f"game/a/{number}", number + 1, "a", b"d" * 32, b"b" * 32, 1) for number in range(100))


@pytest.mark.costly
@pytest.mark.parametrize("page_bytes", [4096, file.PAGE_BYTES])
@pytest.mark.parametrize("state", ["stopped", "killed"])
@pytest.mark.parametrize("lost", ["first block", "schema"])
def test_all_records_are_salvaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page_bytes: int, state: str, lost: str
) -> None:
    monkeypatch.setattr(file, "PAGE_BYTES", page_bytes)
    (tmp_path / "stopped").mkdir()

    async def write() -> None:
        manifest = await Manifest.open(tmp_path / "stopped/manifest.db", cluster="c", node="a")
        await manifest.apply([Batch(Rows(RECORDS))])
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")
        await manifest.close()

    run(write)
    path = tmp_path / state / "manifest.db"
    content = path.read_bytes()
    assert int.from_bytes(content[16:18]) == page_bytes
    path.write_bytes(content.replace(b"CREATE", b"broken") if lost == "schema" else bytes(4096) + content[4096:])
    found = salvage(path)
    assert tuple(found.records.values()) == RECORDS
    assert found.last_hlc == len(RECORDS)
