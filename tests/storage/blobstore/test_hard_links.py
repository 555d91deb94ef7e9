"""Files that are too large to copy are hard-linked until they are replicated, so users may delete or replace them."""

import errno
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Entry, Referenced
from protocol.names import check_path, held_facts, held_path, is_held
from protocol.values import Record
from storage.blobstore.file_io import Hashed, hash_file
from storage.errors import FileChangingError
from storage.files import FileLayer
from storage.wal.entries import decode_entry, encode_entry
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holds,
    lines,
    logged,
    plain,
    running,
    started,
    written,
)
from tests.support.core.cores import Bench as CoreBench
from tests.support.core.cores import digest, only, place, private
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.hard_links import LARGE, PATH, Setup
from tests.support.disks.plain_files import PlainFiles
from tests.support.disks.recording import FailingFiles

NEWER = some_bytes(5 * CHUNK_BYTES + 1, seed=2)
NAME = "checkpoint/checkpoints/step-5"
KNOWN = "checkpoints/step-5"


def test_the_path_of_a_hard_link_identifies_its_node_and_is_unambiguous() -> None:
    path = held_path(b"d" * 32, "node-1.example", 1_797_800_586_771_765_516)
    assert check_path(path) == path
    assert is_held(path)
    assert held_facts(path) == (b"d" * 32, "node-1.example", 1_797_800_586_771_765_516)
    assert not is_held(f".spore/versions/{'ab' * 32}.node-1.example")
    assert not is_held("checkpoints/a+b+c")


def removed(file: Path) -> None:
    file.unlink()


def replaced(file: Path) -> None:
    file.with_name("new").write_bytes(NEWER)
    file.with_name("new").rename(file)


@pytest.mark.parametrize("rotate", [removed, replaced])
def test_a_checkpoint_outlives_its_rotation(tmp_path: Path, rotate: Callable[[Path], None]) -> None:
    setup = Setup(tmp_path)
    assert is_held(setup.source.place.path)
    rotate(setup.file)
    assert setup.bench.read(setup.digest) == LARGE
    after = Bench(tmp_path, manifest=setup.bench.manifest)  # a restart
    entry = decode_entry(encode_entry(Entry(record_of(LARGE), setup.source)))
    assert after.blobstore.followed([entry]) == (entry,)
    assert after.read(setup.digest) == LARGE
    assert after.blobstore.held() == (setup.source.place.path,)
    assert after.blobstore.unlink([setup.source.place]) == ()  # it was sent
    assert after.blobstore.held() == ()
    assert setup.file.exists() == (rotate is replaced)


@pytest.mark.parametrize("rotate", [removed, replaced])
def test_a_checkpoint_that_is_rotated_away_while_it_is_hashed_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rotate: Callable[[Path], None]
) -> None:
    def meanwhile(files: FileLayer, fd: int) -> Hashed:
        rotate(tmp_path / "files" / PATH)
        return hash_file(files, fd)

    monkeypatch.setattr("storage.blobstore.ingest.hash_file", meanwhile)
    setup = Setup(tmp_path)
    assert setup.bench.read(setup.digest) == LARGE
    assert setup.bench.staged() == []


def test_a_checkpoint_that_is_written_to_while_it_is_hashed_is_not_accepted_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def meanwhile(files: FileLayer, fd: int) -> Hashed:
        with open(tmp_path / "files" / PATH, "ab") as file:
            file.write(b"more")
        return hash_file(files, fd)

    monkeypatch.setattr("storage.blobstore.ingest.hash_file", meanwhile)
    with pytest.raises(FileChangingError):
        Setup(tmp_path)
    assert list((tmp_path / "files/.spore/versions").iterdir()) == []
    assert list((tmp_path / "files/.spore/staging/here").iterdir()) == []


@pytest.mark.parametrize("content", [NEWER, LARGE + b"more"], ids=["as long", "longer"])
def test_a_write_in_place_withdraws_the_hard_link(tmp_path: Path, content: bytes) -> None:
    setup = Setup(tmp_path)
    held = setup.source.place
    with setup.file.open("r+b") as file:
        file.write(content)
    newer = setup.accept()
    assert [gone for gone, _ in setup.bench.withdrawn] == [held]
    assert setup.bench.blobstore.held() == (setup.source.place.path,)
    assert setup.bench.read(newer.digest) == content
    assert setup.file.read_bytes() == content


@pytest.mark.parametrize("code", [errno.EPERM, errno.EXDEV, errno.EMLINK], ids=["of another user", "elsewhere", "many"])
def test_without_hard_links_the_users_file_is_referenced(tmp_path: Path, code: int) -> None:
    setup = Setup(tmp_path, FailingFiles(PlainFiles(), verbs={"link"}, at=1, code=code, times=9))
    assert (setup.source.place.path, setup.source.place.private) == (PATH, False)
    assert setup.bench.staged() == []
    setup.file.unlink()
    assert setup.bench.read(setup.digest) is None
    assert [gone.path for gone, _ in setup.bench.withdrawn] == [PATH]


# --- the core ---

HELD = replace(place(held_path(digest(5), "alpha", 7), 5), private=True)


def ready() -> CoreBench:
    return CoreBench().boot().connect("beta", "gamma")


def delivered(alpha: CoreBench, made: Record) -> list[f.Effect]:
    """Return all effects that follow once two peers have the artifact."""
    return [*alpha.receipt("beta", made), *alpha.receipt("gamma", made), *alpha.settle()]


def test_replication_removes_the_hard_link_and_keeps_the_users_file() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=Referenced(HELD))
    out = delivered(alpha, made)
    assert [unlink.places for unlink in only(out, f.Unlink)] == [(HELD,)]
    assert alpha.catalog.places(digest(5)) == (place(KNOWN, 5),)
    assert alpha.core.ctx.holds(digest(5))


