"""Tests that a checkpoint directory is ingested as one artifact, and only once it is complete."""

import asyncio
import os
import shutil
import sqlite3
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from node.ingest.root import barrier
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.checkpoints import ingest
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.saves import frameworks
from protocol.events import Put
from protocol.fleet import Host, Kind
from protocol.names import called, folder_name
from protocol.values import OPEN_MARK
from storage.archive.tree import Tree
from storage.blobstore import claims
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from tests.support.components.ingestors import FOLDERS, Node
from tests.support.disks.folders import read_folder, write_folder
from tests.support.programs.checkpoints import COMPLETE, EXIT, STATE, WEIGHTS, wandb_log, write_checkpoint

STEP = "checkpoints/checkpoint-500"
NAME = folder_name(f"checkpoint/{STEP}")
FILES = COMPLETE["Hugging Face Trainer"][1]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path, fleet=FOLDERS)


def test_a_complete_folder_is_one_artifact_and_none_of_its_files_is(node: Node) -> None:
    write_folder(node.root / STEP, FILES)
    node.live(NAME)
    assert list(node.puts) == [NAME]
    assert node.puts[NAME].place is not None
    assert node.puts[NAME].place.path == f"{STEP}/"


@pytest.mark.costly
def test_checkpoints_are_recognized_in_the_kinds_of_users(tmp_path: Path) -> None:
    kinds = (Kind("out", paths=("out/**",)), Kind("flat", paths=("flat/*",)), Kind("some", paths=("some/**/*.json",)))
    node = Node(tmp_path, fleet=replace(FOLDERS, kinds=kinds))
    made = [write_checkpoint(node.root / f"out/{number}", writer) for number, writer in enumerate(COMPLETE)]
    folders = [f"out/{folder.relative_to(node.root)}" for folder in made]
    for kind in ("flat", "some"):
        write_folder(node.root / kind / "checkpoint-500", FILES)
    wanted = {folder_name(name) for name in (*folders, "flat/flat/checkpoint-500")}
    node.live(*wanted, "some/some/checkpoint-500/trainer_state.json")
    assert {name for name in node.puts if name != called(name)} == wanted
    assert not [name for name in node.puts if name.startswith(tuple(f"{folder}/" for folder in folders))]


@pytest.mark.parametrize("live", ["metrics.jsonl", "db/games.db"])
def test_a_saved_model_does_not_delay_the_live_files_of_its_run(tmp_path: Path, live: str) -> None:
    node = Node(tmp_path, fleet=replace(FOLDERS, kinds=(Kind("out", paths=("out/**",)),)))
    run = write_folder(node.root / "out/run", {"config.json": b"{}", "model.safetensors": WEIGHTS, "db/notes": b""})
    with closing(sqlite3.connect(run / "db/games.db")) as database, (run / "metrics.jsonl").open("w") as log:
        database.executescript("pragma journal_mode=wal; create table games (id)")
        print("{}", file=log, flush=True)
        (database if live == "metrics.jsonl" else log).close()
        node.live(f"out/out/run/{live}", "out/out/run/model.safetensors")
    assert all(name == called(name) for name in node.puts)


def test_a_new_checkpoint_is_ingested_when_its_last_file_appears(node: Node) -> None:
    last = "trainer_state.json"

    def write() -> bool:
        if not (node.root / STEP).exists():
            write_folder(node.root / STEP, {path: FILES[path] for path in FILES if path != last})
        elif node.lacks(STEP):
            write_folder(node.root / STEP, {last: FILES[last]})
        return NAME in node.puts

    node.live(until_then=write)
    assert list(node.puts) == [NAME]
    assert node.puts[NAME].known  # it is live, so it outranks the cluster's versions


