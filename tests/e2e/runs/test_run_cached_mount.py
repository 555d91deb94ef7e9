"""`spore run --to DIRECTORY` claims only what it knows about the directory's mount. The mounts are real."""

import os
import subprocess
from contextlib import contextmanager

import pytest

from node.objectstore.volumes import why_not_uploaded
from tests.support.clusters.rented import Machine
from tests.support.disks.trees import write

pytestmark = [pytest.mark.processes, pytest.mark.root]


@pytest.fixture
def machine(tmp_path):
    (tmp_path / "cloud").mkdir()
    (tmp_path / "mount").mkdir()
    with Machine(tmp_path / "disk") as machine:
        write(machine.outputs / "result", os.urandom(2_000_000))
        yield machine


@contextmanager
def mounted(base, *command):
    """Mount `cloud` at `mount`. Afterwards the mount is killed, so it uploads nothing more."""
    with subprocess.Popen([*command, base / "cloud", base / "mount"]) as process:
        try:
            Machine.until(lambda: process.poll() or os.path.ismount(base / "mount"), "it is mounted")
            yield ("--to", base / "mount/runs", "--require-mount")
        finally:
            process.kill()
            subprocess.run(["umount", "-l", base / "mount"], check=True)


def rclone(base, mode, *options):
    cache = ("--cache-dir", base / "vfs/my cache", "--vfs-cache-mode", mode)
    return mounted(base, "rclone", "mount", "--config", "", *cache, *options)


@pytest.mark.main
@pytest.mark.parametrize(
    "options",
    [
        ("writes", "--vfs-write-back", "2s"),
        pytest.param(("full", "--bwlimit", "100k"), marks=pytest.mark.soak),  # one file outlasts --safe-wait
        pytest.param(("minimal",), marks=pytest.mark.soak),
        pytest.param(("off",), marks=pytest.mark.soak),
    ],
)
def test_a_run_on_rclone_ends_only_after_its_upload(machine, tmp_path, options):
    with rclone(tmp_path, *options) as to:
        assert machine.run("run7", ["touch", machine.outputs / "done"], *to, "--safe-wait", 10) == 0, machine.said()
        assert "its files are safe" in machine.said()
        assert not why_not_uploaded(to[1])
    assert machine.spore("restore", "run7", tmp_path / "back", "--store", tmp_path / "cloud/runs") == 0
    assert (tmp_path / "back/result").read_bytes() == (machine.outputs / "result").read_bytes()
    assert "finished" in (tmp_path / "cloud/runs/.spore/runs/run7.json").read_text()


@pytest.mark.soak
def test_a_run_that_stays_in_the_cache_is_not_safe_however_often_it_is_started(machine, tmp_path):
    with rclone(tmp_path, "writes", "--vfs-write-back", "1h") as to:
        for _ in range(2):
            assert machine.run("run7", ["true"], *to, "--safe-wait", 2) == 74, machine.said()
        assert why_not_uploaded(to[1])


@pytest.mark.parametrize(
    ("subtype", "code", "words"),
    [
        ("other", 0, "cannot tell"),
        pytest.param("drive", 74, "flush_and_unmount", marks=pytest.mark.soak),
        pytest.param("rclone", 74, "cannot observe", marks=pytest.mark.soak),  # as from outside a container
    ],
)
def test_a_mount_that_shows_no_uploads_is_not_called_safe(machine, tmp_path, subtype, code, words):
    with mounted(tmp_path, "bindfs", "-f", "-o", f"subtype={subtype}") as to:
        assert machine.run("run7", ["touch", machine.outputs / "done"], *to) == code
    assert words in machine.said()
    assert "are safe" not in machine.said()


def test_unusable_directories_are_refused_before_the_command_starts(machine, tmp_path):
    command = ["touch", tmp_path / "started"]
    with mounted(tmp_path, "bindfs", "-f", "--rename-deny") as to:
        assert machine.run("run7", command, *to) == 2
        assert "cannot rename" in machine.said()
    assert machine.run("run7", command, *to) == 1
    assert "mount its volume" in machine.said()
    assert not os.listdir(tmp_path / "mount")
    assert machine.run("run7", command, "--to", "me@localhost:/runs") == 2
    assert "another host" in machine.said()
    assert not (tmp_path / "started").exists()
