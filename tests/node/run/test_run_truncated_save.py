"""The scans of `spore run` do not pass for the command's read while the command overwrites its restored checkpoint."""

import os
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from node.capture.watch.reads import Reads
from node.run.checkpoint.inventory import Inventory


def test_a_scan_during_the_truncation_of_the_restored_checkpoint_is_no_read(tmp_path: Path) -> None:
    """The file is empty before inotify reports the truncation. A watch that begins after it sees the same events."""
    with zipfile.ZipFile(tmp_path / "last.pt", "w") as archive:
        archive.writestr("archive/data.pkl", b"\x80\x02}.")
    inventory = Inventory([tmp_path])
    assert [each.path for each in inventory.scan().checkpoints] == ["last.pt"]
    inventory.forbid_opening()
    os.truncate(tmp_path / "last.pt", 0)
    with closing(Reads([f"{tmp_path}/last.pt"])) as reads:
        assert inventory.scan().checkpoints == []
        assert not reads.take()
        assert not reads.has_open_files


def test_a_scan_during_the_first_write_into_the_restored_checkpoint_is_no_read(tmp_path: Path) -> None:
    """A write in place changes the mtime before inotify reports it. The next scan finds the new save."""
    with zipfile.ZipFile(tmp_path / "last.pt", "w") as archive:
        archive.writestr("archive/data.pkl", b"\x80\x02}.")
    inventory = Inventory([tmp_path])
    restored = inventory.scan().checkpoints
    inventory.forbid_opening()
    os.utime(tmp_path / "last.pt", ns=(5, 5))
    with closing(Reads([f"{tmp_path}/last.pt"])) as reads:
        assert inventory.scan().checkpoints == restored
        assert not reads.take()
        assert not reads.has_open_files
    assert [each.saved_ns for each in inventory.scan().checkpoints] == [5]


@pytest.mark.parametrize(("content", "was_read"), [(b"", False), (b"weights", True)])
def test_an_open_file_counts_as_read_unless_it_is_being_truncated(
    tmp_path: Path, content: bytes, was_read: bool
) -> None:
    (tmp_path / "last.pt").write_bytes(content)
    with closing(Reads([f"{tmp_path}/last.pt"])) as reads, open(tmp_path / "last.pt", "r+b"):
        assert bool(reads.take(has_ended=True)) == was_read
