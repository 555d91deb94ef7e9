"""Tests `rm` with patterns, `undelete`, and the overwrite notice of `put`, on one cluster of real agents."""

import json
import os
import pty
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.sources import MANY_FILES
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, holds, plain, running, written
from tests.support.clusters.final_flushes import held_by
from tests.support.clusters.live_databases import CREATE, FILL, NAME, PATH, PLAY, RECREATE, no_faults, shows
from tests.support.components.live_files import dump_of, program

pytestmark = pytest.mark.processes
PAIR = {"a": {}, "b": {"role": "training"}}
WANTED = {"kinds": {"game": {"roles": ["training"], "strategy": "hybrid"}}}


@pytest.fixture(name="fleet", scope="module")
def fleet_fixture() -> Iterator[LocalFleet]:
    with running(HOSTS) as fleet:
        yield fleet


def put(fleet: LocalFleet, name: str, content: bytes) -> str:
    folder = fleet.nodes["a"].folder
    return spore.put(content, kind="npz", name=name, wait=2, timeout=GENEROUS_SECONDS, directory=folder).name


def got(fleet: LocalFleet, node: str, name: str, target: Path) -> Path:
    fleet.until(lambda: fleet.where(node, name), f"{node} knows {name}", GENEROUS_SECONDS)
    fleet.spore(node, "get", name, "-o", str(target))
    return target


def printed(fleet: LocalFleet, node: str, *arguments: str) -> Any:
    return json.loads(fleet.spore(node, *arguments, "--json").stdout)


def names(fleet: LocalFleet, glob: str) -> list[str]:
    return [row["name"] for row in fleet.rows("a", "ls", glob=glob)]


def in_trash(fleet: LocalFleet, node: str, content: bytes) -> Path:
    def found() -> Path | None:
        files = (fleet.nodes[node].root / ".spore/trash").glob(f"*-{len(content) + 4096}-*[0-9a-f]")
        return next((each for each in files if each.read_bytes() == content), None)

    path: Path = fleet.until(found, f"{node} has the file in its trash", GENEROUS_SECONDS)
    return path


@pytest.mark.ci
def test_an_expired_own_file_is_restored_from_the_only_intact_copy(fleet: LocalFleet) -> None:
    content, name = os.urandom(2 << 20), "model/models/best.pth"
    own = written(fleet, "a", "models/best.pth", content)
    for node in "bc":
        holds(fleet, node, "models/best.pth", content)
    assert printed(fleet, "c", "rm", "--expire", "0", "model/*") == {"removed": 1, "refused": []}
    copies = {node: in_trash(fleet, node, content) for node in "abc"}
    assert not own.exists()
    [row] = printed(fleet, "c", "undelete", "--list", "model/")
    assert (row["name"], row["reason"], row["nodes"]) == (name, "deleted", ["a", "b", "c"])
    copies["c"].unlink()
    for node in "ab":
        copies[node].write_bytes(bytes(len(content)))
    refused = fleet.spore("c", "undelete", name, check=False)
    assert (refused.returncode, refused.stdout.count("is damaged"), names(fleet, name)) == (1, 2, [])
    copies["b"].write_bytes(content)
    assert printed(fleet, "c", "undelete", name)[0]["restored_as"] == name
    holds(fleet, "a", "models/best.pth", content)
    assert printed(fleet, "c", "undelete", "--list", name) == []


@pytest.mark.main
def test_a_directory_and_another_nodes_database_are_restored(fleet: LocalFleet, tmp_path: Path) -> None:
    (tmp_path / "step-1").mkdir()
    (tmp_path / "step-1/weights").write_bytes(weights := os.urandom(3 << 20))
    fleet.spore("a", "put", str(tmp_path / "step-1"), "--kind", "checkpoint", "--wait", "2")
    with closing(sqlite3.connect(tmp_path / "g.db")) as database:
        database.executescript("CREATE TABLE games (id); INSERT INTO games VALUES (7);")
    fleet.spore("a", "put", str(tmp_path / "g.db"), "--kind", "game", "--wait", "2")
    assert printed(fleet, "b", "rm", "--dry-run", "--expire", "0", "s*")["would_remove"] == []
    assert printed(fleet, "b", "rm", "--yes", "[cg]*")["removed"] == 2
    root = fleet.nodes["a"].root
    fleet.until(lambda: not (root / "step-1").exists(), "the directory is deleted", GENEROUS_SECONDS)
    fleet.until(lambda: not fleet.rows("c", "ls", glob="[cg]*"), "c hears of both deletions", GENEROUS_SECONDS)
    restored = printed(fleet, "c", "undelete", "[cg]*")
    assert sorted(row["restored_as"] for row in restored) == ["checkpoint/step-1", "game/a/g.db"]
    assert (got(fleet, "b", "checkpoint/step-1", tmp_path / "back") / "weights").read_bytes() == weights
    assert got(fleet, "a", "game/a/g.db", tmp_path / "back.db").read_bytes() == (tmp_path / "g.db").read_bytes()
    for name in ("checkpoint/step-1", "game/a/g.db"):
        durable(fleet, "c", name)


