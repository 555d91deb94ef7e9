"""Tests periodic copies of files that stay open. Larger files are copied less often."""

import os
from pathlib import Path

import pytest

from node.ingest.root import open_logs
from node.ingest.root.open_logs import copied_so_far
from node.saves.names import stays_open
from protocol.effects import Inline, PrivateCopy
from protocol.values import NO_DIGEST, OPEN_MARK
from storage.errors import FileGoneError
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, lines, running
from tests.support.components.ingestors import Node
from tests.support.disks.blobstores import Bench

pytestmark = pytest.mark.system


@pytest.mark.main
def test_an_open_log_is_ingested_and_ingested_again_after_it_grows(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.live()
    (node.root / "runs").mkdir()
    name = "run/runs/train.log"
    with (node.root / "runs/train.log").open("a") as log, (node.root / "runs/half.pt").open("a") as half:
        half.write("not of use yet")
        half.flush()
        for text, whole in (("step 1\nste", b"step 1\n"), ("p 2\n", b"step 1\nstep 2\n")):
            log.write(text)
            log.flush()
            node.live(name)
            put = node.puts[name]
            assert put.source == Inline(whole)
            assert OPEN_MARK in put.meta
            assert put.place is not None
            assert put.place.digest == NO_DIGEST
        node.live()
        assert node.puts == {}
        log.write("killed he")
    node.live(name, "run/runs/half.pt")  # once closed, they are ordinary files
    assert node.puts[name].source == Inline(b"step 1\nstep 2\nkilled he")


def test_a_partial_last_line_is_ingested_once_the_file_is_closed(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.live()
    (node.root / "runs").mkdir()
    with (node.root / "runs/train.log").open("a") as log:
        log.write("step 1\nkilled he")
        log.flush()
        node.live("run/runs/train.log")
    node.live("run/runs/train.log")
    assert node.puts["run/runs/train.log"].source == Inline(b"step 1\nkilled he")


@pytest.mark.main
def test_only_complete_lines_of_a_large_text_file_are_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_logs, "BLOCK_BYTES", 1_000)
    monkeypatch.setattr("node.ingest.files.logs.BLOCK_BYTES", 1_000)
    bench = Bench(tmp_path)
    whole = os.urandom(100_000).replace(b"\n", b"-") + b"\n"
    bench.write("a.jsonl", whole + b"x" * 5_000)
    accepted = copied_so_far(bench.blobstore, "a.jsonl")
    assert accepted.size == len(whole)
    assert isinstance(accepted.source, PrivateCopy)
    assert (bench.root / accepted.source.place.path).read_bytes() == whole
    bench.write("b.jsonl", b"x" * 5_000)
    with pytest.raises(FileGoneError):
        copied_so_far(bench.blobstore, "b.jsonl")


@pytest.mark.main
def test_only_formats_that_are_usable_while_growing_are_copied_while_open() -> None:
    usual = ("runs/events.out.tfevents.17.host", "a/train.log", "metrics.jsonl")
    assert all(map(stays_open, usual))
    assert not any(map(stays_open, ("a/last.pt", "tfevents/model.pt", "a/log")))


@pytest.mark.main
@pytest.mark.processes
def test_an_open_log_is_replicated_and_its_last_lines_are_sent_before_shutdown() -> None:
    kinds = {"kinds": {"run": {"paths": ["runs/**"]}}}
    with running(sections=kinds, auto_sync_interval_seconds=3600, flush_seconds=GENEROUS_SECONDS) as fleet:
        (fleet.nodes["a"].root / "runs").mkdir()
        with (fleet.nodes["a"].root / "runs/train.log").open("a") as log:
            print("step 1", file=log, flush=True)
            fleet.spore("a", "flush")
            durable(fleet, "b", "run/runs/train.log")
            holds(fleet, "b", "runs/train.log", b"step 1\n")
            print("step 2", file=log, flush=True)
            assert fleet.terminate("a") == 0
        holds(fleet, "b", "runs/train.log", b"step 1\nstep 2\n")
        assert [path.name for path in fleet.nodes["a"].root.rglob("train.log*")] == ["train.log"]
        assert [line for line in lines(fleet, "a") if "Traceback" in line] == []
