"""Tests aria2 downloads from two real agents, including a dead source, a corrupt source and low disk space.

Nodes a and b store the artifact. Node c is excluded from placement, only downloads, and has a small disk.
"""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from node.peers.transports.failover import IN_PROGRESS
from node.peers.transports.selection import ARIA2_BYTES_MIN
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, running, tool, written
from tests.support.clusters.payloads import rot, written_below
from tests.support.disks.loop_disks import loop_disk
from tests.support.paths import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.root]
MIB = 1 << 20
SIZE = ARIA2_BYTES_MIN + 1
DISK_MIB = 1_000  # files fetched by `get` stay in staging for a while


@dataclass
class World:
    fleet: LocalFleet
    programs: Path
    disk: Path

    def put(self, name: str) -> bytes:
        """Put a new artifact on a and b, and return its content."""
        content = os.urandom(SIZE)
        written(self.fleet, "a", f"bulk/{name}", content)
        durable(self.fleet, "c", f"bulk/bulk/{name}")
        return content

    def get(self, name: str, content: bytes, to: Path) -> list[tuple[str, str]]:
        """Get the artifact on c and check its content. Return each attempted transport with its outcome."""
        spore.get(f"bulk/bulk/{name}", to, directory=self.fleet.nodes["c"].folder)  # `spore get` bypasses staging
        assert to.read_bytes() == content
        to.unlink()

        def ended() -> list[tuple[str, str]]:
            """`get` reads the chunks as they arrive, so it may exit before the transport has cleaned up."""
            ways = self.fleet.ask("c", "where", name=f"bulk/bulk/{name}")["transfers"]
            tried = [(way["transport"], way["outcome"]) for way in ways]
            return [] if any(outcome == IN_PROGRESS for _, outcome in tried) else tried

        return list(self.fleet.until(ended, "every attempt has ended", GENEROUS_SECONDS))


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    folder = tmp_path_factory.mktemp("aria2")
    (folder / "aria2c").symlink_to(tool("aria2c"))
    kinds = {"kinds": {"bulk": {"paths": ["bulk/*"], "strategy": "pull"}}}
    with loop_disk(folder, DISK_MIB * MIB) as disk:
        hosts = {**HOSTS, "c": {**HOSTS["c"], "excluded": True, "root": str(disk.at), "min_free_bytes": "1 MiB"}}
        with running(hosts, kinds, env={"PATH": str(folder)}, min_copies=1) as fleet:
            yield World(fleet, folder, disk.at)


@pytest.mark.main
def test_a_large_artifact_with_several_holders_is_fetched_by_aria2(world: World, tmp_path: Path) -> None:
    content = world.put("first")
    assert world.get("first", content, tmp_path / "got") == [("aria2", "arrived")]
    shown = world.fleet.spore("c", "where", "bulk/bulk/first", "--transfers").stdout
    assert f"{SIZE} bytes are on 2 reachable nodes" in shown


def test_data_that_is_corrupt_at_one_source_is_fetched_from_the_other(world: World, tmp_path: Path) -> None:
    content = world.put("second")
    assert rot(world.fleet.nodes["b"].root, content)  # aria2 treats all sources at one address as one, and asks b
    ways = world.get("second", content, tmp_path / "got")
    assert [way for way, _ in ways] == ["aria2", "p2p_http"]
    assert "wrong bytes" in ways[0][1]


def test_without_aria2_the_native_transport_is_used_and_status_says_why(world: World, tmp_path: Path) -> None:
    content = world.put("third")
    (world.programs / "aria2c").rename(world.programs / "away")
    try:
        assert world.get("third", content, tmp_path / "got") == [("p2p_http", "arrived")]
        assert world.fleet.ask("c", "status")["transports"]["aria2"] == "aria2c not installed"
    finally:
        (world.programs / "away").rename(world.programs / "aria2c")


@pytest.mark.slow
def test_without_space_for_a_second_file_the_native_transport_is_used(world: World, tmp_path: Path) -> None:
    content, filler = world.put("fourth"), world.disk / "somebody's"
    disk = os.statvfs(world.disk)
    subprocess.run(["fallocate", "-l", str(disk.f_bavail * disk.f_frsize - SIZE * 3 // 2), str(filler)], check=True)
    try:
        ways = world.get("fourth", content, tmp_path / "got")
        assert [way for way, _ in ways] == ["aria2", "p2p_http"]
        assert "its cap is" in ways[0][1]
    finally:
        filler.unlink()


@pytest.mark.slow
def test_the_download_continues_from_the_other_source_when_one_dies(world: World, tmp_path: Path) -> None:
    fleet, content = world.fleet, world.put("fifth")
    for node in "ab":
        fleet.spore(node, "limit", "12")
    command = fleet.command("c", "get", "bulk/bulk/fifth", "-o", "-")
    with (tmp_path / "got").open("wb") as got, subprocess.Popen(command, cwd=ROOT, stdout=got) as getting:
        workshop = world.disk / ".spore/transports/c"
        fleet.until(lambda: written_below(workshop) > 10 * MIB, "aria2 has downloaded some data", GENEROUS_SECONDS)
        fleet.kill("b")
        fleet.spore("a", "limit", "default")
        assert getting.wait(GENEROUS_SECONDS) == 0
    assert (tmp_path / "got").read_bytes() == content