@pytest.mark.main
def test_rm_takes_globs_and_prefixes_and_undelete_works_at_once(fleet: LocalFleet) -> None:
    everything = [put(fleet, name, b"identical") for name in ("run/a1", "run/a[1]", "run/b", "run2/a")]
    dry = printed(fleet, "a", "rm", "--dry-run", "npz/run/")
    assert [row["name"] for row in dry["would_remove"]] == everything[:3]
    for pattern in ("npz/run", "npz/none*", "npz//", ""):
        assert fleet.spore("a", "rm", pattern, check=False).returncode == 1
    assert names(fleet, "npz/run*") == everything
    assert [fleet.spore("a", "rm", "npz/run/a[1]", check=False).returncode for _ in range(2)] == [0, 1]
    assert printed(fleet, "a", "rm", "npz/run/")["removed"] == 2
    assert names(fleet, "npz/run*") == everything[3:]
    assert len(fleet.rows("a", "undelete", pattern="npz/run/")) == 4
    assert names(fleet, "npz/run*") == everything
    stale = fleet.ask("a", "rm_listed", artifacts=[["npz/run/b", "00" * 32, False]])
    assert (stale["removed"], names(fleet, "npz/run*")) == (0, everything)


@pytest.mark.main
def test_undelete_restores_the_rest_and_names_what_no_trash_has(fleet: LocalFleet) -> None:
    contents = {name: os.urandom((200 + count) * 4096) for count, name in enumerate(("lost", "kept"))}
    lost, kept = (put(fleet, f"steps/{name}", content) for name, content in contents.items())
    assert printed(fleet, "a", "rm", "npz/steps/")["removed"] == 2
    for node in "abc":
        in_trash(fleet, node, contents["lost"]).unlink()
    done = fleet.spore("b", "undelete", "npz/steps/", "--json", check=False)
    assert {row["name"]: bool(row["error"]) for row in json.loads(done.stdout)} == {kept: False, lost: True}
    assert done.returncode == 1


def test_a_holders_plain_files_replace_the_parts_that_have_left_the_trash() -> None:
    with running(PAIR, WANTED, min_copies=1) as fleet:
        replicas = fleet.nodes["b"].root / "peers/a/games"
        with program(fleet.nodes["a"].root / PATH) as writer:
            writer.path.parent.mkdir()
            for statements in (f"{CREATE}; {FILL}", RECREATE):
                writer.run(statements)
                assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
                shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
            fleet.until(lambda: len([*replicas.glob("*.db")]) == 2, "b has the earlier rows", GENEROUS_SECONDS)
            fleet.kill("a")

        def dumps() -> dict[Path, str]:
            return {path: dump_of(path) for path in replicas.glob("*.db")}

        before = dumps()
        fleet.spore("b", "rm", "game/*", "--yes")
        fleet.until(lambda: not any(replicas.glob("*.db")), "the replicas are deleted", GENEROUS_SECONDS)
        assert len(printed(fleet, "b", "undelete", "--list")) == 2
        for part in fleet.nodes["b"].root.glob(".spore/trash/*-part-*"):
            part.unlink()
        assert [row["older"] for row in printed(fleet, "b", "undelete", "*")] == [False, False]
        fleet.until(lambda: dumps() == before, "both databases are back", GENEROUS_SECONDS)


def test_a_writer_continues_its_restored_database() -> None:
    with (
        running(PAIR, WANTED, min_copies=1) as fleet,
        program(fleet.nodes["a"].root / PATH) as writer,
    ):
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL}")
        shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
        fleet.spore("b", "rm", NAME)
        [restored] = printed(fleet, "b", "undelete", NAME)
        durable(fleet, "a", NAME)
        writer.run(PLAY)
        shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        assert (restored["restored_as"], names(fleet, "*")) == (NAME, [NAME])
        no_faults(fleet)


def test_expire_and_its_dry_run_keep_the_newest_checkpoint(fleet: LocalFleet) -> None:
    folder, glob = fleet.nodes["a"].folder, "checkpoint/series/*"
    old, newest = (
        spore.put(os.urandom(10), kind="checkpoint", name=f"series/step-{step}.pt", wait=2, directory=folder).name
        for step in (1, 2)
    )
    assert [row["name"] for row in printed(fleet, "a", "rm", "-n", "--expire", "0", glob)["would_remove"]] == [old]
    assert printed(fleet, "a", "rm", "--expire", "0", glob) == {"removed": 1, "refused": [], "kept": [newest]}
    assert printed(fleet, "a", "rm", glob)["removed"] == 1


