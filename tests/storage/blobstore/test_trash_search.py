"""A search of the trash reads and compares no more than it must."""

import json
from pathlib import Path

import pytest

from protocol.retention.collector.contents import TrashContents
from protocol.retention.collector.entries import TrashEntry, TrashReason
from storage.blobstore import trash as trash_module
from tests.support.calls import counted
from tests.support.disks.blobstores import Bench
from tests.support.disks.trash import dropped


def restarted(folder: Path) -> Bench:
    bench = Bench(folder)
    bench.blobstore.sweep(True, ())
    return bench


def test_the_first_search_reads_one_record_of_each_other_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(tmp_path)
    for count in range(10):
        dropped(bench, "other", b"%d" % count, TrashReason.SUPERSEDED)
    wanted = dropped(bench, "wanted", b"wanted")
    trash = restarted(tmp_path).blobstore.trash
    parsed = counted(monkeypatch, json, "loads")
    checked = counted(monkeypatch, trash_module, "record_from")
    assert [each.record for each in trash.page(prefix="model/wanted")[0]] == [wanted]
    assert sum("model/other" in str(text) for (text,) in parsed) == 1
    assert len(checked) == 1


@pytest.mark.parametrize("damage", [b"", b"[]", b'{"record": [7]}', b"\xff"])
def test_a_damaged_record_hides_no_other_version_of_its_name(tmp_path: Path, damage: bytes) -> None:
    bench = Bench(tmp_path)
    first = dropped(bench, "best", b"first", TrashReason.SUPERSEDED)
    second = dropped(bench, "best", b"second", TrashReason.SUPERSEDED)
    [path] = bench.blobstore.trash.folder.glob(f"*{first.digest.hex()}.json")
    path.write_bytes(damage)
    trash = restarted(tmp_path).blobstore.trash
    assert [each.record for each in trash.page(prefix="model/best")[0]] == [second]


def test_a_listing_continues_after_any_id_even_if_its_entry_is_gone() -> None:
    """Entries may have the same time, and may be added out of order."""
    contents = TrashContents()
    times_ns = [5, 3, 5, 9, 3, 5, 0]
    reasons = [TrashReason.EXPIRED, TrashReason.DELETED]
    entries = [TrashEntry(at, reasons[n % 2], False, 1, f"{n:016x}", bytes(32)) for n, at in enumerate(times_ns)]
    for entry in entries:
        contents.add(entry)
        contents.note_name(entry, "model/best")
    entries.sort(key=lambda entry: entry.id)
    assert list(contents.versions("model/")) == entries
    assert list(contents.versions("game/")) == []
    for done, entry in enumerate(entries, 1):
        assert list(contents.versions("", entry.id)) == entries[done:]
        contents.discard(entry)
        assert list(contents.versions("", entry.id)) == entries[done:]
    assert not contents.names
