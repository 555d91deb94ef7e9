"""Tests which files outside a run's directories count as its saves, without an agent."""

import errno
import os
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.commands.restore.attempt_label import AttemptLabel
from node.run.command import outside
from node.run.command.outside import Changes, OutsideWrites, saves_among
from node.run.command.supervisor import Ending
from node.run.conclusion import results
from node.run.conclusion.flush import Flush
from protocol.errors import NO_REASON
from tests.support.disks.failing_calls import failing

HOUR_NS = 3600 * 10**9
OLD_NS = 10**18 + 1


def write(path: Path, content: bytes = b"weights") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def saves_in(project: Path, *known_mtimes_ns: int) -> dict[str, bool]:
    changed = Changes(time.time_ns() - HOUR_NS, known_mtimes_ns).below([project], [project / "volume"])
    saves = saves_among(changed, project.parent / "data", ())
    return {str(file.relative_to(project)): is_whole for file, is_whole in saves}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return write(tmp_path / "project/train.py").parent


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE])
def test_a_save_that_a_disk_error_hides_ends_the_search(project: Path, code: int) -> None:
    save = write(project.parent / "disk/best.pt")
    (project / "best.pt").symlink_to(save)
    raises = pytest.raises(OSError, match=os.strerror(code))
    with failing("stat", save, code), failing("open", project / "best.pt", code), raises:
        saves_in(project)


def test_a_symlink_whose_target_really_fails_ends_the_search(project: Path, monkeypatch) -> None:
    """`failing` does not reach the methods of a directory entry, so a name that is too long plays the disk fault."""
    (project / "out").symlink_to(project.parent / ("x" * 300))
    assert saves_in(project) == {}
    monkeypatch.setattr("storage.presence.DISK_FAULTS", (errno.ENAMETOOLONG,))
    with pytest.raises(OSError, match="too long"):
        saves_in(project)


def test_a_save_comes_with_the_files_of_its_directory(project: Path) -> None:
    saves = {"runs/detect/train/weights/best.pt", "step-5/model.pt", "step-5/notes.json", "wandb/run-1/files/last.ckpt"}
    for path in (*saves, "slurm-7.out", "hf_token.txt", "wandb/debug.log", "step-5/.env", "runs/detect/results.csv"):
        write(project / path, b"{}")
    assert saves_in(project).keys() == saves


def test_new_weights_come_with_the_older_files_of_their_save_but_no_secret(project: Path) -> None:
    write(project / ".sporeignore", b"notes.txt\n!rng.key\n")
    older = ("final/config.json", "final/notes.txt", "final/data/1.json", "base/config.json", "base/model.bin")
    for path in older:
        os.utime(write(project / path, b"{}"), ns=(OLD_NS, OLD_NS))
    for path in ("final/model.bin", "final/hf_token.txt", "final/rng.key", "secrets/model.pt"):
        write(project / path)
    assert saves_in(project).keys() == {"final/model.bin", "final/config.json", "final/rng.key"}


def test_a_home_directory_is_searched_but_no_directory_of_to(project: Path) -> None:
    for path in ("home/.spore/runs/a/agent.log", "home/model.pt", "to/.spore/volume", "to/model.pt"):
        write(project / path)
    assert saves_in(project) == {"home/model.pt": True}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_an_unreadable_save_counts_unless_another_user_owns_it(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(project / "of-a-container.pt", b"PK\3\4")
    os.chown(write(project / "of-a-colleague.pt"), 1234, 1234)
    monkeypatch.setattr(os, "access", lambda *arguments, **options: False)
    assert saves_in(project) == {"of-a-container.pt": True}


@pytest.mark.parametrize(
    "folder",
    [".cache", "hf/hub/models--a--b/snapshots/1", "torch/hub/checkpoints", "hf_home", "volume", "ignored", "tagged"],
)
def test_caches_and_ignored_directories_are_left_out(
    project: Path, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(project / "hf_home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(project))
    write(project / ".sporeignore", b"ignored/\n")
    write(project / "tagged/CACHEDIR.TAG")
    write(project / folder / "model.pt")
    write(project / "final.pt")
    assert saves_in(project) == {"final.pt": True}


def test_a_broken_ignore_file_matters_only_above_a_new_save(project: Path) -> None:
    write(project / "other/.sporeignore", b"\xff\n")
    write(project / "other/train.log")
    write(project / "final.pt")
    assert saves_in(project) == {"final.pt": True}
    write(project / "other/runs/last.pt")
    with pytest.raises(OSError, match=r"project/other: its \.sporeignore is not UTF-8"):
        saves_in(project)


def test_an_old_file_counts_only_as_a_copy_of_a_restored_one(project: Path) -> None:
    os.utime(write(project / "base.pt"), ns=(OLD_NS, OLD_NS))
    assert saves_in(project) == {}
    assert saves_in(project, OLD_NS) == {"base.pt": True}


def test_the_files_of_other_runs_and_programs_are_left_out(project: Path) -> None:
    for name, ended_ns in {"live": 0, "ended": time.time_ns() + HOUR_NS, "long-ago": OLD_NS}.items():
        AttemptLabel(name, ended_ns=ended_ns, recorded_ns=time.time_ns()).write(
            write(project / name / "last.pt").parent, project.parent / "data"
        )
    with write(project / "neighbour.pt").open("ab"):
        assert saves_in(project) == {"long-ago/last.pt": True}


def test_an_interrupted_save_is_not_whole(project: Path) -> None:
    write(project / "last.pt", b"PK\3\4" + bytes(100))
    assert saves_in(project) == {"last.pt": False}


def test_a_symlink_is_followed_to_new_saves(project: Path) -> None:
    write(project.parent / "scratch/version_0/checkpoints/last.ckpt")
    (project / "logs").symlink_to(project.parent / "scratch")
    (project.parent / "scratch/back").symlink_to(project)
    (project / "loop").symlink_to("loop")
    assert saves_in(project) == {"logs/version_0/checkpoints/last.ckpt": True}
    shutil.rmtree(project.parent / "scratch")
    assert saves_in(project) == {}


def test_a_hanging_mount_does_not_delay_a_rehearsal(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    monkeypatch.setattr(outside, "included_entries", lambda *arguments: () if released.wait() else None)
    assert OutsideWrites().files((), seconds=0) == {}
    released.set()


def test_a_search_that_outlasts_a_notice_stores_its_first_saves(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    flushed: list[str] = []

    def search(*arguments: object) -> Iterator[tuple[Path, bool]]:
        yield write(project / "final.pt"), True
        released.wait()

    def run(flush: Flush, watches: dict[Path, str]) -> object:
        flushed.extend(file.name for folder in watches for file in folder.glob("*.pt"))
        return NO_REASON

    monkeypatch.chdir(project)
    monkeypatch.setattr(results, "saves_among", search)
    monkeypatch.setattr(Flush, "run", run)
    held = MagicMock()
    held.agent.directory = project.parent / "data"
    options = MagicMock(folder=write(project / "outputs/a.log").parent, command=["train"])
    options.name = "run7"
    options.launch.host = 0
    ending = Ending(143, preempted=True, interrupted=False)
    lease = MagicMock()
    lease.notice.deadline = time.time() + 5
    attempt = results.Results(options, held)
    attempt.end(ending)
    why = attempt.store(Flush(ending, lease, 60, False, held.agent, print), {})
    released.set()
    assert flushed == ["final.pt"]
    assert results.LATE in str(why)
