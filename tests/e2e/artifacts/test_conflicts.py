"""Tests real agents with names that several nodes write, and with user files that spore does not manage."""

import os
from collections.abc import Iterator

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, durable, holds, plain, running, written
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running() as made:
        yield made


def put(fleet: LocalFleet, node: str, name: str, content: bytes, kind: str = "checkpoint") -> None:
    """Put a file from outside the root and wait for a remote copy, as the README shows."""
    given = fleet.folder / "given"
    given.write_bytes(content)
    fleet.spore(node, "put", str(given), "--kind", kind, "--name", name, "--wait", "1", "--timeout", "60")


@pytest.mark.ci
def test_two_runs_with_one_name_keep_their_own_files_and_both_can_be_fetched(fleet: LocalFleet) -> None:
    path, name = "models/policy.pth", "model/models/policy.pth"
    last = {}
    for number in range(3):
        for node in ("a", "b"):
            last[node] = b"%d of %s" % (number, node.encode()) * 9_000
            written(fleet, node, path, last[node])
            durable(fleet, "c", name, plain(last[node]))
    for node, content in last.items():
        assert (fleet.nodes[node].root / path).read_bytes() == content
    holds(fleet, "c", path, last["b"])
    apart = {each["origin"]: each["name"] for each in fleet.ask("c", "where", name=name)["set_apart"]}
    assert apart["a"] == f"{name}~a"
    got = fleet.folder / "got"
    for found, content in ((name, last["b"]), (apart["a"], last["a"])):
        fleet.spore("c", "get", found, "-o", str(got))
        assert got.read_bytes() == content
    assert f"spore rm '{name}~a'" in fleet.spore("c", "where", name).stdout
    assert f"{name}~a" in fleet.spore("c", "ls", "*policy.pth").stdout
    fleet.until(lambda: fleet.ask("a", "status")["set_apart"]["artifacts"], "a has heard it too", GENEROUS_SECONDS)
    fleet.until(lambda: fleet.ask("a", "status")["behind"]["paths"] == [path], "a says so", GENEROUS_SECONDS)
    assert f"spore get {name} --here" in fleet.spore("a", "status").stdout


@pytest.mark.main
def test_a_put_on_another_node_does_not_touch_unmanaged_files(fleet: LocalFleet) -> None:
    root = fleet.nodes["a"].root
    mine = {path: os.urandom(40) for path in ("results.npz", "src/util.py", ".env")}
    for path, content in mine.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content)
    before = {path: os.stat(root / path) for path in mine}
    theirs = {path: os.urandom(50) for path in mine}
    for path, content in theirs.items():
        put(fleet, "b", path, content)
        holds(fleet, "a", f"peers/checkpoint/{path}", content)
    for path, content in mine.items():
        assert (root / path).read_bytes() == content
        assert os.stat(root / path).st_ino == before[path].st_ino
    assert not [found for node in ("b", "c") for found in copies_below(fleet, node, *mine.values())]


def test_get_here_fetches_the_newest_version_and_keeps_the_existing_file(fleet: LocalFleet) -> None:
    own, theirs = os.urandom(70), os.urandom(80)
    target = fleet.nodes["c"].root / "notes.txt"
    target.write_bytes(own)
    put(fleet, "b", "notes.txt", theirs)
    durable(fleet, "c", "checkpoint/notes.txt")  # the one copy that `put` waits for may be on a
    said = fleet.spore("c", "get", "checkpoint/notes.txt", "--here").stdout
    assert target.read_bytes() == theirs
    assert "kept as checkpoint/notes.txt~c" in said
    durable(fleet, "a", "checkpoint/notes.txt~c", plain(own))
    newer = os.urandom(90)
    put(fleet, "b", "notes.txt", newer)
    holds(fleet, "c", "notes.txt", newer)


def test_get_here_keeps_an_unrecorded_file_as_a_conflict_copy_and_refuses_to_replace_an_open_one(
    fleet: LocalFleet,
) -> None:
    own, theirs, name = os.urandom(70_000), os.urandom(80), "checkpoint/checkpoints/here"
    target = written(fleet, "c", "checkpoints/here", own)
    durable(fleet, "c", name, plain(own))
    put(fleet, "b", "checkpoints/here", theirs)
    durable(fleet, "c", f"{name}~c", plain(own))
    fleet.spore("c", "rm", f"{name}~c")
    fleet.until(lambda: not fleet.where("c", f"{name}~c"), "it is deleted", GENEROUS_SECONDS)
    with target.open("ab"):
        refused = fleet.spore("c", "get", name, "--here", check=False)
        assert refused.returncode
        assert printed_code(refused.stderr) == "file_in_use"
    assert target.read_bytes() == own
    assert f"kept as {name}~c" in fleet.spore("c", "get", name, "--here").stdout
    assert target.read_bytes() == theirs
    durable(fleet, "a", f"{name}~c", plain(own))


def test_rm_keeps_files_that_other_nodes_wrote_and_reports_them(fleet: LocalFleet) -> None:
    first, second = os.urandom(100), os.urandom(110)
    put(fleet, "a", "shared.bin", first)
    durable(fleet, "b", "checkpoint/shared.bin")  # the one copy that `put` waits for may be on c
    put(fleet, "b", "shared.bin", second)
    said = fleet.spore("b", "rm", "checkpoint/shared.bin").stdout
    assert "checkpoint/shared.bin~a" in said
    durable(fleet, "c", "checkpoint/shared.bin~a", plain(first))


@pytest.mark.parametrize("size", [100, 200_000])  # one is stored in the WAL, the other as a private copy
def test_touching_a_file_does_not_supersede_a_newer_version_from_another_node(size: int) -> None:
    path, name = "models/touched.pth", "model/models/touched.pth"
    first, older, newer = b"b's own, so that it is no copy", b"a" * size, b"b" * size
    with running() as fleet:
        for writer, asked, content in (("b", "a", first), ("a", "b", older), ("b", "a", newer)):
            written(fleet, writer, path, content)
            durable(fleet, asked, name, plain(content))
        file = fleet.nodes["a"].root / path
        file.write_bytes(older)
        fleet.spore("a", "safe", "--deadline", str(GENEROUS_SECONDS))
        assert fleet.ask("a", "where", name=name)["blake3"] == plain(newer)
        assert file.read_bytes() == older
