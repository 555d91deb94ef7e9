"""The data that each release has stored opens whole: data directories, dead disks and buckets.

tests/released/README.md describes the archives. The agents' clock begins an hour after the archives were written.
"""

import json
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import CLUSTER, LocalFleet, Node, free_ports
from node.config import HOSTS_FILE_NAME
from node.peers.pki.identity import init_identity
from tests.support.clusters import frozen, released
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, lines, logged_problems, started
from tests.support.clusters.moved_clock import MovedClock
from tests.support.clusters.rented import Machine
from tests.support.components.command_line import spore
from tests.support.servers.buckets import Store, s3_store

pytestmark = pytest.mark.system

READ_AT = frozen.WRITTEN_AT + 3_600
COMMITS = sorted(path.name.removesuffix(".tar.xz") for path in frozen.ARCHIVES.glob("*.tar.xz"))
FIRST = "77f4cbb"
WITHOUT_RUNS = (FIRST, "4df170a", "7074e55a")
WITHOUT_CATALOG = "66611251"


@dataclass(frozen=True)
class Left:
    """An extracted archive, and the variables that give a process the clock of that time."""

    folder: Path
    expected: dict[str, Any]
    env: dict[str, str]


@pytest.fixture
def left(commit: str) -> Iterator[Left]:
    with tempfile.TemporaryDirectory(prefix="spore-left-") as name:  # short enough for the agents' sockets
        folder = Path(name)
        clock = MovedClock(folder)
        clock.begin_at(READ_AT)
        with tarfile.open(frozen.ARCHIVES / f"{commit}.tar.xz") as archive:
            archive.extractall(folder, filter="fully_trusted")  # with the modes of its directories
        yield Left(folder, json.loads((folder / "expected.json").read_text()), clock.env)


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as store:
        yield store


@contextmanager
def cluster(left: Left, hosts: dict[str, Any]) -> Iterator[LocalFleet]:
    """Yield stopped agents on the data directories with these names."""
    fleet = LocalFleet(left.folder, hosts, frozen.ROUTING, env=left.env)
    for name, port in zip(hosts, free_ports(len(hosts)), strict=True):
        fleet.nodes[name] = Node(name, left.folder / name, port)
    for node in fleet.nodes.values():
        (node.folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file())
        node.log.touch()
    try:
        yield fleet
        assert [line for node in hosts for line in lines(fleet, node) if "Traceback" in line] == []
    except BaseException as failure:
        failure.add_note(logged_problems(fleet))
        raise
    finally:
        for name in hosts:
            fleet.kill(name)


@contextmanager
def new_cluster(left: Left) -> Iterator[LocalFleet]:
    (left.folder / "new").mkdir(exist_ok=True)
    init_identity(left.folder / "new", CLUSTER, "new", now=frozen.WRITTEN_AT)
    with cluster(left, {"new": {}}) as fleet:
        fleet.start()
        yield fleet


def got(fleet: LocalFleet, node: str, name: str) -> Path:
    target = Path(tempfile.mkdtemp(dir=fleet.folder)) / "got"
    fleet.spore(node, "get", name, "-o", str(target))
    return target


def restored(fleet: LocalFleet, node: str, name: str, *options: str) -> dict[str, str]:
    target = Path(tempfile.mkdtemp(dir=fleet.folder))
    fleet.spore(node, "restore", name, str(target), *options)
    return frozen.hashes_below(target)


def assert_files(fleet: LocalFleet, node: str, hashes: dict[str, str]) -> None:
    assert {name: sha256(got(fleet, node, name).read_bytes()).hexdigest() for name in hashes} == hashes


def assert_whole(fleet: LocalFleet, node: str, expected: dict[str, Any]) -> None:
    """Check everything that was replicated when the archive was written."""
    assert_files(fleet, node, expected["files"])
    for name, hashes in expected["directories"].items():
        assert frozen.hashes_below(got(fleet, node, name)) == hashes
    assert frozen.rows_in(got(fleet, node, frozen.DATABASE)) == expected["rows"]
    for name, hashes in expected["restores"].items():
        assert restored(fleet, node, name) == hashes
    if "holds" in expected["parts"]:
        (held,) = (row["snapshot"] for row in fleet.ask(node, "snapshots", name="run7") if row["hold"] == "paper")
        assert restored(fleet, node, "run7", "--snapshot", held) == expected["hold"]
    live = {row["name"] for row in fleet.rows(node, "ls") if row["state"] == "live"}
    assert live.isdisjoint(expected["deleted"])