@pytest.mark.parametrize("options", [(), ("--expire", "0")])
def test_rm_asks_on_a_terminal(fleet: LocalFleet, options: tuple[str, ...]) -> None:
    def answered(answer: bytes, *more: str) -> tuple[int, bool]:
        ours, theirs = pty.openpty()
        with open(ours, "r+b", buffering=0) as terminal, open(theirs, "r+b", buffering=0) as other:
            terminal.write(answer)
            command = fleet.command("a", "rm", "npz/asked/*", *options, *more)
            done = subprocess.run(command, stdin=other, stdout=other, stderr=other, timeout=90, check=False)
            return done.returncode, b"Delete 2 artifacts" in terminal.read(65_536)

    both = [put(fleet, f"asked/{count}", os.urandom(10)) for count in range(2)]
    assert (answered(b"\n"), names(fleet, "npz/asked/*")) == ((1, True), both)
    assert (answered(b"y\n"), names(fleet, "npz/asked/*")) == ((0, True), [])
    both = [put(fleet, f"asked/{count}", os.urandom(10)) for count in range(2)]
    assert (answered(b"\n", "--yes"), names(fleet, "npz/asked/*")) == ((0, False), [])


@pytest.mark.main
def test_a_put_from_another_path_needs_a_name(fleet: LocalFleet, tmp_path: Path) -> None:
    def put_from(run: str, content: bytes, *options: str, node: str = "a") -> subprocess.CompletedProcess[str]:
        (tmp_path / run).mkdir(exist_ok=True)
        (tmp_path / run / "results.npz").write_bytes(content)
        source = str(tmp_path / run / "results.npz")
        return fleet.spore(node, "put", source, "--kind", "npz", "--wait", "2", *options, check=False)

    name, first, second = "npz/results.npz", os.urandom(100 * 4096), os.urandom(101 * 4096)
    accepted = [put_from("A", b"draft", node="b"), put_from("A", first), put_from("B", first)]
    assert [(each.returncode, each.stderr) for each in accepted] == [(0, "")] * 3
    for refused in (put_from("B", b"small"), put_from("B", second, node="b")):
        assert (refused.returncode, "--name" in refused.stderr) == (2, True)
    with pytest.raises(spore.SporeError, match="name= in Python"):
        spore.put(tmp_path / "B/results.npz", kind="npz", directory=fleet.nodes["a"].folder)
    assert durable(fleet, "b", name)["blake3"] == plain(first)
    assert plain(second) not in held_by(fleet, "a") | held_by(fleet, "b")

    assert put_from("B", second, "--name", "results.npz").returncode == 0
    assert durable(fleet, "b", name)["blake3"] == plain(second)
    in_trash(fleet, "b", first)


@pytest.mark.parametrize("count", [2, MANY_FILES])
def test_a_directory_from_another_path_needs_a_name(fleet: LocalFleet, tmp_path: Path, count: int) -> None:
    name, node = f"set-{count}", fleet.nodes["a"].folder
    for run in "AB":
        (tmp_path / run / name).mkdir(parents=True)
        for number in range(count):
            (tmp_path / run / name / str(number)).write_text(run)
    spore.put(tmp_path / "A" / name, directory=node)
    (tmp_path / "A" / name / "0").write_text("changed")
    spore.put(tmp_path / "A" / name, directory=node)
    assert "--name" in fleet.spore("a", "put", str(tmp_path / "B" / name), check=False).stderr
    with pytest.raises(spore.SporeError, match="name= in Python"):
        spore.put(tmp_path / "B" / name, directory=node)
    spore.put(tmp_path / "B" / name, name=name, directory=node)


def test_a_small_put_that_never_left_the_wal_can_be_restored(tmp_path: Path) -> None:
    with running(HOSTS, only=("a",)) as alone:
        name = spore.put(b"small", kind="npz", name="small", directory=alone.nodes["a"].folder).name
        alone.ask("a", "rm", name=name)
        alone.until(lambda: not alone.ask("a", "status")["wal"]["entries"], "the log is empty", GENEROUS_SECONDS)
        assert "the trash of b was not searched: it is down" in alone.spore("a", "undelete", name).stderr
        assert got(alone, "a", name, tmp_path / "back").read_bytes() == b"small"
        holds(alone, "a", "small", b"small")  # although it has no copies yet
