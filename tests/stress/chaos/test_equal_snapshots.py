"""Whenever `safe` says yes, a restore on another node equals the watched directory, on each kind of file system.

The test runs this module in a mount namespace. A failure prints the command that repeats its writes.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import restore
from storage.blobstore.leases import OpenState, writer_of
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.disks.mapped_files import Mapping
from tests.support.lengths import scaled
from tests.support.programs.file_writers import Writers

PROJECT = Path(__file__).parents[3]
UNSHARE = ("unshare", "--mount", "--propagation", "private")
CANNOT_MOUNT = 77
NOBODY = 65534
MOUNTS = """
mkdir ext4 tmpfs overlay overlay-on-tmpfs
truncate -s 256M disk.img
mkfs.ext4 -q disk.img
mount -o loop disk.img ext4
mount -t tmpfs -o size=256m tmpfs tmpfs
for below in ext4 tmpfs; do mkdir $below/lower $below/upper $below/work; done
mount -t overlay -o lowerdir=ext4/lower,upperdir=ext4/upper,workdir=ext4/work overlay overlay
mount -t overlay -o lowerdir=tmpfs/lower,upperdir=tmpfs/upper,workdir=tmpfs/work overlay overlay-on-tmpfs
"""
FILE_SYSTEMS = ("ext4", "tmpfs", "overlay", "overlay-on-tmpfs")

pytestmark = [
    pytest.mark.root,
    pytest.mark.processes,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root and unshare"),
]


def test_a_restore_equals_the_source_whenever_the_node_is_safe() -> None:
    _run_enclosed(seed=1, rounds=2)


@pytest.mark.soak
@pytest.mark.parametrize("number", range(scaled(4)))
def test_a_restore_equals_the_source_with_new_seeds(number: int) -> None:
    _run_enclosed(seed=Random().randrange(1 << 30) + number, rounds=20)


def _run_enclosed(seed: int, rounds: int) -> None:
    command = [*UNSHARE, sys.executable, "-m", "tests.stress.chaos.test_equal_snapshots", str(seed), str(rounds)]
    with tempfile.TemporaryDirectory() as folder:
        environment = {**os.environ, "TMPDIR": folder}
        result = subprocess.run(command, cwd=PROJECT, env=environment, capture_output=True, text=True, check=False)
    if result.returncode == CANNOT_MOUNT or result.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {result.stderr[:200]}")
    assert result.returncode == 0, f"{' '.join(command)}\n{result.stderr}"


def _check(fleet: LocalFleet, writers: Writers, name: str, must_be_safe: bool) -> None:
    verdict = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS if must_be_safe else 0.5)
    if not verdict["safe"]:
        assert not must_be_safe, (name, verdict, writers.steps[-20:])
        return
    newest = fleet.ask("a", "snapshots", name=name)[0]["snapshot"]

    def is_known() -> bool:
        is_listed = any(row["name"] == name for row in fleet.ask("b", "watches"))
        rows = fleet.ask("b", "snapshots", name=name) if is_listed else []
        return any(row["snapshot"] == newest and row["available"] for row in rows)

    fleet.until(is_known, "b knows the snapshot", GENEROUS_SECONDS)
    with tempfile.TemporaryDirectory() as target:
        restore(fleet.nodes["b"].folder, name, Path(target))
        differences = writers.differences(Path(target))
    assert not differences, (name, differences, writers.steps[-20:])


def _play_round(fleet: LocalFleet, writers: Writers, name: str, chance: Random) -> None:
    for _ in range(2):
        for _ in range(chance.randint(1, 8)):
            writers.step()
        _check(fleet, writers, name, must_be_safe=False)
        writers.write_to_mappings()
    writers.close_all()
    _check(fleet, writers, name, must_be_safe=True)


def _play(top: Path, seed: int, rounds: int) -> None:
    chance = Random(seed)
    directories = {name: Writers(top / name / "outputs", chance) for name in FILE_SYSTEMS}
    with running() as fleet:
        for name, writers in directories.items():
            fleet.ask("a", "watch", path=str(writers.top), name=name)
        for _ in range(2):  # a few random rounds need not reach every writer; the second pass changes listed files
            for writers in directories.values():
                writers.do_everything()
            for name, writers in directories.items():
                _check(fleet, writers, name, must_be_safe=True)
        for number in range(rounds):
            for name, writers in directories.items():
                _play_round(fleet, writers, name, chance)
            restarts = number % 4 == 1
            if restarts:
                fleet.kill("a")
            for writers in directories.values():
                writers.map_each_briefly()
            if restarts:
                started(fleet, "a")
            for name, writers in directories.items():
                _check(fleet, writers, name, must_be_safe=True)


def _check_mapping_of_another_user(path: Path) -> None:
    """An agent that may not inspect a process finds no writer, so the next write must change the file's times."""
    path.write_bytes(bytes(100))
    os.chown(path, NOBODY, NOBODY)  # only the owner gets a lease
    with closing(Mapping(path)) as mapping, path.open("rb") as file:
        mapping.increment()
        agent = os.fork()
        if not agent:
            mapping.close()
            os.setuid(NOBODY)
            os._exit(writer_of(file.fileno()) is OpenState.UNKNOWN)
        assert os.waitpid(agent, 0)[1] == 0
        before = path.stat()
        mapping.increment()
        assert path.stat().st_mtime_ns != before.st_mtime_ns, "a write through the mapping was hidden"


if __name__ == "__main__":
    mounts = Path(tempfile.mkdtemp())
    if subprocess.run(["sh", "-ec", MOUNTS], cwd=mounts, check=False).returncode:
        sys.exit(CANNOT_MOUNT)
    _check_mapping_of_another_user(mounts / "overlay/mapped")
    _play(mounts, seed=int(sys.argv[1]), rounds=int(sys.argv[2]))
