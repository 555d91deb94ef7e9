"""Tests transport failures on real agents: missing programs, changed keys, corruption, full disks, dead sources.

Nodes a and b accept no connections. Node b therefore fetches a's files over SSH, or through the relay c, which stores
no replicas.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    ROUTING,
    holds,
    logged,
    logged_problems,
    started,
    stopped,
    tool,
    written,
)
from tests.support.clusters.payloads import MIB, rot, written_below
from tests.support.disks.loop_disks import loop_disk
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd, sshd_in

pytestmark = [pytest.mark.processes, pytest.mark.root]
DISK_BYTES = 128 * MIB


@dataclass
class World:
    """The cluster, a's SSH server, the programs on the agents' PATH, and b's small disk."""

    fleet: LocalFleet
    sshd: Sshd
    programs: Path
    disk: Path

    def tried(self, path: str) -> list[tuple[str, str]]:
        """Return each transport that b has tried for a model, with its outcome."""
        facts = self.fleet.where("b", f"model/{path}")
        return [(way["transport"], way["outcome"]) for way in facts["transfers"]] if facts else []

    def until_tried(self, path: str, transport: str, *words: str) -> None:
        """Wait until b reports that the transport failed with a reason that contains these words."""

        def failed() -> bool:
            return any(way == transport and all(word in why for word in words) for way, why in self.tried(path))

        try:
            self.fleet.until(failed, f"{transport} fails with {' … '.join(words)}", GENEROUS_SECONDS)
        except LocalFleetError as error:
            versions = self.fleet.spore("a", "versions", f"model/{path}", check=False).stdout
            error.add_note(f"tried: {self.tried(path)}\n{versions}{logged_problems(self.fleet)}")
            raise

    def delivered_by(self, path: str, content: bytes) -> str:
        """Wait until b has the file, and return the transport that delivered it."""
        holds(self.fleet, "b", path, content)
        return next(transport for transport, outcome in reversed(self.tried(path)) if outcome == "arrived")


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    folder = Path(tempfile.mkdtemp(prefix="spore-ways-"))
    programs = folder / "programs"
    programs.mkdir()
    for name in ("rsync", "ssh"):
        (programs / name).symlink_to(tool(name))
    try:
        with (
            loop_disk(folder, DISK_BYTES) as small,
            sshd_in(folder / "sshd") as sshd,
            _fleet(folder, sshd, programs, small.at) as made,
        ):
            yield World(made, sshd, programs, small.at)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _fleet(folder: Path, sshd: Sshd, programs: Path, disk: Path) -> Iterator[LocalFleet]:
    command = f"env PYTHONPATH={ROOT} {sys.executable} -m node.cli"
    limits = {"max_disk_usage_percent": 99, "min_free_disk_percent": 1, "min_free_bytes": "1 MiB"}
    hosts: dict[str, dict[str, Any]] = {
        "c": {"provider": "three", "excluded": True},
        "a": {
            "provider": "one",
            "address": None,
            "ssh": sshd.section(command=command, dir=str(folder / "fleet" / "a")),
        },
        "b": {"provider": "two", "address": None, "root": str(disk), **limits},
    }
    routing = {**ROUTING, "min_copies": 1}
    with LocalFleet(folder / "fleet", hosts, routing, env={"PATH": str(programs)}) as fleet:
        fleet.nodes["b"].root.symlink_to(disk)  # the tests inspect this path
        started(fleet)
        yield fleet


@pytest.mark.main
def test_a_file_on_a_node_without_an_open_port_is_fetched_over_ssh(world: World) -> None:
    content = os.urandom(3 * MIB)
    written(world.fleet, "a", "models/first.pth", content)
    assert world.delivered_by("models/first.pth", content) == "rsync"
    assert [way for way, _ in world.tried("models/first.pth")] == ["rsync"]


def test_without_rsync_a_relay_is_used_and_status_names_the_missing_program(world: World) -> None:
    (world.programs / "rsync").rename(world.programs / "away")
    try:
        content = os.urandom(3 * MIB)
        written(world.fleet, "a", "models/second.pth", content)
        assert world.delivered_by("models/second.pth", content) == "relay"
        assert world.fleet.ask("b", "status")["transports"]["rsync"] == "rsync not installed"
    finally:
        (world.programs / "away").rename(world.programs / "rsync")


def test_a_changed_host_key_stops_ssh_before_any_data_and_a_relay_is_used(world: World) -> None:
    world.sshd.change_host_key()
    try:
        content = os.urandom(3 * MIB)
        written(world.fleet, "a", "models/third.pth", content)
        assert world.delivered_by("models/third.pth", content) == "relay"
        world.until_tried("models/third.pth", "rsync", "ost key verification failed")
    finally:
        world.sshd.change_host_key(back=True)


@pytest.mark.slow
def test_corrupt_bytes_are_rejected_from_every_transport(world: World) -> None:
    """The receiver verifies data from rsync and from a relay. The transfer succeeds once the source is repaired."""
    fleet, content = world.fleet, os.urandom(3 * MIB)
    with stopped(fleet, "b"):
        path = written(fleet, "a", "models/fourth.pth", content)
        fleet.until(lambda: fleet.where("a", "model/models/fourth.pth"), "a has accepted it", GENEROUS_SECONDS)
        rotten = rot(fleet.nodes["a"].root, content)
    assert path in rotten
    world.until_tried("models/fourth.pth", "rsync", "wrong bytes")
    logged(fleet, "b", "wrong_bytes", "a sent wrong bytes over rsync")
    world.until_tried("models/fourth.pth", "relay")
    assert not (fleet.nodes["b"].root / "models/fourth.pth").exists()
    written(fleet, "a", "models/fourth.pth", content)
    world.delivered_by("models/fourth.pth", content)


@pytest.mark.slow
def test_a_disk_that_fills_during_a_transfer_is_reported_and_the_transfer_resumes_later(world: World) -> None:
    fleet, content = world.fleet, os.urandom(12 * MIB)
    filler = world.disk / "somebody's"
    fleet.spore("a", "limit", "4")  # rsync gets a quarter of this rate, so the transfer would take twelve seconds
    written(fleet, "a", "models/fifth.pth", content)
    under_way(world, "models/fifth.pth")
    free = os.statvfs(world.disk).f_bavail * os.statvfs(world.disk).f_frsize
    subprocess.run(["fallocate", "-l", str(free), str(filler)], check=False, capture_output=True)
    world.until_tried("models/fifth.pth", "rsync", "o space left")
    assert not (world.disk / "models/fifth.pth").exists()
    fleet.spore("a", "limit", "default")
    filler.unlink()
    world.delivered_by("models/fifth.pth", content)


def under_way(world: World, path: str) -> None:
    """Wait until rsync has transferred part of the file to b."""
    workshop = world.disk / ".spore/transports/b"
    world.fleet.until(lambda: written_below(workshop) > MIB, f"rsync is transferring {path}", GENEROUS_SECONDS)


@pytest.mark.slow
def test_after_the_source_dies_only_the_missing_part_is_transferred(world: World) -> None:
    """Both the agent and the SSH server die, so no relay can fetch the file until the machine is back."""
    fleet, content = world.fleet, os.urandom(12 * MIB)
    fleet.spore("a", "limit", "4")  # until the agent restarts
    written(fleet, "a", "models/sixth.pth", content)
    under_way(world, "models/sixth.pth")
    fleet.kill("a")
    world.sshd.kill_sessions()
    world.until_tried("models/sixth.pth", "rsync", "rsync exited with")
    started(fleet, "a")
    world.delivered_by("models/sixth.pth", content)
