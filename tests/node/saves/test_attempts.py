"""Tests which local files are compared with the period of a directory's last attempt."""

from pathlib import Path

from node.saves.attempts import files_in
from tests.support.disks.trees import write


def test_a_link_to_a_directory_is_not_a_file_of_a_checkpoint(tmp_path: Path) -> None:
    weights = write(tmp_path / "last/model.pt", b"weights")
    (tmp_path / "last/best.pt").symlink_to(weights)
    (tmp_path / "last/data").symlink_to(write(tmp_path / "data/rows.csv").parent)
    assert {Path(path).name for path in files_in(str(tmp_path / "last"))} == {"model.pt", "best.pt"}
