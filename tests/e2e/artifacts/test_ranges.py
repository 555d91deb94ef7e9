"""Reads of byte ranges through real agents, with the client's reader and `spore://`."""

import io
import os
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from spore.connection import Connection, ask
from spore.hooks.filesystem import SporeFileSystem
from spore.ranges import Reader
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.guests import enrol, scope_of
from tests.support.disks.folders import write_folder

pytestmark = pytest.mark.system

MIB = 1 << 20
LARGE = random.Random(1).randbytes(9 * MIB + 13)
FILES = {"large": LARGE, "deep/small": b"0123456789", "deep/empty": b""}
HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
SCATTERED = [(at, 1500) for at in range(7, 9 * MIB, 700_000)]


def until_known(fleet: LocalFleet, node: str, name: str, holders: int = 2) -> None:
    def is_known() -> bool:
        return sum(each["state"] == "alive" for each in (fleet.where(node, name) or {}).get("holders", ())) >= holders

    fleet.until(is_known, f"{node} knows the holders of {name}", GENEROUS_SECONDS)


def sent_bytes(fleet: LocalFleet) -> list[int]:
    return [fleet.ask(node, "status")["sent_bytes"] for node in HOSTS]


def check_directory(name: str, directory: Path) -> None:
    with Reader(name, directory=directory) as reader:
        assert (reader.type, reader.files()["large"]) == ("folder", len(LARGE))
        wanted = [("deep/small", 2, 3), ("deep/empty", 0, 0), ("large", MIB - 5, 5 * MIB), ("large", 3, 4)]
        assert reader.read(wanted) == [FILES[path][at : at + length] for path, at, length in wanted]
        for bad, error in ((("large", len(LARGE), 1), spore.Refused), (("none", 0, 0), spore.NotFound)):
            with pytest.raises(error):
                reader.read([bad])
    with Reader(f"{name}/deep", directory=directory) as reader:
        assert (reader.files(), reader.read([("small", 9, 1)])) == ({"small": 10, "empty": 0}, [b"9"])
    system = SporeFileSystem(directory=directory)
    assert system.ls(f"{name}/deep", detail=False) == [f"{name}/deep/empty", f"{name}/deep/small"]
    assert system.cat_file(f"{name}/large", start=-100) == LARGE[-100:]
    with system.open(f"{name}/large") as file:
        assert b"".join(iter(lambda: file.read(100_000), b"")) == LARGE


@pytest.fixture(name="fleet", scope="module")
def fleet_fixture() -> Iterator[LocalFleet]:
    """Two holders, and a guest, which stores nothing and may read only some names."""
    with running(HOSTS) as fleet:
        enrol(fleet, "g", scope_of(read=["npz/set", "npz/one", "watch/run", "checkpoint/job/*"]))
        fleet.start("g")
        yield fleet


@pytest.mark.main
def test_ranges_of_a_directory_and_of_a_snapshot(fleet: LocalFleet, tmp_path: Path) -> None:
    a, guest, folder = fleet.nodes["a"].folder, fleet.nodes["g"].folder, write_folder(tmp_path / "run", FILES)
    spore.put(folder, kind="npz", name="set", wait=1, directory=a)
    spore.put(b"secret", kind="npz", name="other", directory=a)
    until_known(fleet, "g", "npz/set")
    for directory in (guest, a):
        check_directory("npz/set", directory)
    with pytest.raises(spore.NotFound):
        Reader("npz/other", directory=guest)
    for ranges in ([["large", -1, 1]], [["large", 0]], ["large"], [["large", 0.5, 1]], [["deep", 0, 0]]):
        with pytest.raises(spore.Refused):
            ask(a, "read", name="npz/set", ranges=ranges)

    with (folder / "sparse").open("wb") as file:
        file.seek(2 * MIB)
        file.write(b"end")
    fleet.ask("a", "watch", path=str(folder))
    assert fleet.ask("a", "snapshot", name="run", timeout_seconds=GENEROUS_SECONDS)["durable"]
    until_known(fleet, "g", "watch/run", holders=1)
    check_directory("watch/run", guest)
    first = Reader("watch/run/sparse", directory=guest)
    assert first.read([("", MIB - 1, MIB + 4)]) == [bytes(MIB + 1) + b"end"]
    assert len(first.read([("", at, 1) for at in range(5000)])) == 5000  # more than one request's line holds
    fleet.ask("a", "unwatch", name=str(folder))


