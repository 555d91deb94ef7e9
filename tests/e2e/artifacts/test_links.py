"""Tests symlinks in watched directories. A link to a file in the root is ingested, and any other link is ignored."""

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.ingest.root import ingestor
from protocol.retention.versions.links import target_field
from protocol.values import LINK_MARK, NO_DIGEST
from storage.blobstore.ingest import Accepted
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, durable, holds, lines, running, written
from tests.support.clusters.shared_roots import sent_bytes
from tests.support.components.ingestors import Node

pytestmark = pytest.mark.system

NAME, LINK = "run/runs/step-1.pt", "run/runs/latest.pt"


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def linked(path: Path, target: str) -> None:
    """Create or replace a symlink, as a trainer does."""
    path.with_name(".new").symlink_to(target)
    path.with_name(".new").rename(path)


def test_a_symlink_to_a_file_in_the_root_is_ingested_under_its_own_name(node: Node) -> None:
    node.live()
    node.bench.write("runs/step-1.pt", b"weights")
    node.bench.write("runs/step-2.pt", b"newer weights")
    linked(node.root / "runs/latest.pt", "step-1.pt")
    node.live(NAME, LINK)
    assert node.puts[LINK].digest == node.puts[NAME].digest
    assert LINK_MARK in node.puts[LINK].meta
    assert target_field("runs/step-1.pt") in node.puts[LINK].meta
    assert LINK_MARK not in node.puts[NAME].meta
    place = node.puts[LINK].place
    assert place is not None
    assert (place.path, place.digest) == ("runs/latest.pt", NO_DIGEST)  # the path stays a symlink and is never opened
    node.live()
    assert node.puts == {}  # both paths are already recorded


def test_retargeting_a_symlink_creates_a_version_even_when_it_returns_to_an_earlier_target(node: Node) -> None:
    node.live()
    latest = node.root / "runs/latest.pt"
    node.bench.write("runs/step-1.pt", b"one")
    node.bench.write("runs/step-2.pt", b"two")
    for target in ("step-1.pt", "step-2.pt", "step-1.pt"):
        linked(latest, target)
        node.live(LINK, until_then=lambda: True)
        assert node.puts[LINK].size


def _out(node: Node) -> str:
    return "/etc/hostname"


def _to_nothing(node: Node) -> str:
    return "nothing"


def _in_a_circle(node: Node) -> str:
    return "latest.pt"


def _to_a_folder(node: Node) -> str:
    (node.root / "runs/folder").mkdir()
    return "folder"


@pytest.mark.slow(cases=["_to_nothing", "_in_a_circle"])
@pytest.mark.parametrize("target", [_out, _to_nothing, _in_a_circle, _to_a_folder])
def test_a_symlink_to_anything_but_a_file_in_the_root_is_ignored(node: Node, target: Callable[[Node], str]) -> None:
    node.old("runs/step-1.pt")
    (node.root / "runs/latest.pt").symlink_to(target(node))
    node.live(NAME)  # the first scan still finishes
    node.bench.write("runs/step-2.pt", b"newer")
    node.live("run/runs/step-2.pt")
    assert LINK not in node.memory.records
    assert [report for report in node.reports if report.level == "error"] == []


def test_a_symlink_on_a_shared_root_is_left_to_the_host_that_ingests_its_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingestor, "CLAIM_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(ingestor, "RETRY_SECONDS", 0.001)  # makes any retry of the link visible
    first, second = (Node(tmp_path, name, shared=True) for name in ("b", "c"))
    first.bench.write("unwatched/step-1.pt", b"weights")
    first.root.joinpath("runs").mkdir()
    first.root.joinpath("runs/latest.pt").symlink_to("../unwatched/step-1.pt")
    first.live(LINK)
    second.memory.records = first.memory.records
    accept = second.bench.blobstore.accept_file
    tries: list[str] = []

    def counted(path: str, *asked: Any, **more: Any) -> Accepted:
        tries.append(path)
        return accept(path, *asked, **more)

    monkeypatch.setattr(second.bench.blobstore, "accept_file", counted)
    began = time.monotonic()
    second.live(until_then=lambda: time.monotonic() > began + 1)
    assert (second.puts, second.reports) == ({}, [])
    assert 0 < len(tries) < 10  # once per scan


def is_stored_once(fleet: LocalFleet, content: bytes) -> bool:
    return len(copies_below(fleet, "a", content)) == 2  # the file and the symlink to it


@pytest.mark.main
@pytest.mark.processes
def test_a_symlink_is_replicated_under_its_name_and_its_content_is_sent_once() -> None:
    one, two = os.urandom(3_000_000), os.urandom(3_000_000)
    with running() as fleet:
        written(fleet, "a", "checkpoints/step-1.pt", one)
        written(fleet, "a", "checkpoints/step-2.pt", two)
        for content, target in ((one, "step-1.pt"), (two, "step-2.pt"), (one, "step-1.pt")):
            linked(fleet.nodes["a"].root / "checkpoints/latest.pt", target)
            for node in ("b", "c"):
                holds(fleet, node, "checkpoints/latest.pt", content)
        durable(fleet, "a", "checkpoint/checkpoints/latest.pt")
        assert fleet.nodes["a"].root.joinpath("checkpoints/latest.pt").is_symlink()
        fleet.until(partial(is_stored_once, fleet, one), "a keeps no copy of its own for the link", GENEROUS_SECONDS)
        assert sent_bytes(fleet, "a") < 2.1 * (len(one) + len(two))
        assert [line for line in lines(fleet, "a") if "Traceback" in line or "latest" in line] == []