def ingest_file_by_file(node: Node, *names: str) -> None:
    """Leave a root as a release without directory artifacts did."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CheckpointMatcher, "at", lambda matcher, folder: False)
        node.live(*names)


@pytest.mark.costly
def test_a_checkpoint_beside_an_older_model_is_an_artifact_of_its_own(node: Node) -> None:
    """A Trainer leaves the final model in its folder, and the next run saves its checkpoints there."""
    run = write_folder(node.root / "checkpoints/run", {"config.json": b"{}", "model.safetensors": WEIGHTS})
    ingest_file_by_file(node, *(f"checkpoint/checkpoints/run/{path}" for path in ("config.json", "model.safetensors")))

    def save() -> bool:
        watcher = node.ingestor.watcher if node.ingestor is not None else None
        if watcher is not None and "checkpoints/run" in watcher.matcher.found and not (run / "checkpoint-500").exists():
            write_folder(run / "checkpoint-500", FILES)
        return folder_name("checkpoint/checkpoints/run/checkpoint-500") in node.puts

    node.live(until_then=save)
    assert list(node.puts) == [folder_name("checkpoint/checkpoints/run/checkpoint-500")]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("temp_file", "path", "inside"),
    [
        ("tmp-checkpoint-500", STEP, "global_step500/mp_rank_00_model_states.pt"),
        ("100.orbax-checkpoint-tmp-12", "checkpoints/100", "default/manifest.ocdbt"),
    ],
)
def test_a_directory_with_a_temporary_name_is_not_ingested(node: Node, temp_file: str, path: str, inside: str) -> None:
    writer = "Orbax" if "orbax" in temp_file else "Hugging Face Trainer"
    half = write_folder(node.root / "checkpoints" / temp_file, COMPLETE[writer][1] | {inside: STATE})

    def rename() -> bool:
        if half.exists() and node.lacks(f"checkpoints/{temp_file}") == "is incomplete: its name is temporary":
            half.rename(node.root / path)
        return folder_name(f"checkpoint/{path}") in node.puts

    node.live(until_then=rename)
    assert list(node.puts) == [folder_name(f"checkpoint/{path}")]


def test_an_incomplete_directory_is_reported_with_its_reason_and_not_ingested(node: Node) -> None:
    write_folder(node.root / STEP, {path: FILES[path] for path in FILES if path != "trainer_state.json"})
    node.live(until_then=lambda: node.lacks(STEP) == "is incomplete: trainer_state.json is missing")
    assert node.puts == {}


def test_a_directory_that_stays_incomplete_is_kept_with_an_incomplete_suffix(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingest, "INCOMPLETE_SECONDS", 0.2)
    write_folder(node.root / STEP, {path: FILES[path] for path in FILES if path != "trainer_state.json"})
    node.live(f"{NAME}~incomplete")
    assert list(node.puts) == [f"{NAME}~incomplete"]
    assert "is incomplete (trainer_state.json is missing), and is kept as" in node.reports[-1].message


@pytest.mark.costly
def test_a_directory_completed_by_its_tracker_file_gets_its_normal_name(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingest, "INCOMPLETE_SECONDS", 0.2)
    monkeypatch.setattr(ingest, "UNCHANGED_SECONDS", 0.0)
    step, name = "checkpoints/global_step200", folder_name("checkpoint/checkpoints/global_step200")
    write_folder(node.root / step, COMPLETE["DeepSpeed"][1])
    (node.root / "checkpoints/latest").write_text("global_step100")
    node.live(f"{name}~incomplete")
    half = node.puts[f"{name}~incomplete"]
    (node.root / "checkpoints/latest").write_text("global_step200")
    node.live(name)
    assert node.puts[name].digest == half.digest


@pytest.mark.costly
def test_checkpoints_saved_into_an_ingested_model_directory_are_separate_artifacts(node: Node) -> None:
    run = write_folder(node.root / "checkpoints/run", {"config.json": b"{}", "model.safetensors": WEIGHTS})
    node.live(folder_name("checkpoint/checkpoints/run"))
    node.puts.clear()
    write_folder(run / "checkpoint-500", FILES)
    node.live(folder_name("checkpoint/checkpoints/run/checkpoint-500"))
    assert folder_name("checkpoint/checkpoints/run") not in node.puts
    assert node.withdrawn == ["checkpoints/run/"]


@pytest.mark.costly
def test_a_directory_that_an_older_release_ingested_file_by_file_stays_that_way(node: Node) -> None:
    write_folder(node.root / STEP, FILES)
    ingest_file_by_file(node, *(f"checkpoint/{STEP}/{path}" for path in FILES))
    node.live()
    assert node.puts == {}


def test_a_deleted_directory_is_retracted(node: Node) -> None:
    write_folder(node.root / STEP, FILES)

    def delete() -> bool:
        if NAME in node.puts:
            shutil.rmtree(node.root / STEP, ignore_errors=True)
        return f"{STEP}/" in node.withdrawn

    node.live(until_then=delete)


@pytest.mark.costly
@pytest.mark.parametrize("killed", [False, True])
def test_a_checkpoint_that_is_half_deleted_is_no_new_version(node: Node, killed: bool) -> None:
    """Large files take seconds to delete, and a trainer can be killed between two of them."""
    write_folder(node.root / STEP, FILES)
    ends = 0.0

    def delete() -> bool:
        nonlocal ends
        if NAME in node.puts and not ends:
            (node.root / STEP / "model.safetensors").unlink()
            ends = time.monotonic() + 1
        return bool(ends) and time.monotonic() > ends

    node.live(until_then=delete)
    whole = node.puts[NAME].digest
    assert f"{STEP}/" in node.withdrawn
    if killed:
        del node.memory.places[f"{STEP}/"]
        ends = time.monotonic() + 1
        node.live(until_then=delete)
        assert node.puts == {}
    write_folder(node.root / STEP, FILES)
    node.live(NAME)
    assert node.puts[NAME].digest == whole


def test_a_checkpoint_deleted_during_ingestion_is_kept(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is pre-existing, and `save_total_limit=1` deletes it after its files have been hard-linked."""

    def accept(blobstore: BlobStore, path: str, found: Tree, *, take_over: bool) -> Accepted:
        accepted = accept_folder(blobstore, path, found, take_over=take_over)
        shutil.rmtree(node.root / path)
        return accepted

    accept_folder = BlobStore.accept_folder
    monkeypatch.setattr(BlobStore, "accept_folder", accept)
    write_folder(node.root / STEP, FILES)
    node.live(NAME)


