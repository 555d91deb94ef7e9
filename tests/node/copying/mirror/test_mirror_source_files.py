"""Mirrors, sends and fetches in which the destination may have the only copy of a file."""

import math
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from node.copying.mirror.endpoint import generations
from node.copying.mirror.endpoint.access import READ, STATE, WRITE, Access
from node.copying.mirror.endpoint.channel import EndpointError
from node.copying.mirror.outputs import outputs
from node.copying.mirror.runs import SERIES, Selection, SendGroup, send_groups
from tests.support.components import mirror_directories
from tests.support.components.mirrors import git, mirrored, read, state_of, write
from tests.support.disks.loop_disks import MIB, loop_disk

here, there = mirror_directories.here, mirror_directories.there


def kept(here: Path, there: Path, **options: bool) -> dict[str, bytes]:
    return {path: (there / name).read_bytes() for path, name in mirrored(here, there, **options).outcome.kept.items()}


@pytest.mark.parametrize("whole", [False, True])
def test_results_fetched_into_the_source_survive_its_cleanup(here: Path, there: Path, whole: bool) -> None:
    results = {"out/best.pt": b"weights", "score": b"0.9"}
    mirrored(write(here, results), write(there, results), whole=whole)
    shutil.rmtree(here / "out")
    assert kept(write(here, {"score": b""}), there, whole=whole) == results
    assert len([*outputs(str(there.parent), [str(here)], math.inf)]) == 2
    assert read(there) == read(here)
    assert kept(write(here, {"score": b"1"}), there, whole=whole) == {}


def test_replacing_the_source_directory_loses_nothing(here: Path, there: Path) -> None:
    before = read(here.rename(here.with_name("away")))
    assert kept(write(here, {"logs": None}), there) == before


@pytest.mark.main
@pytest.mark.root
def test_unmounting_a_disk_inside_the_source_loses_nothing(here: Path, there: Path) -> None:
    with loop_disk(here, 4 * MIB) as disk:
        disk.image.unlink()
        write(disk.at, {"set.npz": b"samples"})
        mirrored(here, there)
    assert kept(here, there) == {f"{disk.at.name}/set.npz": b"samples"}


def test_a_send_keeps_the_result_that_it_replaces(here: Path, tmp_path: Path) -> None:
    for content in (b"first", b"good", b""):
        mirrored(write(here, {"lib/b": content}), tmp_path / "backup", mirror=False, delete=False)
    assert read(state_of(tmp_path / "backup") / "previous") == {"lib/b": b"good"}
    (here / "lib/b").unlink()
    for content in (b"a folder now", b"again"):
        sent = mirrored(write(here, {"lib/b/c": content}), tmp_path / "backup", mirror=False, delete=False)
        assert sent.outcome.left == {}
    access = Access(str(tmp_path), {str(tmp_path): WRITE}, "me@a")
    assert access.resolve(f"backup/{STATE}/previous", READ)
    for who, right in ((access, WRITE), (access._replace(guest=True), READ)):
        with pytest.raises(EndpointError):
            who.resolve(f"backup/{STATE}/previous", right)


def test_the_old_path_of_a_moved_file_is_kept_until_the_new_one_arrives(here: Path, there: Path) -> None:
    mirrored(write(here, {"old": b"a size of its own"}), there)
    with (here / "old").rename(here / "new").open("ab"):
        assert set(mirrored(here, there).outcome.left) == {"old", "new"}
        assert (there / "old").exists()
    mirrored(here, there)
    assert read(there) == read(here)


def test_files_written_during_a_swap_appear_in_the_new_directory(here: Path, there: Path, monkeypatch) -> None:
    write(there, {"last.ckpt": b"old"})
    exchange = generations.exchange

    def late(*names: object) -> None:
        write(there, {"out/1": b"result", "draft": b"new"}).joinpath("draft").rename(there / "last.ckpt")
        exchange(*names)

    monkeypatch.setattr(generations, "exchange", late)
    mirrored(write(here, {"a": b"second"}), there, whole=True)
    assert read(there) == read(here) | {"out/1": b"result", "last.ckpt": b"new"}


@pytest.mark.costly
def test_an_earlier_generation_keeps_job_output_and_safe_reports_it(here: Path, tmp_path: Path) -> None:
    there = write(tmp_path / "workspace/p", {"best.pt": b"first job"})
    mirrored(here, there, whole=True)
    mirrored(here / "a", there.parent / "single")
    (there / "best.pt").unlink()
    for number in range(5):
        mirrored(write(here, {"a": b"x" * number}), there, whole=True)
    write(there, {"lib/__pycache__/b.pyc": b"made again"})
    (output,) = outputs(str(there.parent), (), math.inf)
    assert Path(output).read_bytes() == b"first job"


def test_sqlite_never_opens_the_source_database(here: Path, there: Path) -> None:
    """Its program may run on another host. Opening it would create or map the `-shm` file."""
    script = "pragma journal_mode=wal; create table t(n collate own unique); insert into t values (1)"
    program = "import os, sqlite3; c = sqlite3.connect('g.db'); c.create_collation('own', min)"
    program += f"; c.executescript({script!r}); os._exit(0)"
    subprocess.run([sys.executable, "-c", program], cwd=here, check=True)
    (here / "g.db-shm").unlink()
    before = read(here)
    assert (mirrored(here, there).outcome.left, read(here)) == ({}, before)
    with closing(sqlite3.connect(there / "g.db")) as copy:
        copy.create_collation("own", min)
        assert copy.execute("select * from t").fetchall() == [(1,)]


@pytest.mark.costly
def test_without_deletions_git_still_has_the_newest_commit(here: Path, there: Path) -> None:
    git(here, "init")
    for step in ("status", "gc"):
        git(here, "commit", "--allow-empty", "-m", step)
        git(here, step)
        mirrored(here, there, delete=False)
    assert git(there, "rev-parse", "HEAD") == git(here, "rev-parse", "HEAD")
    shutil.rmtree(here / ".git")
    assert mirrored(here, there, delete=False).outcome.changes == {}


def test_neither_a_symlink_nor_an_empty_successor_prevents_sending_the_weights(tmp_path: Path) -> None:
    older = {"m:v6": b"six", "checkpoint-50/w": b"weights"}
    write(
        tmp_path / "run",
        older | {"m:v7": b"7th", "m:latest": "m:v7", "checkpoint-100/w": b"weights", "checkpoint-200": None},
    )
    write(tmp_path / "run", {"loop": "loop"})
    chosen = Selection(SendGroup(tmp_path, "", False), {"run"}, SERIES, 0)
    chosen.scan()
    assert chosen.ignored == {"run/m:v6", "run/checkpoint-50"}


@pytest.mark.parametrize(
    ("words", "why"), [(["exp"], "a sweep and a path"), (["../1/run", "../2/run"], "same destination")]
)
def test_ambiguous_arguments_are_rejected(tmp_path: Path, monkeypatch, words: list[str], why: str) -> None:
    monkeypatch.chdir(write(tmp_path, dict.fromkeys(["p/exp", "p/outputs/exp", "1/run", "2/run"])) / "p")
    with pytest.raises(EndpointError, match=why):
        send_groups(words, Path(os.getcwd()))
