"""Tests that this version recovers the data directories of released agents that were killed with work pending."""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import tarfile
import time
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, ROUTING, started
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

ARCHIVES = sorted((ROOT / "tests/released").glob("*.tar.gz"))

# Set the agents' clock to a minute after the archive was made. With the real clock, its tombstones would eventually
# expire.
CLOCK = """
import time
now, now_ns = time.time, time.time_ns
time.time = lambda: now() - {0}
time.time_ns = lambda: now_ns() - {0} * 10**9
"""


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name)
def left(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Any, Any]]:
    """Yield a cluster on the data directories of an archive, with new certificates, and the expected contents."""
    with tarfile.open(request.param) as archive:
        expected = json.load(archive.extractfile("expected.json") or pytest.fail("nothing is expected"))
        then = int(archive.getmember("expected.json").mtime) + 60
        earlier_seconds = int(time.time()) - then
        (tmp_path / "sitecustomize.py").write_text(CLOCK.format(earlier_seconds))
        clock = SimpleNamespace(time=lambda: float(then), monotonic=time.monotonic, sleep=time.sleep)
        monkeypatch.setattr("node.cli.demo.local_fleet.time", clock)
        monkeypatch.setattr("node.cli.demo.local_fleet.CLUSTER", expected["cluster"])
        env = {"PYTHONPATH": str(tmp_path)}
        with LocalFleet(tmp_path / "fleet", HOSTS, {**ROUTING, "copy_max": "128 KiB"}, env=env) as fleet:
            unpack(archive, fleet.folder)
            yield fleet, expected


def unpack(archive: tarfile.TarFile, folder: Path) -> None:
    """Extract the archive. It stores duplicate files as links, which are extracted as independent files."""
    for member in archive:
        path = folder / member.name
        content = archive.extractfile(member) if not member.isdir() else None
        if content is None:
            path.mkdir(exist_ok=True)
        else:
            path.write_bytes(content.read())
            os.utime(path, (member.mtime, member.mtime))


def got(fleet: LocalFleet, node: str, name: str) -> bytes:
    target = fleet.folder / "got"
    fleet.spore(node, "get", name, "-o", str(target))
    return target.read_bytes()


@pytest.mark.ci
def test_data_directories_of_a_killed_release_are_opened_on_another_machine(left: tuple[LocalFleet, Any]) -> None:
    fleet, expected = left
    started(fleet)
    for name in expected["at_risk"]:
        fleet.until(lambda name=name: (fleet.where("c", name) or {}).get("copies", 0) >= 3, name, GENEROUS_SECONDS)  # type: ignore[misc]
    for node in fleet.nodes:
        found = {name: sha256(got(fleet, node, name)).hexdigest() for name in expected["artifacts"]}
        assert found == expected["artifacts"]
        live = {row["name"] for row in fleet.rows(node, "ls") if row["state"] == "live"}
        assert live >= expected["artifacts"].keys()
        assert live.isdisjoint(expected["deleted"])

    games = expected["games"]["name"]
    fleet.kill(games.split("/")[1])
    held = fleet.where("a", games) or pytest.fail("the games are forgotten with their maker")
    assert {holder["node"] for holder in held["holders"]} >= {"a", "c"}
    (fleet.folder / "games.db").write_bytes(got(fleet, "a", games))
    with closing(sqlite3.connect(fleet.folder / "games.db")) as database:
        assert database.execute("SELECT count(*) FROM game").fetchone() == (expected["games"]["rows"],)


def test_data_directories_of_a_killed_release_are_adopted_by_a_new_cluster(left: tuple[LocalFleet, Any]) -> None:
    fleet, expected = left
    alone = fleet.nodes["c"]
    for lost in (alone.root, alone.folder / "wal"):
        shutil.rmtree(lost)
    for lost in alone.folder.glob("manifest.db*"):
        lost.unlink()
    started(fleet, alone.name)
    for name in ("a", "b"):
        fleet.spore(alone.name, "adopt", str(fleet.nodes[name].folder))
    found = {name: sha256(got(fleet, alone.name, name)).hexdigest() for name in expected["artifacts"]}
    assert found == expected["artifacts"]
    assert {row["name"] for row in fleet.rows(alone.name, "ls")}.isdisjoint(expected["deleted"])
