"""Tests real agents that share a root, as on NFS: the root shows the newest version, whichever member receives it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, plain, running, started, written

pytestmark = pytest.mark.processes
PAIR = ("b", "c")  # while it is up, the first in name order receives for both


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    folder = tmp_path / "shared"
    folder.mkdir()
    return folder


@pytest.fixture
def fleet(shared: Path) -> Iterator[LocalFleet]:
    """Yield a cluster in which one of the pair has not started yet."""
    pair = {name: {"provider": "pair", "root": str(shared)} for name in PAIR}
    hosts = {**HOSTS, **pair, "d": {"provider": "four"}}
    with running(hosts, only=("a", "c", "d"), nfs_sharing_groups=[list(PAIR)]) as fleet:
        yield fleet


def shows(fleet: LocalFleet, path: Path, content: bytes) -> None:
    fleet.until(lambda: path.is_file() and path.read_bytes() == content, f"{path.name} is shown", GENEROUS_SECONDS)


def test_a_version_that_one_member_receives_replaces_the_one_that_another_published(
    fleet: LocalFleet, shared: Path
) -> None:
    first, second = os.urandom(90_000), os.urandom(90_001)
    written(fleet, "a", "checkpoints/step", first)
    shows(fleet, shared / "checkpoints/step", first)
    started(fleet, "b")
    written(fleet, "a", "checkpoints/step", second)
    shows(fleet, shared / "checkpoints/step", second)
    durable(fleet, "a", "checkpoint/checkpoints/step", plain(second))


@pytest.mark.ci
def test_a_rollback_arrives_although_only_the_member_that_is_down_received_the_version_before(
    fleet: LocalFleet, shared: Path
) -> None:
    first, second = os.urandom(90_000), os.urandom(90_001)
    written(fleet, "a", "checkpoints/step", first)
    shows(fleet, shared / "checkpoints/step", first)
    started(fleet, "b")
    written(fleet, "a", "checkpoints/step", second)
    shows(fleet, shared / "checkpoints/step", second)
    durable(fleet, "c", "checkpoint/checkpoints/step", plain(second))
    fleet.terminate("b")
    written(fleet, "a", "checkpoints/step", first)
    shows(fleet, shared / "checkpoints/step", first)


@pytest.mark.ci
def test_a_users_file_in_a_shared_root_is_kept_whichever_member_receives_the_next_version(
    fleet: LocalFleet, shared: Path
) -> None:
    first, second = os.urandom(90_000), os.urandom(90_001)
    (shared / "checkpoints").mkdir(exist_ok=True)
    (shared / "checkpoints/own").write_bytes(first)
    durable(fleet, "c", "checkpoint/checkpoints/own", plain(first))
    started(fleet, "b")
    written(fleet, "a", "checkpoints/own", second)
    shows(fleet, shared / "peers/checkpoint/checkpoints/own", second)
    durable(fleet, "a", "checkpoint/checkpoints/own", plain(second))
    assert (shared / "checkpoints/own").read_bytes() == first