@pytest.mark.parametrize("source", [Referenced(HELD), f.PrivateCopy(private(5))], ids=["by a hard link", "by a copy"])
def test_a_file_that_its_user_removed_is_sent_and_does_not_come_back(source: f.Source) -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=source)
    out = alpha.done(e.Withdrawn(place(KNOWN, 5), "the trainer rotates its checkpoints"))
    assert only(out, f.Report) == []
    assert alpha.core.ctx.holds(digest(5))
    out = delivered(alpha, made)
    assert only(out, f.Publish) == []
    assert [release.records for release in only(out, f.Release)] == [(made,)]
    assert [unlink.places for unlink in only(out, f.Unlink)] == [(source.place,)]  # type: ignore[union-attr]
    assert alpha.catalog.places(digest(5)) == ()
    assert not alpha.core.ctx.holds(digest(5))


def test_a_version_dropped_for_lack_of_space_is_reported_by_name() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5, source=Referenced(HELD))
    alpha.done(e.Withdrawn(place(KNOWN, 5), "the trainer rotates its checkpoints"))
    out = alpha.done(e.Withdrawn(HELD, "the disk is full"))
    (report,) = only(out, f.Report)
    assert (report.level, report.event) == ("error", "lost")
    assert NAME in report.message


# --- agents ---


@pytest.mark.ci
@pytest.mark.system
def test_every_rotated_checkpoint_is_replicated_over_a_slow_link() -> None:
    hosts = {**HOSTS, "a": {"provider": "one", "bandwidth_limit": "0.1 MB/s"}}  # a minute for each copy
    with running(hosts, copy_max="1 MiB") as fleet:
        contents = [some_bytes(6 * CHUNK_BYTES, seed) for seed in range(3)]
        names = [f"checkpoint/checkpoints/step-{step}" for step in range(3)]
        top = fleet.nodes["a"].root / "checkpoints"
        for step, content in enumerate(contents):
            written(fleet, "a", f"checkpoints/step-{step}", content)
            fleet.until(lambda step=step: fleet.where("a", names[step]), "it is accepted", GENEROUS_SECONDS)  # type: ignore[misc]
            (top / f"step-{step - 1}").unlink(missing_ok=True)
        risks = {row["name"]: row["kept"] for row in fleet.ask("a", "risk")}
        assert risks[names[-1]] == "link"
        assert "kept as hard links" in fleet.spore("a", "risk").stdout
        fleet.ask("a", "limit", rate="none")
        for name, content in zip(names, contents, strict=True):
            durable(fleet, "b", name, plain(content))
        holds(fleet, "c", "checkpoints/step-0", contents[0])
        versions = fleet.nodes["a"].root / ".spore/versions"
        fleet.until(lambda: not any(versions.iterdir()), "nothing is held any more", GENEROUS_SECONDS)
        assert sorted(path.name for path in top.iterdir()) == ["step-2"]
        assert [line for line in lines(fleet, "a") if " lost: " in line or "not_removed" in line] == []


@pytest.mark.slow
@pytest.mark.system
def test_hard_links_left_by_a_crash_are_removed_after_replication() -> None:
    with running() as fleet:
        path = written(fleet, "a", "checkpoints/step-0", LARGE)
        durable(fleet, "a", "checkpoint/checkpoints/step-0")
        fleet.kill("a")
        known = fleet.nodes["a"].root / held_path(record_of(LARGE).digest, "a", 1)
        unknown = fleet.nodes["a"].root / held_path(record_of(NEWER).digest, "a", 1)
        os.link(path, known)
        unknown.write_bytes(NEWER)
        started(fleet, "a")
        fleet.until(lambda: not known.exists(), "nothing needs it", GENEROUS_SECONDS)
        assert path.read_bytes() == LARGE
        assert unknown.read_bytes() == NEWER  # it has no record, so it may be the last copy


@pytest.mark.costly
def test_a_full_disk_drops_and_reports_the_oldest_deleted_checkpoint() -> None:
    steps = range(4)
    with running(only=("a",), copy_max="1 MiB") as fleet:  # there is no peer to send it to
        names = [f"checkpoint/checkpoints/step-{step}" for step in steps]
        paths = []
        for step, name in enumerate(names):  # one by one, because files of one burst are accepted in any order
            paths.append(written(fleet, "a", f"checkpoints/step-{step}", some_bytes(2 * CHUNK_BYTES, step)))
            fleet.until(lambda name=name: fleet.where("a", name), "it is accepted", GENEROUS_SECONDS)  # type: ignore[misc]
        paths[0].rename(fleet.folder / "moved out of sight")
        paths[1].unlink()
        paths[2].unlink()
        versions = fleet.nodes["a"].root / ".spore/versions"
        assert len(list(versions.iterdir())) == len(steps)
        fleet.terminate("a")
        (fleet.nodes["a"].folder / "distributed_hosts.yaml").write_text(fleet.hosts_file(min_free_bytes="900 TiB"))
        started(fleet, "a")
        first = logged(fleet, "a", "step-1", "was lost before it was sent", "min_free_bytes")
        second = logged(fleet, "a", "step-2", "was lost before it was sent", "min_free_bytes")
        assert lines(fleet, "a").index(first) < lines(fleet, "a").index(second)
        assert {row["name"]: row["kept"] for row in fleet.ask("a", "risk")} == {names[0]: "link", names[3]: "link"}
        # Dropping these two would free no space.
        assert {held.stat().st_ino for held in versions.iterdir()} == {
            (fleet.folder / "moved out of sight").stat().st_ino,
            paths[3].stat().st_ino,
        }
