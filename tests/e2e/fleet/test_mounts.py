"""Tests real agents that share a root through sshfs mounts, which like NFS send no events for other hosts' writes.

The group receives each artifact once, every member serves it, and another member takes over if the receiver dies.
"""

import json
import os
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from storage.blobstore.store import open_store
from storage.files import FileLayer
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, plain, running, started, written
from tests.support.clusters.shared_roots import mounted, sent_bytes, sshd
from tests.support.components.live_files import dump_of, program
from tests.support.servers.sshd import Sshd

__all__ = ["sshd"]  # fixtures

pytestmark = pytest.mark.processes
GROUP = ("b", "c", "d")  # b uses the directory directly, and c and d each mount it
MIB = 1 << 20


@contextmanager
def group(sshd: Sshd, tmp_path: Path, listed: bool, **origin: Any) -> Iterator[tuple[LocalFleet, Path]]:
    """Yield four agents, three of which share a root. The hosts file declares the group only if `listed` is set."""
    folder = tmp_path / "shared"
    folder.mkdir()
    with mounted(sshd, folder, tmp_path / "c-mount") as at_c, mounted(sshd, folder, tmp_path / "d-mount") as at_d:
        roots = {"b": folder, "c": at_c, "d": at_d}
        hosts: dict[str, dict[str, Any]] = {"a": {"provider": "one", **origin}}
        hosts |= {name: {"provider": "two", "root": str(root)} for name, root in roots.items()}
        groups = {"nfs_sharing_groups": [list(GROUP)]} if listed else {}
        with running(hosts, min_copies=1, **groups) as fleet:
            yield fleet, folder


@pytest.mark.slow
def test_hosts_that_create_a_store_at_the_same_time_agree_on_its_uuid(sshd: Sshd, tmp_path: Path) -> None:
    together = Barrier(2, timeout=GENEROUS_SECONDS)

    class Racing(FileLayer):
        def write(self, fd, payload):
            together.wait()  # both hosts have found no UUID
            return super().write(fd, payload)

    (folder := tmp_path / "shared").mkdir()
    with mounted(sshd, folder, tmp_path / "c") as at_c, mounted(sshd, folder, tmp_path / "d") as at_d:
        for root in map(str, range(30)):
            with ThreadPoolExecutor(2) as hosts:
                opening = [hosts.submit(open_store, at / root, at.name, Racing()) for at in (at_c, at_d)]
                uuids = {each.result().uuid for each in as_completed(opening)}
            assert uuids == {open_store(folder / root, "b", FileLayer()).uuid}


@pytest.mark.main
def test_an_undeclared_group_is_detected_and_stores_one_copy_that_every_member_serves(
    sshd: Sshd, tmp_path: Path
) -> None:
    with group(sshd, tmp_path, listed=False) as (fleet, folder):
        for name in GROUP:
            root_peers = sorted(set(GROUP) - {name})
            fleet.until(
                lambda name=name, root_peers=root_peers: fleet.ask(name, "status")["store"]["mates"] == root_peers,  # type: ignore[misc]
                f"{name} has detected its shared-root peers",
                GENEROUS_SECONDS,
            )
        content = os.urandom(3 * MIB)
        written(fleet, "a", "models/best.pth", content)
        facts = durable(fleet, "a", "model/models/best.pth", plain(content))
        assert facts["copies"] == 2  # one on the origin and one for the group
        assert len({holder["store"] for holder in facts["holders"]}) == 2
        assert (folder / "models/best.pth").read_bytes() == content
        assert [path.name for path in folder.rglob("*.pth")] == ["best.pth"]
        assert len(content) <= sent_bytes(fleet, "a") <= 1.05 * len(content)  # one transfer for the whole group
        fleet.kill("a")
        for name in GROUP:  # each reads from its own mount, without help from the others
            target = tmp_path / f"got-{name}"
            fleet.until(
                lambda name=name: serves_locally(fleet, name, facts["digest"]),  # type: ignore[misc]
                f"{name} has indexed it",
                GENEROUS_SECONDS,
            )
            fleet.spore(name, "get", "model/models/best.pth", "-o", str(target))
            assert target.read_bytes() == content


