"""Tests syncs, writer detection and locks on a real network mount. With sshfs, each applies only within one mount."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.sqlite.openers import opened_here
from storage.blobstore.leases import OpenState, writer_of
from storage.files import FileLayer
from tests.support.clusters.shared_roots import mounted, sshd
from tests.support.servers.sshd import Sshd

__all__ = ["sshd"]  # a fixture
pytestmark = pytest.mark.processes
HOLD = """
import fcntl, sys
with open(sys.argv[1], "r+") as file:
    if sys.argv[2] == "locked":
        fcntl.lockf(file, fcntl.LOCK_SH)
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def mounts(sshd: Sshd, tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the paths of one file in two mounts, as two hosts would see it."""
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "games.db").write_bytes(b"games")
    with mounted(sshd, shared, tmp_path / "here") as here, mounted(sshd, shared, tmp_path / "there") as there:
        yield here / "games.db", there / "games.db"


@pytest.mark.main
def test_a_finished_file_has_no_writer_and_syncfs_is_not_trusted(mounts: tuple[Path, Path]) -> None:
    with mounts[0].open("rb") as file:
        assert writer_of(file.fileno()) is not OpenState.PRESENT
        assert FileLayer().syncfs(file.fileno()) is False


def test_a_file_that_another_host_is_writing_is_not_reported_as_finished(mounts: tuple[Path, Path]) -> None:
    here, there = mounts
    with there.open("ab"), here.open("rb") as file:
        assert writer_of(file.fileno()) is OpenState.UNKNOWN


@pytest.mark.parametrize("how", ["locked", "without a lock"])
def test_a_database_appears_open_only_on_the_host_that_opened_it(mounts: tuple[Path, Path], how: str) -> None:
    here, there = mounts
    command = [sys.executable, "-c", HOLD, str(here), how]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        assert program.stdout.readline()
        assert (opened_here(here), opened_here(there)) == (True, False)
    assert not opened_here(here)
