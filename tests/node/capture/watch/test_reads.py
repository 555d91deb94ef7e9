"""Whether a command has read the checkpoint that was restored for it."""

from __future__ import annotations

import mmap
from contextlib import closing
from pathlib import Path
from threading import Lock

import pytest

from node.capture.watch.reads import Reads
from node.capture.watch.update import Update
from storage.snapshots.listing import Listing
from tests.support.disks.trees import write


@pytest.mark.parametrize("how", ["renamed", "recreated"])
def test_reading_a_new_save_is_not_reading_the_restored_one(tmp_path: Path, how: str) -> None:
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads(str(tmp_path), {"ckpt.pt": "ckpt.pt"}, Lock())) as reads:
        new = write(tmp_path / "new", b"new")
        if how == "renamed":
            new.replace(checkpoint)
        else:
            checkpoint.unlink()
            checkpoint.hardlink_to(new)
        write(tmp_path / "best.pt", checkpoint.read_bytes())
        reads.poll()
        assert not reads.checkpoints
        assert not reads.is_blind


def test_a_checkpoint_that_is_still_mapped_when_it_is_replaced_was_read(tmp_path: Path) -> None:
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads(str(tmp_path), {"ckpt.pt": "ckpt.pt"}, Lock())) as reads, checkpoint.open("rb") as file:
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
            write(tmp_path / "new", b"new").replace(checkpoint)
            reads.poll()
        assert reads.checkpoints


def test_the_reads_of_an_update_that_fails_are_not_the_commands(tmp_path: Path) -> None:
    checkpoint = write(tmp_path / "step-1" / "model.pt", b"restored")

    def failing_update() -> Update:
        checkpoint.read_bytes()
        raise OSError("the disk is full")

    with closing(Reads(str(tmp_path), {"step-1/model.pt": "step-1"}, Lock())) as reads:
        with pytest.raises(OSError, match="full"):
            reads.during(Listing(), failing_update)
        reads.poll()
        assert not reads.checkpoints
