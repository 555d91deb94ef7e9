"""Whether a command has read the checkpoint that was restored for it."""

import json
import mmap
import os
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import pytest

from node.base.ipc import runs
from node.capture.watch.read_probe import Expectation, ReadProbe
from node.capture.watch.reads import Reads
from protocol.runs.resuming import Saved
from storage.portable.descriptors import open_descriptor
from tests.support.disks.trees import write


@pytest.mark.parametrize("how", ["renamed", "recreated"])
def test_reading_a_new_save_is_not_reading_the_restored_one(tmp_path: Path, how: str) -> None:
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads(str(tmp_path), {"ckpt.pt": "ckpt.pt"})) as reads:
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
    with closing(Reads(str(tmp_path), {"ckpt.pt": "ckpt.pt"})) as reads, checkpoint.open("rb") as file:
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
            write(tmp_path / "new", b"new").replace(checkpoint)
            reads.poll()
        assert reads.checkpoints


@pytest.mark.parametrize("is_read", [False, True])
def test_a_descriptor_of_the_agent_neither_counts_as_a_read_nor_hides_one(tmp_path: Path, is_read: bool) -> None:
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads(str(tmp_path), {"ckpt.pt": "ckpt.pt"})) as reads:
        with open_descriptor(checkpoint, os.O_RDONLY) as fd:
            os.read(fd, 1)
            if is_read:
                checkpoint.read_bytes()
            with checkpoint.open("r+b") as file:
                os.read(fd, 1)
                file.write(b"new")
        reads.poll()
        assert bool(reads.checkpoints) == is_read


@pytest.mark.parametrize("is_other_host", [False, True])
def test_a_save_from_another_host_stops_no_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_other_host: bool
) -> None:
    """A write through a hard link in another directory causes no event, like one by another host."""
    monkeypatch.setattr("node.capture.watch.reads.may_be_remote", lambda _: True)
    checkpoint = write(tmp_path / "run/ckpt.pt", b"restored")
    link = tmp_path / "link"
    link.hardlink_to(checkpoint)
    with closing(ReadProbe(str(checkpoint.parent))) as probe:
        probe.expect(Expectation("ckpt.pt", {"ckpt.pt": "ckpt.pt"}, is_required=True))
        (link if is_other_host else checkpoint).write_bytes(b"new")
        assert probe.judge(["ckpt.pt"]).state == (runs.UNOBSERVED if is_other_host else runs.UNREAD)
        assert probe.must_stop != is_other_host


def test_a_restarted_agent_judges_a_command_that_has_deleted_its_checkpoint_once_the_gap_is_closed(
    tmp_path: Path,
) -> None:
    expected = Expectation("step-9", {"step-9/model.pt": "step-9"}, [], {"step-9": Saved(1, 2)}, True, ["step-8"])
    assert Expectation.parse(json.loads(json.dumps(asdict(expected)))).known["step-9"].depth == 2
    with closing(ReadProbe(str(tmp_path), expected=expected)) as probe:
        probe.expect(expected, has_gap=True)
        write(tmp_path / "step-1/model.pt", b"new")
        assert probe.judge(["step-1"]).state == runs.UNOBSERVED
        assert not probe.must_stop
        probe.has_gap = False
        probe.judge(["step-1"])
        assert probe.must_stop


def test_a_command_that_starts_over_does_not_replace_the_best_model(tmp_path: Path) -> None:
    files = {name: name for name in ("step-9.pt", "best.pt")}
    for name in files:
        write(tmp_path / name, b"restored")
    with closing(ReadProbe(str(tmp_path))) as probe:
        probe.expect(Expectation("step-9.pt", files, is_required=True))
        write(tmp_path / "best.pt", b"worse")
        probe.judge(["best.pt"])
    assert probe.must_stop


@pytest.mark.parametrize(
    ("read", "save", "is_guarded"),
    [
        ("", "model.pt", True),
        ("", "step-0.pt", True),
        ("", "cache.pt", True),
        ("", "step-10.pt", False),
        ("step-9.pt", "model.pt", False),
        ("step-8.pt", "model.pt", False),
        ("model.pt", "model.pt", False),
    ],
)
def test_a_model_is_guarded_until_the_command_reads_a_save_or_adds_one(
    tmp_path: Path, read: str, save: str, is_guarded: bool
) -> None:
    files = {name: name for name in ("step-9.pt", "step-8.pt")}
    for name in (*files, "model.pt"):
        write(tmp_path / name, b"restored")
    with closing(ReadProbe(str(tmp_path))) as probe:
        probe.expect(Expectation("step-9.pt", files, is_required=True))
        probe.guard({"model.pt": "model.pt"})
        if read:
            (tmp_path / read).read_bytes()
        write(tmp_path / save, b"new")
        probe.judge([save])
        assert ("model.pt" in probe.guarded_files()) == is_guarded
        assert not probe.must_stop


def test_reading_a_save_from_the_gap_is_not_reading_the_restored_one(tmp_path: Path) -> None:
    checkpoint = write(tmp_path / "ckpt.pt", b"new")
    with closing(ReadProbe(str(tmp_path))) as probe:
        probe.expect(Expectation("ckpt.pt", {"ckpt.pt": "ckpt.pt"}, mtimes_ns={"ckpt.pt": 1}), has_gap=True)
        probe.has_gap = False
        checkpoint.read_bytes()
        assert probe.judge(["ckpt.pt"]).state == runs.UNREAD
