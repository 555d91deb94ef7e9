"""Transports that break between real agents: programs go missing, keys change, bytes rot, disks fill, sources die.

a and b can only dial out, so b gets what a writes over a's SSH, or through c, which both dial and which holds nothing.
"""

from __future__ import annotations

import contextlib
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

from node.demo.local_fleet import LocalFleet
from tests.support.agents import GENEROUS_SECONDS, ROUTING, holds, logged, started, stopped, tool, written
from tests.support.loop_disks import loop_disk
from tests.support.paths import ROOT
from tests.support.sshd import Sshd, sshd_in

pytestmark = [pytest.mark.processes, pytest.mark.root]
MIB = 1 << 20
DISK_BYTES = 128 * MIB


@dataclass
class World:
    """The fleet, a's SSH, the programs that its agents find, and the small disk of b."""

    fleet: LocalFleet
    sshd: Sshd
    programs: Path
    disk: Path

    def tried(self, path: str) -> list[tuple[str, str]]:
        """Each way that b has tried for a model, and how it ended."""
        facts = self.fleet.where("b", f"model/{path}")
        return [(way["transport"], way["outcome"]) for way in facts["transfers"]] if facts else []

    def until_tried(self, path: str, transport: str, *words: str) -> None:
        """Wait until b says that a way has failed, with these words."""

        def failed() -> bool:
            return any(way == transport and all(word in why for word in words) for way, why in self.tried(path))

        self.fleet.until(failed, f"{transport} fails with {' … '.join(words)}", GENEROUS_SECONDS)

    def came(self, path: str, content: bytes) -> str:
        """Wait until b has it; by which transport it came."""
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
        fleet.nodes["b"].root.symlink_to(disk)  # where the tests look
        started(fleet)
        yield fleet


def test_what_no_port_leads_to_comes_over_ssh(world: World) -> None:
    content = os.urandom(3 * MIB)
    written(world.fleet, "a", "models/first.pth", content)
    assert world.came("models/first.pth", content) == "rsync"
    assert [way for way, _ in world.tried("models/first.pth")] == ["rsync"]


def test_without_rsync_it_comes_through_a_relay_and_status_says_what_is_missing(world: World) -> None:
    (world.programs / "rsync").rename(world.programs / "away")
    try:
        content = os.urandom(3 * MIB)
        written(world.fleet, "a", "models/second.pth", content)
        assert world.came("models/second.pth", content) == "relay"
        assert world.fleet.ask("b", "status")["transports"]["rsync"] == "rsync not installed"
    finally:
        (world.programs / "away").rename(world.programs / "rsync")


def test_a_host_key_that_changed_ends_ssh_before_a_byte_and_a_relay_carries_it(world: World) -> None:
    world.sshd.change_host_key()
    try:
        content = os.urandom(3 * MIB)
        written(world.fleet, "a", "models/third.pth", content)
        assert world.came("models/third.pth", content) == "relay"
        world.until_tried("models/third.pth", "rsync", "ost key verification failed")
    finally:
        world.sshd.change_host_key(back=True)


def test_rotten_bytes_are_believed_from_nobody(world: World) -> None:
    """Neither what rsync wrote nor what a relay was sent; once the right ones are back, they come."""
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
    world.came("models/fourth.pth", content)


def rot(root: Path, content: bytes) -> list[Path]:
    """Turn a byte in every file with this content, as a disk does: no time changes."""
    found = [path for path in root.rglob("*") if path.is_file() and _is_like(path, content)]
    found = [path for path in found if path.parent.name != "links"]  # a hard link: a second flip would undo the first
    for path in found:
        before = path.stat()
        with path.open("r+b") as file:
            file.seek(MIB + 7)
            byte = file.read(1)[0]
            file.seek(MIB + 7)
            file.write(bytes([byte ^ 1]))
            file.flush()
            os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))  # before the watcher hears of it
    return found


def _is_like(path: Path, content: bytes) -> bool:
    with path.open("rb") as file:
        return path.stat().st_size == len(content) and file.read(2000)[1000:] == content[1000:2000]


def test_a_disk_that_fills_on_the_way_is_said_and_once_it_has_room_the_rest_comes(world: World) -> None:
    fleet, content = world.fleet, os.urandom(12 * MIB)
    filler = world.disk / "somebody's"
    fleet.spore("a", "limit", "8")  # a quarter of it is lent: six seconds
    written(fleet, "a", "models/fifth.pth", content)
    under_way(world, "models/fifth.pth")
    free = os.statvfs(world.disk).f_bavail * os.statvfs(world.disk).f_frsize
    subprocess.run(["fallocate", "-l", str(free), str(filler)], check=False, capture_output=True)
    world.until_tried("models/fifth.pth", "rsync", "o space left")
    assert not (world.disk / "models/fifth.pth").exists()
    filler.unlink()
    world.came("models/fifth.pth", content)
    fleet.spore("a", "limit", "default")


def under_way(world: World, path: str) -> None:
    """Wait until rsync has brought some of it to b."""
    workshop = world.disk / ".spore/transports/b"
    world.fleet.until(lambda: written_below(workshop) > MIB, f"rsync brings {path}", GENEROUS_SECONDS)


def written_below(workshop: Path) -> int:
    total = 0
    for path in workshop.rglob("*"):
        with contextlib.suppress(OSError):
            total += path.lstat().st_size if path.is_file() else 0
    return total


def test_a_source_that_dies_on_the_way_costs_what_had_not_come(world: World) -> None:
    """The whole machine goes: its agent and its SSH. Nobody can carry it either, until it is back."""
    fleet, content = world.fleet, os.urandom(12 * MIB)
    fleet.spore("a", "limit", "8")
    written(fleet, "a", "models/sixth.pth", content)
    under_way(world, "models/sixth.pth")
    fleet.kill("a")
    world.sshd.kill_sessions()
    world.until_tried("models/sixth.pth", "rsync", "rsync ended with")
    started(fleet, "a")
    world.came("models/sixth.pth", content)