@pytest.mark.main
def test_the_archives_are_small_and_include_the_last_release() -> None:
    assert sum(path.stat().st_size for path in frozen.ARCHIVES.iterdir()) < 5_000_000
    assert released.COMMIT in COMMITS


@pytest.mark.ci(cases=[FIRST, released.COMMIT])
@pytest.mark.main
@pytest.mark.parametrize("commit", COMMITS)
def test_data_directories_of_a_killed_release_are_opened_on_another_machine(left: Left) -> None:
    expected = left.expected
    with cluster(left, frozen.HOSTS) as fleet:
        fleet.start("b")  # alone, so that it reads its own disk
        assert_whole(fleet, "b", expected)

        started(fleet, "a")
        for name in expected["pending"]:
            durable(fleet, "b", name)
        fleet.kill("a")
        assert_files(fleet, "b", expected["pending"])

        if "trash" in expected["parts"]:
            fleet.spore("b", "undelete", *expected["deleted"])
            assert_files(fleet, "b", expected["deleted"])


@pytest.mark.main(cases=[FIRST, WITHOUT_CATALOG, released.COMMIT])
@pytest.mark.parametrize("commit", COMMITS)
def test_data_directories_of_a_killed_release_are_adopted_by_a_new_cluster(left: Left) -> None:
    with new_cluster(left) as fleet:
        for node in "ba":  # a writer need not keep the segments of a database that a holder has
            fleet.spore("new", "adopt", str(left.folder / node))
        assert_whole(fleet, "new", left.expected)
        assert_files(fleet, "new", left.expected["pending"])


@pytest.mark.main(cases=["4df170a", released.COMMIT])
@pytest.mark.parametrize("commit", [commit for commit in COMMITS if commit != FIRST])
def test_a_backup_is_adopted_by_a_new_cluster(left: Left, store: Store) -> None:
    url = frozen.upload_bucket(store, left.folder / "buckets", "backup")
    with new_cluster(left) as fleet, Machine(left.folder / "machine", frozen.bucket_env(store)) as machine:
        assert machine.spore("adopt", url, "--dir", fleet.nodes["new"].folder) == 0, machine.said()
        assert_whole(fleet, "new", left.expected)
        assert_files(fleet, "new", left.expected["pending"])


@pytest.mark.ci(cases=[released.COMMIT])
@pytest.mark.main(cases=["8068889e"])
@pytest.mark.parametrize("commit", [commit for commit in COMMITS if commit not in WITHOUT_RUNS])
def test_a_run_is_restored_from_its_bucket(left: Left, store: Store) -> None:
    url = frozen.upload_bucket(store, left.folder / "buckets", "runs")
    with Machine(left.folder / "machine", left.env | frozen.bucket_env(store)) as machine:
        assert machine.spore("restore", "solo", machine.outputs, "--to", url) == 0, machine.said()
        assert frozen.hashes_below(machine.outputs) == left.expected["run_in_bucket"]


@pytest.mark.parametrize("damaged_bytes", [0, 4096])
@pytest.mark.parametrize("commit", [WITHOUT_CATALOG])
def test_a_root_without_a_catalog_describes_the_run_after_the_upgrade(left: Left, damaged_bytes: int) -> None:
    with cluster(left, frozen.HOSTS) as fleet:
        holder = fleet.nodes["b"]
        assert not (holder.root / ".spore/catalog").exists()
        if damaged_bytes:
            with (holder.folder / "manifest.db").open("r+b") as file:
                file.write(bytes(damaged_bytes))
            fleet.spore("b", "verify", "--rebuild")
        fleet.start("b")
        assert restored(fleet, "b", "run7") == left.expected["restores"]["run7"]
        words = ("restore", "run7", left.folder / "back", "--store", holder.root)
        fleet.until(lambda: spore(*words).exit_code == 0, "the root describes the run", GENEROUS_SECONDS)


@pytest.mark.parametrize("commit", [WITHOUT_CATALOG])
def test_the_saves_return_without_names_if_nothing_is_left_of_the_manifest(left: Left) -> None:
    (left.folder / "new").mkdir()
    (left.folder / "b/files").rename(left.folder / "new/files")
    with new_cluster(left) as fleet:
        names = [row["name"] for row in fleet.rows("new", "ls") if "unnamed-" in row["name"]]
        assert left.expected["restores"]["run7"] in [restored(fleet, "new", name) for name in names]
        assert not fleet.ask("new", "safe", deadline_seconds=1)["safe"]