def test_ranges_of_a_multi_host_checkpoint_only_once_it_is_whole(fleet: LocalFleet, tmp_path: Path) -> None:
    def share(host: int, files: dict[str, bytes]) -> None:
        folder = write_folder(tmp_path / str(host), files)
        job = {"id": "job", "host": host, "hosts": 2, "ranks": [host], "world": 2, "nodes": []}
        fleet.ask("ab"[host], "share", name=name, path=str(folder), inode=folder.stat().st_ino, job=job, save="1")

    name, a, guest = "checkpoint/job/step-1", fleet.nodes["a"].folder, fleet.nodes["g"].folder
    share(0, {"large": LARGE, "seed": b"0"})
    for path in (name, f"{name}/large"):
        with pytest.raises(spore.SporeError, match="rank 1 of 2 is missing"):
            Reader(path, directory=a)
    share(1, {"deep/small": FILES["deep/small"], "deep/empty": b"", "seed": b"1"})
    fleet.until(lambda: (fleet.where("g", name) or {}).get("copies"), "g knows all parts", GENEROUS_SECONDS)
    check_directory(name, guest)
    reader = Reader(name, directory=guest)
    assert (reader.facts["world"], reader.read([("seed", 0, 1), ("seed~host1", 0, 1)])) == (2, [b"0", b"1"])


def test_content_of_a_holder_that_cannot_be_dialled_is_fetched_once() -> None:
    with running({"a": {"provider": "one", "excluded": True}, "c": {"provider": "two", "address": None}}) as fleet:
        spore.put(LARGE, kind="npz", name="far", directory=fleet.nodes["c"].folder)
        until_known(fleet, "a", "npz/far", holders=1)
        reader = Reader("npz/far", directory=fleet.nodes["a"].folder)
        for at in (5, 2 * MIB, MIB):
            assert reader.read([("", at, 10)]) == [LARGE[at : at + 10]]
        assert fleet.ask("c", "status")["sent_bytes"] == pytest.approx(len(LARGE), rel=0.1)


@pytest.mark.root
def test_another_user_cannot_read_ranges_of_private_files(fleet: LocalFleet, tmp_path: Path) -> None:
    def codes(user: int) -> list[str]:
        os.seteuid(user)  # the kernel records the credentials at connect time
        try:
            agent = Connection(fleet.nodes["a"].folder)
        finally:
            os.seteuid(0)
        with closing(agent):
            requests = [{"name": name, "ranges": [["", 0, 0]]} for name in names]
            return [line.get("code", "") for _, line in agent.pipeline("read", requests) if not line.get("more")]

    owner, names = 54_321, ("watch/mine/key.pt", "checkpoint/checkpoints/key.pt")
    fleet.folder.chmod(0o755)
    for folder in (tmp_path / "mine", fleet.nodes["a"].root / "checkpoints"):
        write_folder(folder, {"key.part": b"private"})
        os.chown(folder / "key.part", owner, owner)
        (folder / "key.part").chmod(0o600)
        (folder / "key.part").rename(folder / "key.pt")
    fleet.ask("a", "watch", path=str(tmp_path / "mine"))
    fleet.until(lambda: codes(0) == ["", ""], "both can be read", GENEROUS_SECONDS)
    assert codes(owner + 1) == ["permission_denied"] * 2
    fleet.ask("a", "unwatch", name=str(tmp_path / "mine"))


def test_a_reader_fetches_little_and_outlives_a_holder(fleet: LocalFleet) -> None:
    a, guest, content = fleet.nodes["a"].folder, fleet.nodes["g"].folder, LARGE[::-1]
    spore.put(content, kind="npz", name="one", wait=1, directory=a)
    until_known(fleet, "g", "npz/one")
    fleet.until(lambda: not any(fleet.ask(node, "risk") for node in HOSTS), "earlier uploads end", GENEROUS_SECONDS)
    reader, before = Reader("npz/one", directory=guest), sum(sent_bytes(fleet))
    scattered, expected = [("", *each) for each in SCATTERED], [content[at : at + size] for at, size in SCATTERED]
    assert reader.read(scattered) == expected
    assert sum(sent_bytes(fleet)) - before == 1500 * len(SCATTERED)

    def deliver(_: int, piece: io.BytesIO) -> None:
        if not pieces:
            assert all(now > then for now, then in zip(sent_bytes(fleet), earlier, strict=True))
            fleet.kill("b")
        pieces.append(piece.getvalue())

    pieces, earlier = list[bytes](), sent_bytes(fleet)
    reader.stream([("", 0, len(content))] * 8, deliver)  # more than the agent reads ahead
    assert pieces == [content] * 8
    assert reader.read(scattered) == expected  # from whole chunks, as no second holder confirms the spans
