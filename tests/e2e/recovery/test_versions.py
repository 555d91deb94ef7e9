"""Tests that real agents can restore the version that an interrupted save replaced."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from protocol.chunks import digest_of
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    copies_below,
    durable,
    holds,
    plain,
    running,
    started,
    written,
)
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.processes

NAME, PATH = "checkpoint/checkpoints/latest.pt", "checkpoints/latest.pt"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running() as made:
        yield made


def digest(content: bytes) -> str:
    return digest_of(content)[0].hex()


def like(content: bytes) -> bytes:
    """Return different content whose digest has the same prefix."""
    return next(made for _ in range(10_000) if digest(made := os.urandom(100))[0] == digest(content)[0])


def got(fleet: LocalFleet, node: str, version: str, name: str = NAME) -> bytes:
    target = Path(fleet.folder / "got")
    fleet.spore(node, "get", name, "--version", version, "-o", str(target))
    return target.read_bytes()


@pytest.fixture(scope="module")
def saves(fleet: LocalFleet) -> tuple[bytes, bytes]:
    """Save a good version, overwrite it with a truncated one, and return both."""
    good = os.urandom(100_000)
    torn = like(good)
    for content in (good, torn):
        written(fleet, "a", PATH, content)
        durable(fleet, "b", NAME, plain(content))
    return good, torn


@pytest.mark.main
def test_the_version_before_a_torn_save_is_listed_and_fetched_on_every_node(
    fleet: LocalFleet, saves: tuple[bytes, bytes]
) -> None:
    good, torn = saves
    rows = fleet.ask("b", "versions", name=NAME)
    assert [row["digest"] for row in rows] == [digest(torn), digest(good)]
    assert [(row["name"], row["size"], row["origin"], row["copies"]) for row in rows] == [
        (NAME, 100, "a", 3),
        (NAME, 100_000, "a", 2),
    ]
    assert time.time() - 300 < rows[1]["modified_at"] < rows[0]["modified_at"] <= time.time() + 1
    for node in "abc":
        assert got(fleet, node, digest(good)[:12]) == good
        assert got(fleet, node, digest(torn)[:12].upper()) == torn


def test_replicas_keep_the_mtime_of_their_originals_and_are_not_ingested_as_new_files(fleet: LocalFleet) -> None:
    saved = {"checkpoints/step-2": 1_600_000_000, "checkpoints/step-10": 1_700_000_000, "put-1": 1_500_000_000}
    for path, seconds in saved.items():
        source = (fleet.folder if path == "put-1" else fleet.nodes["a"].root) / path
        source.parent.mkdir(exist_ok=True)
        (temp_file := fleet.folder / "dated").write_bytes(path.encode())
        os.utime(temp_file, (seconds, seconds))
        temp_file.rename(source)  # the agent may ingest a file as soon as it is closed
    fleet.spore("a", "put", str(fleet.folder / "put-1"), "--kind", "checkpoint")
    for path, seconds in saved.items():
        durable(fleet, "c", f"checkpoint/{path}")
        for node in "abc":
            holds(fleet, node, path, path.encode())
            assert (fleet.nodes[node].root / path).stat().st_mtime == seconds
    fleet.kill("c")
    started(fleet, "c")
    fleet.until(lambda: fleet.ask("c", "status")["watcher"]["scans"] > 1, "c has scanned again", GENEROUS_SECONDS)
    for path in saved:
        assert [row["origin"] for row in fleet.ask("c", "versions", name=f"checkpoint/{path}")] == ["a"]


@pytest.mark.usefixtures("saves")
def test_an_unknown_or_ambiguous_version_is_rejected_with_the_available_versions(fleet: LocalFleet) -> None:
    there = [row["digest"][:12] for row in fleet.ask("b", "versions", name=NAME)]
    for asked, why in ((there[0][0], f"several versions of {NAME} begin"), ("x", f"no version of {NAME} begins")):
        refused = fleet.spore("b", "get", NAME, "--version", asked, "-o", str(fleet.folder / "none"), check=False)
        assert refused.returncode == 2
        assert f"{why} with {asked}: there is {', '.join(there)}; see `spore versions {NAME}`" in refused.stderr
    assert "there is no artifact checkpoint/none" in fleet.spore("b", "versions", "checkpoint/none", check=False).stderr


def test_another_nodes_write_under_the_same_name_is_listed_as_a_version(fleet: LocalFleet) -> None:
    path, name = "checkpoints/both.pt", "checkpoint/checkpoints/both.pt"
    ours, theirs, given = os.urandom(200), os.urandom(300), fleet.folder / "given"
    written(fleet, "a", path, ours)
    durable(fleet, "b", name, plain(ours))
    given.write_bytes(theirs)
    fleet.spore("b", "put", str(given), "--kind", "checkpoint", "--name", path, "--wait", "1", "--timeout", "60")
    named = [(row["name"], row["origin"], row["digest"]) for row in fleet.ask("b", "versions", name=name)]
    assert named == [(name, "b", digest(theirs)), (f"{name}~a", "a", digest(ours))]
    assert got(fleet, "c", digest(ours)[:8], name) == ours


def test_once_a_torn_save_is_removed_every_node_has_the_good_version_at_its_path(fleet: LocalFleet) -> None:
    path, name = "checkpoints/last.ckpt", "checkpoint/checkpoints/last.ckpt"
    good, torn = os.urandom(90_000), os.urandom(70)
    saved_ns = written(fleet, "a", path, good).stat().st_mtime_ns
    durable(fleet, "b", name, plain(good))
    written(fleet, "a", path, torn)
    durable(fleet, "b", name, plain(torn))
    said = fleet.spore("b", "rm", name, "--version", digest(torn)[:10]).stdout
    assert said == f"version {digest(torn)[:12]} of {name} is removed; the newest is {digest(good)[:12]}\n"
    for node in "abc":
        holds(fleet, node, path, good)
        assert (fleet.nodes[node].root / path).stat().st_mtime_ns == saved_ns
        assert [row["digest"] for row in fleet.ask(node, "versions", name=name)] == [digest(good)]
        assert fleet.ask(node, "where", name=name)["versions"] == 1
        fleet.until(lambda node=node: not copies_below(fleet, node, torn), f"{node} has deleted it", GENEROUS_SECONDS)
    refused = fleet.spore("b", "rm", name, "--version", digest(good), check=False)
    assert printed_code(refused.stderr) == "conflict"
    assert "has no other version" in refused.stderr
    newer = os.urandom(80)
    written(fleet, "a", path, newer)
    holds(fleet, "c", path, newer)