def test_a_change_inside_makes_a_new_version_of_the_whole(node: Node) -> None:
    write_folder(node.root / STEP, FILES)
    node.live(NAME)
    before = node.puts[NAME].digest
    (node.root / STEP / "notes.txt").write_text("added by a callback")
    node.live(NAME)
    assert node.puts[NAME].digest != before


def test_entries_omitted_from_a_directory_are_logged(node: Node) -> None:
    os.mkfifo(write_folder(node.root / STEP, FILES) / "control")
    node.live(NAME)
    said = [report.message for report in node.reports if report.event == "left_out"]
    advice = "copy what it needs into the folder"
    assert said == [f"{STEP} is kept without 'control', which is not a regular file; {advice}"]


@pytest.mark.costly
def test_a_run_directory_is_copied_periodically_until_the_run_ends(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its log grows constantly, so a machine failure loses only the last lines."""
    path, files = COMPLETE["wandb"]
    name, folder = folder_name(f"checkpoint/{path}"), node.root / path
    log = folder / next(file for file in files if file.endswith(".wandb"))
    write_folder(folder, files | {log.name: wandb_log(b"\x08\x01")})
    seen: list[Put] = []
    record = node._record

    def end_run_at_second_copy(put: Put) -> None:
        """End the run before the next copy can begin."""
        record(put)
        if put.name == name:
            seen.append(put)
            if len(seen) == 2:
                log.write_bytes(wandb_log(b"\x08\x01", b"\x08\x02", EXIT))

    def go_on() -> bool:
        if len(seen) < 2:  # a log that is open for writing shows a running program, whatever its last record says
            with log.open("ab") as file:
                file.write(b"\x00")
        return len(seen) >= 3

    monkeypatch.setattr(node, "_record", end_run_at_second_copy)
    node.live(until_then=go_on)
    assert [OPEN_MARK in put.meta for put in seen] == [True, True, False]
    assert [put.known for put in seen[1:]] == [True, True]  # each version supersedes the previous one
    assert (node.withdrawn, node.reports) == ([], [])


@pytest.mark.costly
def test_a_killed_run_is_ingested_once_it_has_been_silent(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    path, files = COMPLETE["wandb"]
    name = folder_name(f"checkpoint/{path}")
    write_folder(node.root / path, files | {"run-1pyrmq9e.wandb": wandb_log(b"\x08\x01")})
    node.live(name)
    assert OPEN_MARK in node.puts[name].meta
    monkeypatch.setattr(frameworks, "SILENT_SECONDS", 1.5)
    node.live(until_then=lambda: name in node.puts and OPEN_MARK not in node.puts[name].meta)


def test_a_barrier_copies_a_running_programs_directory(node: Node) -> None:
    path, files = COMPLETE["wandb"]
    node.fleet = replace(FOLDERS, routing=replace(FOLDERS.routing, auto_sync_interval_seconds=3600))
    log = write_folder(node.root / path, files | {"run-1pyrmq9e.wandb": wandb_log(b"\x08\x01")}) / "output.log"
    digests: list[bytes] = []

    async def ask() -> None:
        assert node.ingestor is not None
        for line in ("1\n", "2\n"):
            with log.open("a") as file:
                file.write(line)
                file.flush()
                assert await ingest_barrier(node.ingestor, asyncio.get_running_loop().time() + 60) == {}
                digests.append(node.puts[folder_name(f"checkpoint/{path}")].digest)

    asked: list[asyncio.Task[None]] = []

    def done() -> bool:
        if not asked:
            asked.append(asyncio.get_running_loop().create_task(ask()))
        return asked[0].done()

    node.live(until_then=done)
    asked[0].result()
    assert len(set(digests)) == 2


@pytest.mark.costly
@pytest.mark.parametrize("writer", COMPLETE)
def test_the_checkpoints_of_every_framework_are_ingested_whole(node: Node, writer: str) -> None:
    folder, files = COMPLETE[writer]
    folder = folder if folder.startswith(("checkpoints/", "wandb/", "models/")) else f"checkpoints/{folder}"
    write_folder(node.root / folder, files)
    node.live(until_then=lambda: any(called(name).endswith(f"/{folder}") for name in node.puts))
    assert all(not called(name).partition("/")[2].startswith(f"{folder}/") for name in node.puts)
    assert read_folder(node.root / folder).keys() == {path for path in files if not path.startswith("../")}


@pytest.mark.costly
def test_a_directory_claimed_by_a_peer_is_taken_over_only_if_the_peer_died(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = replace(FOLDERS, hosts={name: Host(name, nfs_group="b") for name in ("b", "c")})
    survivor, dead = (Node(tmp_path, name, group, shared=True) for name in ("b", "c"))
    write_folder(dead.root / STEP, FILES)
    dead.live(NAME)  # and it dies before any manifest has the record
    ends = time.monotonic() + 1
    survivor.live(until_then=lambda: time.monotonic() > ends)
    assert survivor.puts == {}
    monkeypatch.setattr(ingest, "RECORD_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(claims, "CLAIM_TIMEOUT_SECONDS", 0.1)
    survivor.live(NAME)


def test_a_configured_directory_is_ingested_when_its_marker_appears(node: Node) -> None:
    run = Kind("run", folders=("runs/*",), complete="DONE")
    node.fleet = replace(FOLDERS, kinds=(run, *FOLDERS.kinds))
    (node.root / "runs").mkdir(parents=True)

    def write() -> bool:
        if not (node.root / "runs/1").exists():
            write_folder(node.root / "runs/1", {"loss.csv": b"1"})
        elif node.lacks("runs/1") == "is incomplete: DONE is missing":
            write_folder(node.root / "runs/1", {"DONE": b""})
        return folder_name("run/runs/1") in node.puts

    node.live(until_then=write)
    assert list(node.puts) == [folder_name("run/runs/1")]


def test_a_barrier_scans_again_after_a_directory_was_split_up(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until that scan, the directory's files are neither ingested nor counted as unprotected."""
    scans, read = [], barrier._read

    async def read_then_split(ingestor, path):
        scans.append(await read(ingestor, path))
        if len(scans) == 1:
            ingestor.folders._split_up("given", "it was changed")
        return scans[-1]

    def done() -> bool:
        if not asked:
            loop = asyncio.get_running_loop()
            asked.append(loop.create_task(ingest_barrier(node.ingestor, loop.time() + 60)))
        return asked[0].done()

    asked: list[asyncio.Task[object]] = []
    monkeypatch.setattr(barrier, "_read", read_then_split)
    node.live(until_then=done)
    assert (asked[0].result(), len(scans)) == ({}, 2)
