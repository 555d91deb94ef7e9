"""`spore run --to DIRECTORY` on real mounts. The set-up `to` of the other tests of runs uses a directory too."""

import os
import subprocess
import tempfile

import pytest

from tests.support.clusters.rented import ROOT, Machine
from tests.support.clusters.shared_roots import mounted, sshd  # noqa: F401 - a fixture
from tests.support.disks.memory_disks import MIB, tmpfs
from tests.support.disks.trees import safetensors, write

pytestmark = [pytest.mark.processes, pytest.mark.root]


def appending(machine, more=""):
    return ["sh", "-c", f"echo step | tee -a $0/state; {more} exit 3", machine.outputs]


@pytest.mark.main
def test_a_run_that_is_stored_in_memory_is_not_called_safe(tmp_path):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory, Machine(tmp_path / "1") as machine:
        assert machine.run("run7", appending(machine), "--to", memory, "--require-mount") == 1
        assert "this machine's memory" in machine.said()
        assert machine.run("run7", appending(machine), "--to", memory) == 3
        assert "safe" not in machine.said().replace(str(tmp_path), "")


@pytest.mark.main
def test_a_run_continues_at_another_mount_point_and_is_not_safe_once_that_is_gone(sshd, tmp_path):  # noqa: F811
    with Machine(tmp_path / "1") as first:
        for overlapping in (first.outputs / "runs", first.disk):
            assert first.run("run7", ["true"], "--to", overlapping) == 2
        relative = os.path.relpath(tmp_path / "volume/my runs%20é", ROOT)
        assert first.run("run7", appending(first), "--to", relative) == 3
        assert "safe" not in first.said().replace(str(tmp_path), "")
    with mounted(sshd, tmp_path / "volume", tmp_path / "mount") as mount, Machine(tmp_path / "2") as second:
        options = ("--to", mount / "my runs%20é", "--safe-wait", 0, "--require-mount")
        assert second.run("run7", appending(second, f"umount -l {mount};"), *options) == 74
        assert (second.outputs / "state").read_text() == "step\nstep\n"
        assert second.run("run7", appending(second), *options) == 1
        assert "mount its volume" in second.said()
        assert not os.listdir(mount)


@pytest.mark.soak
def test_a_full_volume_is_not_safe_and_a_read_only_one_can_be_read(tmp_path):
    volume, content = tmp_path / "volume", safetensors(os.urandom(20 * MIB))
    with tmpfs(volume, 8 * MIB), Machine(tmp_path / "disk") as machine:
        write(machine.outputs / "model.safetensors", content)
        assert machine.run("run7", appending(machine), "--to", volume, "--safe-wait", 5) == 74
        assert "No space left" in machine.said()
        subprocess.run(["mount", "-o", "remount,size=64m", volume], check=True)
        assert machine.run("run7", appending(machine), "--to", volume) == 3
        subprocess.run(["mount", "-o", "remount,ro", volume], check=True)
        for option in ("--to", "--store"):
            for words in (["runs"], ["logs", "run7"], ["restore", "run7", tmp_path / option]):
                assert machine.spore(*words, option, volume) == 0
            assert (tmp_path / option / "model.safetensors").read_bytes() == content
        assert machine.run("run7", ["true"], "--to", volume) == 1
        assert "Read-only" in machine.said()
