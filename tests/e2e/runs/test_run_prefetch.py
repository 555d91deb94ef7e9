"""Tests the download that `spore run` begins while it waits for the lease of another machine."""

import fcntl
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc import runs
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import LocalPolicy, restore
from node.commands.restore.workflow import TREE, discard_staged
from node.run.restoring.resume import KnownRun, Resumption
from node.run.writer import prefetch
from node.run.writer.prefetch import prefetching
from protocol.errors import Code
from storage import mounts
from storage.snapshots.entries import PUBLISHING, RESTORING
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine
from tests.support.disks.folders import write_folder

pytestmark = pytest.mark.processes
LEASED_ELSEWHERE = KnownRun(runs.RUNNING, absent_nodes=[], was_written_here=False)


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running({"keeper": {"provider": "one"}, "a": {"ephemeral": True}}) as started:
        yield started


@pytest.mark.main
def test_a_prefetch_publishes_nothing_and_the_restore_uses_only_what_is_current(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    agent = fleet.nodes["keeper"].folder
    folder = tmp_path / "restored"
    folder.mkdir()
    with Machine(tmp_path / "a", {"SPORE_DIR": str(fleet.nodes["a"].folder)}) as writer:

        def write(script: str) -> None:
            assert writer.run("early", ["sh", "-c", f"cd $0; {script}", writer.outputs], "--again") == 0, writer.said()

        write("echo same >kept; echo old >changed")
        with prefetching(Resumption(agent, "early", folder, 0, False, print), LEASED_ELSEWHERE):
            staged = writer.until(lambda: [path for path in folder.rglob("kept") if path.read_text()], "it is staged")
        assert [path.name for path in folder.iterdir()] == [RESTORING]
        staged_inode = staged[0].stat().st_ino
        with staged[0].open():  # so that a new file cannot get this inode
            write("echo newer >changed")
            fleet.ask("keeper", "run_state", run="early", timeout_seconds=60)
            restore(agent, "early", folder, policy=LocalPolicy(keep_newer=True))
    assert {path.name: path.read_text() for path in folder.iterdir()} == {"kept": "same\n", "changed": "newer\n"}
    assert (folder / "kept").stat().st_ino == staged_inode


def test_a_refused_lease_leaves_the_directory_empty(fleet: LocalFleet, tmp_path: Path) -> None:
    folder = tmp_path / "restored"
    folder.mkdir()
    with Machine(tmp_path / "a", {"SPORE_DIR": str(fleet.nodes["a"].folder)}) as writer:
        assert writer.run("refused", ["sh", "-c", "echo 1 >$0/state", writer.outputs]) == 0, writer.said()

        def be_refused() -> None:
            writer.until(lambda: list(folder.rglob("state")), "it is staged")
            raise CommandError("the run is live", code=Code.CONFLICT)

        resumption = Resumption(fleet.nodes["a"].folder, "refused", folder, 0, False, print)
        with pytest.raises(CommandError, match="is live"), prefetching(resumption, LEASED_ELSEWHERE):
            be_refused()
    assert not list(folder.iterdir())


def test_a_command_that_starts_without_a_restore_finds_no_staged_files(fleet: LocalFleet, tmp_path: Path) -> None:
    with Machine(tmp_path / "a", {"SPORE_DIR": str(fleet.nodes["a"].folder)}) as machine:
        write_folder(machine.outputs, {f"{RESTORING}/lock": b"", f"{RESTORING}/{TREE}/model.pt": b"half"})
        needs_empty_directory = ["sh", "-c", 'test -z "$(ls -A "$0")"', machine.outputs]
        assert machine.run("unused", needs_empty_directory) == 0, machine.said()


@pytest.mark.parametrize("is_publishing", [False, True])
def test_the_files_of_a_running_or_half_published_restore_are_not_discarded(
    tmp_path: Path, is_publishing: bool
) -> None:
    write_folder(tmp_path, {f"{RESTORING}/{TREE}/model.pt": b"1"})
    with (tmp_path / RESTORING / "lock").open("w") as lock:
        if is_publishing:
            (tmp_path / PUBLISHING).touch()
        else:
            fcntl.flock(lock, fcntl.LOCK_EX)
        discard_staged(tmp_path)
    assert (tmp_path / RESTORING / TREE / "model.pt").exists()


@pytest.mark.parametrize(("file_system", "files"), [("ext4", {"log.txt": b"1"}), ("nfs4", {}), ("fuse.any", {})])
def test_nothing_is_staged_in_a_directory_that_a_live_writer_may_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_system: str, files: dict[str, bytes]
) -> None:
    folder = tmp_path / "outputs"
    folder.mkdir()
    write_folder(folder, files)
    (tmp_path / "mountinfo").write_text(f"1 0 0:1 / / rw - {file_system} disk rw\n")
    monkeypatch.setattr(mounts, "MOUNTS_FILE", tmp_path / "mountinfo")
    monkeypatch.setattr(prefetch, "python_running", lambda module: pytest.fail("a worker was started"))
    with prefetching(Resumption(tmp_path / "no-agent", "early", folder, 0, False, print), LEASED_ELSEWHERE):
        assert {path.name for path in folder.iterdir()} == files.keys()