@pytest.mark.slow
def test_a_shared_root_peer_resumes_the_download_when_the_receiver_dies(sshd: Sshd, tmp_path: Path) -> None:
    with group(sshd, tmp_path, listed=True, bandwidth_limit="4 MB/s") as (fleet, folder):
        content = os.urandom(24 * MIB)
        written(fleet, "a", "models/large.pth", content)

        def under_way() -> bool:
            return any(t["bytes_done"] > MIB for t in fleet.ask("b", "status")["transfers"]) or staged(folder, "b")

        fleet.until(under_way, "b is fetching", GENEROUS_SECONDS)
        fleet.kill("b")
        facts = durable(fleet, "a", "model/models/large.pth", plain(content))
        assert facts["copies"] == 2
        assert (folder / "models/large.pth").read_bytes() == content
        started(fleet, "b")
        fleet.until(lambda: (folder / "models/large.pth").read_bytes() == content, "it stays", GENEROUS_SECONDS)


def serves_locally(fleet: LocalFleet, name: str, digest: str) -> bool:
    """Return whether this node has recorded a local path for the digest, so that it reads from its own mount."""
    with suppress(CommandError):
        return bool(fleet.ask(name, "lend", digest=digest, to=name)["path"])
    return False


def staged(folder: Path, node: str) -> bool:
    """Return whether this member has a partial download in the shared staging directory."""
    return any((folder / ".spore/staging" / node).glob("*.leaves"))


@pytest.mark.slow
def test_a_live_database_is_streamed_by_its_writers_host_only_and_outlives_the_member_that_stored_it(
    sshd: Sshd, tmp_path: Path
) -> None:
    create = "PRAGMA journal_mode=WAL; CREATE TABLE games(moves); INSERT INTO games VALUES (randomblob(9000000))"
    with group(sshd, tmp_path, listed=True) as (fleet, folder), ExitStack() as writers:
        dumps, programs, replica = {}, {}, folder / "peers/a/games/live.db"

        def commit(node: str, sql: str = "INSERT INTO games VALUES (1)") -> None:
            programs[node].run(sql)
            name = f"game/{node}/games/live.db"
            assert fleet.ask(node, "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
            dumps[node] = programs[node].run("dump")

        def is_assembled() -> bool:
            if not replica.exists():  # a member with cached attributes may have trashed it as the first, small version
                commit("a")
            with suppress(FileNotFoundError, sqlite3.OperationalError):
                return replica.read_bytes()[18] == 1 and dump_of(replica) == dumps["a"]
            return False

        for node, root in (("a", fleet.nodes["a"].root), ("b", folder)):
            (root / "games").mkdir(exist_ok=True)
            programs[node] = writers.enter_context(program(root / "games/live.db"))
            commit(node, create)
            commit(node)
        fleet.until(is_assembled, "the plain file", GENEROUS_SECONDS)
        fleet.until(lambda: fleet.where("c", "game/b/games/live.db"), "c hears of b's database", GENEROUS_SECONDS)
        fleet.spore("c", "flush", check=False)  # makes it scan the shared root
        listed = json.loads(fleet.spore("c", "ls", "--json").stdout)
        assert [row["name"] for row in listed] == ["game/a/games/live.db", "game/b/games/live.db"]
        assert list((folder / "peers").rglob("live.db")) in ([replica], [])
        fleet.kill("b")

        def fetched(reader: str, node: str) -> str:
            target = tmp_path / f"{reader}-from-{node}"
            done = fleet.spore(reader, "get", f"game/{node}/games/live.db", "-o", str(target), check=False)
            return "" if done.returncode else dump_of(target)

        assert fetched("a", "b") == dumps["b"]
        fleet.until(lambda: fetched("c", "a") == dumps["a"], "c's mount shows the last segment", GENEROUS_SECONDS)
        fleet.kill("a")  # its parts are now only in the shared root, under b's name
        fleet.until(lambda: fetched("d", "a") == dumps["a"], "c serves them to d", GENEROUS_SECONDS)
