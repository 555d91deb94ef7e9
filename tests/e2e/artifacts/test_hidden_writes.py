"""Tests changes below the root that a file's size and times do not show, and logs without a log's name."""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, running, started, written
from tests.support.disks.mapped_files import Mapping, folder_in_memory, write_through_mapping
from tests.support.disks.trees import flip, flip_open, save_checkpoint, write

pytestmark = pytest.mark.processes
KINDS = {"kinds": {"run": {"paths": ["runs/**"]}}}
LINE = b"step 1, loss 0.5\n"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(sections=KINDS, copy_max="100kB") as fleet:
        (fleet.nodes["a"].root / "runs").mkdir()
        yield fleet


def is_safe(fleet: LocalFleet, seconds: float = GENEROUS_SECONDS) -> bool:
    return bool(fleet.ask("a", "safe", deadline_seconds=seconds)["safe"])


def assert_replicated(fleet: LocalFleet, path: Path) -> None:
    verdict = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)
    assert verdict["safe"], str(verdict)
    holds(fleet, "b", str(path.relative_to(fleet.nodes["a"].root)), path.read_bytes())


def older_checkpoint(top: Path) -> Path:
    """Write a checkpoint that is a minute old. Return its largest file, which the Trainer's format does not order."""
    largest = write(top / "checkpoint-1/replay_buffer", os.urandom(5_000))
    save_checkpoint(top, 1)
    saved = time.time() - 60
    for path in largest.parent.iterdir():
        os.utime(path, (saved, saved))
    return largest


def test_growing_text_is_safe_while_it_is_open(fleet: LocalFleet) -> None:
    path = fleet.nodes["a"].root / "runs/progress"
    unwatched = fleet.folder / "progress"
    with unwatched.open("wb", 0) as log:
        log.write(LINE)
        unwatched.rename(path)  # an agent that saw it empty would already count the first line as growth
        assert not is_safe(fleet, 1)
        log.write(LINE)
        assert_replicated(fleet, path)


def test_an_open_file_is_safe_while_it_stays_empty(fleet: LocalFleet) -> None:
    with (fleet.nodes["a"].root / "runs/job.lock").open("wb", 0) as file:
        assert is_safe(fleet)
        file.write(b"\0")
        assert not is_safe(fleet, 1)


@pytest.mark.ci
def test_an_edit_in_the_middle_of_a_streamed_log_is_found(fleet: LocalFleet, tmp_path: Path) -> None:
    path = fleet.nodes["a"].root / "runs/stdout"
    with path.open("wb", 0) as log:
        log.write(LINE * 20_000)
        assert is_safe(fleet)
        os.pwrite(log.fileno(), b"edit", 100_000)
        log.write(LINE)
        assert is_safe(fleet)
        fleet.spore("a", "get", "run/runs/stdout", "-o", str(tmp_path / "got"))
        assert (tmp_path / "got").read_bytes() == path.read_bytes()


def test_a_holder_does_not_ingest_its_own_replica_of_a_log_that_it_saw_open(fleet: LocalFleet) -> None:
    with (fleet.nodes["a"].root / "runs/assembled.log").open("wb", 0) as log:
        log.write(LINE * 20_000)
        assert_replicated(fleet, Path(log.name))
        with (fleet.nodes["b"].root / "runs/assembled.log").open("r+b") as replica:  # as while it is updated
            open(replica.name, "r+b").close()  # causes an event
            fleet.ask("b", "safe", deadline_seconds=2)
        assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        assert {row["origin"] for row in fleet.rows("b", "ls") if "assembled" in row["name"]} == {"a"}


def test_a_small_log_is_compared_while_it_is_mapped(fleet: LocalFleet) -> None:
    path = written(fleet, "a", "runs/mapped.log", LINE)
    with closing(Mapping(path)) as mapping:
        for _ in range(2):
            mapping.increment()
            assert_replicated(fleet, path)


@pytest.mark.main
def test_a_changed_file_in_a_partly_deleted_checkpoint_is_found(fleet: LocalFleet) -> None:
    folder = save_checkpoint(fleet.nodes["a"].root / "runs", 1, 17 << 20)
    assert is_safe(fleet)
    (folder / "trainer_state.json").unlink()
    assert is_safe(fleet)
    weights = folder / "model.safetensors"
    before = weights.stat()
    write_through_mapping(weights, 5 << 20)
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert not is_safe(fleet, 1)
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()


@pytest.mark.parametrize("how", ["closed", "still open", "through a link", "during a restart"])
def test_a_write_that_keeps_size_and_time_is_found(fleet: LocalFleet, how: str) -> None:
    folder = f"runs/{how.replace(' ', '-')}"
    paths = [written(fleet, "a", f"{folder}/{size}", os.urandom(size)) for size in (100, 200_000)]
    paths.append(older_checkpoint(paths[0].parent))
    assert is_safe(fleet)
    if how == "during a restart":
        fleet.kill("a")
    with ExitStack() as stack:
        for path in paths:
            if how == "through a link":
                os.link(path, fleet.folder / path.name)
            target = fleet.folder / path.name if how == "through a link" else path
            file = stack.enter_context(target.open("r+b", 0))
            flip_open(file.fileno(), path.stat().st_size - 1)
        if how == "still open":
            assert not is_safe(fleet, 1)
    if how == "during a restart":
        started(fleet, "a")
    for path in paths:
        assert_replicated(fleet, path)


def test_a_hidden_write_to_the_weights_after_the_state_file_is_an_unfinished_save(fleet: LocalFleet) -> None:
    folder = older_checkpoint(fleet.nodes["a"].root / "runs/overwritten").parent
    (folder / "replay_buffer").unlink()
    assert is_safe(fleet)
    weights = folder / "model.safetensors"
    flip(weights, weights.stat().st_size - 1)
    verdict = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)
    (folder / "trainer_state.json").touch()
    assert (verdict["safe"], verdict["why_code"]) == (False, "checkpoint_incomplete")
    assert_replicated(fleet, weights)


def test_verify_keeps_a_write_that_kept_size_and_time(fleet: LocalFleet) -> None:
    largest = older_checkpoint(fleet.nodes["a"].root / "runs/verified")
    assert is_safe(fleet)
    os.link(largest, fleet.folder / "verified")
    flip(fleet.folder / "verified", largest.stat().st_size - 1)
    content = largest.read_bytes()
    fleet.spore("a", "verify", check=False)
    assert largest.read_bytes() == content
    assert_replicated(fleet, largest)


def test_mapped_writes_to_a_root_in_memory_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with folder_in_memory() as folder:
        monkeypatch.setattr(tempfile, "tempdir", str(folder))
        with running(sections=KINDS) as fleet:
            path = written(fleet, "a", "runs/values", bytes(100))
            largest = older_checkpoint(path.parent)
            assert_replicated(fleet, path)
            write_through_mapping(path)
            holds(fleet, "b", "runs/values", path.read_bytes())
            fleet.kill("a")
            write_through_mapping(path)
            write_through_mapping(largest, largest.stat().st_size - 1)
            started(fleet, "a")
            assert_replicated(fleet, path)
            assert_replicated(fleet, largest)
            write_through_mapping(largest, largest.stat().st_size - 1)
            content = largest.read_bytes()
            fleet.spore("a", "verify", check=False)
            assert largest.read_bytes() == content
