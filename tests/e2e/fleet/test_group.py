"""Tests real agents that share a root, as on NFS: the root shows the newest version, whichever member receives it."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from storage.blobstore.claims import Claims
from storage.blobstore.store import open_store
from storage.files import FileLayer
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, plain, running, started, written

pytestmark = pytest.mark.processes
PAIR = ("b", "c")  # while it is up, the first in name order receives for both
NETS = {"kinds": {"net": {"paths": ["nets/*.bin"], "folders": ["nets/*/"], "strategy": "broadcast"}}}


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
    with running(hosts, NETS, only=("a", "c", "d"), nfs_sharing_groups=[list(PAIR)]) as fleet:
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


@pytest.mark.main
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


def store(root: Path, path: str, content: bytes) -> None:
    """Replace a file, or a directory with one file."""
    temp_file = root / ".new"
    target = root / path
    target.parent.mkdir(exist_ok=True)
    if path.endswith("/"):
        temp_file.mkdir()
        (temp_file / "weights").write_bytes(content)
        shutil.rmtree(target, ignore_errors=True)
    else:
        temp_file.write_bytes(content)
    temp_file.rename(target)


def new_version(fleet: LocalFleet, name: str, path: str, content: bytes) -> str:
    """Replace an artifact on the host outside the group, and return the new version's digest."""
    before = fleet.where("a", name)["digest"]
    store(fleet.nodes["a"].root, path, content)
    fleet.until(lambda: fleet.where("a", name)["digest"] != before, "the version is recorded", GENEROUS_SECONDS)
    return fleet.where("a", name)["digest"]


@pytest.mark.parametrize("was_found", [False, True], ids=["received", "found"])
@pytest.mark.parametrize(("path", "file"), [("nets/a.bin", "nets/a.bin"), ("nets/a/", "nets/a/weights")])
def test_a_rollback_arrives_although_a_member_died_before_it_announced_the_version_before(
    fleet: LocalFleet, shared: Path, path: str, file: str, was_found: bool
) -> None:
    first, second = os.urandom(90_000), os.urandom(90_001)
    name = f"net/{path.removesuffix('/')}"
    if was_found:
        store(shared, path, first)
        durable(fleet, "c", name)
    else:
        store(fleet.nodes["a"].root, path, first)
        shows(fleet, shared / file, first)
    fleet.terminate("c")
    replaced = new_version(fleet, name, path, second)
    new_version(fleet, name, path, first)
    store(shared, path, second)
    claims = Claims(open_store(shared, "b", FileLayer(), shared=True), FileLayer())
    claims.note(path, *claims.state_at(path), bytes.fromhex(replaced))
    started(fleet, "c")
    shows(fleet, shared / file, first)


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
