"""Tests publishing a directory artifact while the process is killed or the disk fills up."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from protocol.effects import Publication
from storage.files import FileLayer
from tests.support.clusters import shared_roots
from tests.support.clusters.agents import tool
from tests.support.disks.blobstores import Bench, some_bytes
from tests.support.disks.folders import CHECKPOINT, PATH, bring, read_folder, write_folder
from tests.support.disks.loop_disks import MIB, loop_disk
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.system


@pytest.fixture
def origin(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "origin", node="origin")


@pytest.fixture
def disk(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, mounted: bool) -> Iterator[Path]:
    """Yield a disk. A `mounted` one uses sshfs, which like NFS has neither RENAME_EXCHANGE nor RENAME_NOREPLACE."""
    if not mounted:
        yield tmp_path
        return
    tool("sshfs")
    with (
        sshd_in(tmp_path_factory.mktemp("sshd")) as sshd,
        shared_roots.mounted(sshd, tmp_path_factory.mktemp("far"), tmp_path / "mount") as at,
    ):
        yield at


class Killed(FileLayer):
    """A file layer that ends its process, as SIGKILL would, before a chosen operation on directory entries."""

    left = 0


for each in ("exchange", "rename", "rename_new", "fsync_dir", "syncfs", "unlink", "mkdir"):

    def step(self: Killed, *arguments: object, name: str = each) -> object:
        self.left -= 1
        if not self.left:
            os._exit(9)
        return getattr(FileLayer, name)(self, *arguments)

    setattr(Killed, each, step)


@pytest.mark.slow
@pytest.mark.parametrize("mounted", [False, True])
def test_a_kill_at_any_step_of_an_exchange_leaves_both_versions_intact(
    origin: Bench, disk: Path, mounted: bool
) -> None:
    write_folder(origin.root / PATH)
    first = origin.blobstore.accept_folder(PATH)
    shutil.rmtree(origin.root / PATH)
    write_folder(origin.root / PATH, CHECKPOINT | {"model.safetensors": b"new"})
    second = origin.blobstore.accept_folder(PATH)
    ends = set()
    for left in range(1, 100):
        folder = disk / f"killed-{left}"
        receiver = Bench(folder, files=(files := Killed()))
        old = bring(origin, receiver, first)
        receiver.publish(old, PATH)
        new = bring(origin, receiver, second, hlc=2)
        if (child := os.fork()) == 0:
            files.left = left
            receiver.blobstore.publish([Publication(new, PATH, old.digest)])
            os._exit(0)
        killed = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 9
        after = Bench(folder, manifest=receiver.manifest)
        for place in after.blobstore.unrecorded():
            after.manifest.places[place.path] = place
        after.blobstore.sweep(tidies_listings=True)
        there = read_folder(after.root / PATH)
        assert there in (CHECKPOINT, CHECKPOINT | {"model.safetensors": b"new"}) or (mounted and not there), left
        assert after.read(old.digest) is not None, left
        # the first attempt consumed the staged data, so transfer it again
        if after.publish(new, PATH, old.digest).failed:
            after.publish(bring(origin, after, second, hlc=2), PATH, old.digest)
        assert (after.read(old.digest) is None, after.read(new.digest) is None) == (False, False), left
        assert read_folder(after.root / PATH)["model.safetensors"] == b"new", left
        ends.add((killed, there == CHECKPOINT))
        if not killed:
            break
    assert ends == {(True, True), (True, False), (False, False)}


@pytest.mark.main
@pytest.mark.root
def test_a_disk_that_fills_up_halfway_keeps_the_older_version_and_the_received_data(
    origin: Bench, tmp_path: Path
) -> None:
    newer = {f"{number}.npz": some_bytes(100_000, number) for number in range(40)}
    with loop_disk(tmp_path, 32 * MIB) as small:
        receiver = Bench(small.at)
        write_folder(origin.root / PATH)
        old = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
        receiver.publish(old, PATH)
        write_folder(origin.root / PATH, newer)
        new = bring(origin, receiver, origin.blobstore.accept_folder(PATH), hlc=2)
        (small.at / "filler").write_bytes(bytes(shutil.disk_usage(small.at).free - 2 * MIB))
        ((_, why),) = receiver.publish(new, PATH, old.digest).failed
        assert "full" in why
        assert read_folder(receiver.root / PATH) == CHECKPOINT
        assert list(receiver.store.own.glob("folders/draft-*")) == []
        (small.at / "filler").unlink()
        assert receiver.publish(new, PATH, old.digest).failed == ()
        assert read_folder(receiver.root / PATH) == CHECKPOINT | newer
