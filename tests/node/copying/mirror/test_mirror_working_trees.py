"""Mirrors and fetches of trees as people have them: symlinks, submodules, databases, sparse files and wildcards."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from node.commands.workflows import mirroring
from node.copying.mirror import destination
from node.copying.mirror.addresses import Address
from node.copying.mirror.endpoint import folder
from node.copying.mirror.endpoint.access import READ, WRITE, Access, login_access
from node.copying.mirror.endpoint.channel import Channel
from node.copying.mirror.endpoint.commit import DATABASE_IN_USE
from node.copying.mirror.endpoint.receiver import KEPT_THERE
from node.copying.mirror.endpoint.tree import LINK_LEAVES, LINK_TO_IGNORED, Tree
from tests.support.components.command_line import spore
from tests.support.components.mirrors import far_end, git, mirrored, read, write

MIB = 1 << 20
SHAPES = {
    "file": {"x": b"1"},
    "link": {"x": "nowhere"},
    "folder": {"x/deep/a": b"1"},
    "other link": {"x": "../scratch"},
}
Places = tuple[Path, Path]


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Places:
    monkeypatch.setattr(destination, "RETRY_SECONDS", 0)
    monkeypatch.setattr(mirroring, "connect", lambda *_: far_end())
    monkeypatch.setattr(mirroring, "agent_at", lambda _: None)
    return write(tmp_path / "here", {"a": b"one"}), tmp_path / "there"


def fetch(remote: object, into: Path, *options: str) -> dict[str, Any]:
    done = spore("fetch", f"far:{remote}", into, "--json", *options)
    assert done.stdout, done.stderr
    return dict(json.loads(done.stdout)["destinations"][0])


def reasons(rows: list[dict[str, str]]) -> dict[str, str]:
    return {row["path"]: row["why"] for row in rows}


def following(root: Path, ignored: str = "") -> Tree:
    tree = Tree(str(root), lambda path, _: path == ignored)
    tree.following = lambda target: None
    return tree


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize(("ours", "theirs"), list(permutations(SHAPES, 2)))
def test_a_path_replaced_only_at_the_destination_stays(places: Places, ours: str, theirs: str, whole: bool) -> None:
    here, there = places
    scratch = write(here.parent, {"scratch/deep": None}) / "scratch"
    mirrored(write(here, SHAPES[ours]), there, whole=whole)
    shutil.rmtree(there / "x") if ours == "folder" else (there / "x").unlink()
    write(there, SHAPES[theirs])
    write(here, {"a": b"newer"} | ({"x/deep/new": b"2"} if ours == "folder" else {}))
    outcome = mirrored(here, there, whole=whole).outcome
    assert read(there) == {"a": b"newer", **SHAPES[theirs]}
    assert "x" in outcome.left
    assert set(outcome.left.values()) <= set(KEPT_THERE)
    assert read(scratch) == {"deep": None}
    shutil.rmtree(there / "x") if theirs == "folder" else (there / "x").unlink()
    mirrored(here, there, whole=whole)
    assert read(there) == read(here)


def test_a_mode_changed_only_at_the_destination_stays(places: Places, monkeypatch: pytest.MonkeyPatch) -> None:
    here, there = places
    monkeypatch.setattr("node.copying.mirror.endpoint.source_file.is_settled", lambda _: True)
    mirrored(here, there)
    (there / "a").chmod(0o751)
    assert mirrored(here, there).facts()["state"] == "equal"
    assert (there / "a").stat().st_mode & 0o777 == 0o751


@pytest.mark.costly
def test_git_status_in_a_submodule_causes_no_conflict(places: Places) -> None:
    here, there = places
    for root in (write(here.parent / "lib", {"l.py": b"1"}), here):
        for command in ("init", "add .", "commit -m one"):
            git(root, *command.split())
    git(here, "-c", "protocol.file.allow=always", "submodule", "add", "../lib", "third/lib")
    mirrored(here, there)
    git(there / "third/lib", "status")
    index = ".git/modules/third/lib/index"
    assert (there / index).read_bytes() != (here / index).read_bytes()
    assert mirrored(here, there).outcome[1:] == ({}, {})
    git(write(here / "third/lib", {"l.py": b"2"}), "add", ".")
    assert mirrored(here, there).outcome[1:] == ({}, {})
    assert (there / index).read_bytes() == (here / index).read_bytes()
    indexes = ["a/.git/index", ".git/worktrees/w/index", ".git/modules/a/modules/b/index"]
    others = ["index", ".git/refs/heads/index", ".git/modules/a/refs/heads/index", ".git/modules/a/logs/refs/x/index"]
    assert list(filter(folder.is_git_index, indexes + others)) == indexes


@pytest.mark.costly
@pytest.mark.parametrize("single", [False, True])
def test_only_a_log_in_use_blocks_the_fetch_of_a_database(
    places: Places, single: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = places
    remote, copy = f"{here}/" + "s.db" * single, write(there, {".": None}) / "s.db"
    reader = f"import sqlite3; c = sqlite3.connect('file:{copy}?mode=ro', uri=True); c.execute('select * from t')"
    with closing(sqlite3.connect(here / "s.db", isolation_level=None)) as live:
        live.executescript("pragma journal_mode=wal; create table t(n)")
        fetch(remote, there)
        live.execute("insert into t values (1)")
        command = [sys.executable, "-S", "-u", "-c", f"{reader}; print(); input()"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            monkeypatch.setattr(folder, "has_writer", lambda _: False)  # as for another user's file
            assert reasons(fetch(remote, there)["left_out"]) == {"s.db": DATABASE_IN_USE}
            process.communicate(b"\n")
        assert (there / "s.db-wal").read_bytes() == b""
        write(there, {"s.db-wal": b"frames of a crashed writer"})
        assert reasons(fetch(remote, there)["left_out"]) == {"s.db": DATABASE_IN_USE}
        (here / "s.db").rename(here / "away")
        write(here, {"s.db": b"no database"})
        assert reasons(fetch(remote, there)["left_out"]) == {"s.db": DATABASE_IN_USE}
        (here / "away").rename(here / "s.db")
        write(there, {"s.db-wal": b""})
        assert fetch(remote, there)["state"] == "equal"
    with closing(sqlite3.connect(copy)) as fetched:
        assert fetched.execute("select * from t").fetchall() == [(1,)]


@pytest.mark.parametrize("new_checkout", [False, True])
def test_a_mirror_continues_under_a_new_host_name(
    places: Places, new_checkout: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = places
    monkeypatch.setattr(destination, "this_login", lambda: "me@old")
    mirrored(write(here, {"old": b"gone"}), there)
    if new_checkout:
        shutil.copytree(here.rename(here.with_name("before")), here)
    write(here, {"a": b"newer"}).joinpath("old").unlink()
    monkeypatch.setattr(destination, "this_login", lambda: "you@new")
    assert mirrored(here, there).state == "refused"
    monkeypatch.setattr(destination, "this_login", lambda: "me@new")
    assert mirrored(here, there, login_access()._replace(who="me@other-node")).state == "refused"
    assert mirrored(here, there, dry=True).state == ("refused" if new_checkout else "equal")
    foreseen = mirrored(here, there, dry=True, take_over=new_checkout).outcome.changes
    assert foreseen == {"a": ("changed", 5), "old": ("deleted", 0)}
    kept = mirrored(here, there, take_over=new_checkout).outcome.kept
    assert read(there) == {"a": b"newer"}
    assert {path: (there / saved).read_bytes() for path, saved in kept.items()} == {"a": b"one", "old": b"gone"}


def test_a_mirror_leaves_the_last_inodes(places: Places, monkeypatch: pytest.MonkeyPatch) -> None:
    here, there = places
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, *[10**7] * 3, 1000, 11, 11, 0, 255)))
    (why,) = mirrored(write(here, {"a": b"one", "b": b"two"}), there).outcome.left.values()
    assert "too few inodes" in why


@pytest.mark.costly
def test_a_sparse_file_needs_space_only_for_its_data(places: Places, monkeypatch: pytest.MonkeyPatch) -> None:
    here, there = places
    free = os.statvfs_result((4096, 4096, 10**6, *[(64 + 4) * MIB // 4096] * 2, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: free)
    write(here, {"db": b"head"})
    for name, size in (("db", 8 * MIB), ("db", 12 * MIB + 5), ("moved", 0)):
        if size:
            os.truncate(here / "db", size)
        else:
            (here / "db").rename(here / name)
        assert mirrored(here, there).outcome.left == {}
        assert fetch(f"{there}/", here.parent / "back")["state"] == "equal"
        for copy in (there / name, here.parent / "back" / name):
            assert (copy.stat().st_blocks * 512 < MIB, copy.read_bytes() == (here / name).read_bytes()) == (True, True)
    assert "no space" in mirrored(write(here, {"dense": b"x" * 8 * MIB}), there).outcome.left["dense"]


def test_links_whose_targets_are_not_copied_are_named_or_followed(places: Places) -> None:
    here, there = places
    write(here.parent, {"blobs/1": b"weights", "disk/run/ckpt": b"2", "disk/run/last": "ckpt", "disk/w": "../blobs/1"})
    leaving = {"model": "../blobs/1", "out": str(here.parent / "disk"), "absolute": str(here / "a")}
    write(here, {**leaving, "same": "a", "skipped/b": b"3", "best": "skipped/b"})
    facts = mirrored(Tree(str(here), lambda path, _: path == "skipped"), there).facts()
    assert reasons(facts["warnings"]) == dict.fromkeys(leaving, LINK_LEAVES) | {"best": LINK_TO_IGNORED}
    facts = mirrored(following(here), there).facts()
    assert (facts["state"], facts["warnings"], facts["conflicts"]) == ("equal", [], [])
    followed = {"model": b"weights", "absolute": b"one", "out/run/ckpt": b"2", "out/run/last": "ckpt"}
    expected = {"a": b"one", "same": "a", "skipped/b": b"3", "best": "skipped/b", "out/w": b"weights", **followed}
    assert read(there) == expected

    mirrored(following(here, ignored="out"), there)
    (here.parent / "disk").rename(here.parent / "unmounted")
    write(here, {"loop": ".."})
    assert reasons(mirrored(following(here), there).facts()["left_out"]).keys() == {"out", "loop"}
    assert read(there) == expected


def test_a_fetch_names_dead_links_and_follows_only_into_allowed_paths(
    places: Places, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = places
    far = write(here.parent / "far", {"blobs/1": b"weights", "shut/1": b"private", "model/w": "../blobs/1"})
    done = spore("fetch", f"far:{far}/model", there)
    assert (done.exit_code, f"warning: w: {LINK_LEAVES}" in done.stdout) == (0, True)
    write(far, {"model/outside": str(here / "a"), "model/private": "../shut/1"}).joinpath("shut").chmod(0o700)
    access = Access(str(here / "workspace"), {str(here / "workspace"): WRITE, str(far): READ}, "me@laptop", guest=True)
    monkeypatch.setattr(mirroring, "connect", lambda *_: far_end(access))
    row = fetch(f"{far}/model", there, "--follow-links")
    assert (reasons(row["left_out"]).keys(), row["warnings"]) == ({"outside", "private"}, [])
    assert read(there) == {"model/w": b"weights"}
    assert "is outside" in spore("fetch", f"far:{here.parent}/*/a", there).stderr


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("runs/*/best.pt", {"1/best.pt", "2/best.pt"}),
        ("runs/[2-9]/*.pt", {"2/best.pt"}),
        ("runs/?", {"1/best.pt", "1/log/a", "2/best.pt", "3/other", "x"}),
        ("runs/[3x]/", {"3/other"}),
        ("runs/.*/*", {".hidden/best.pt"}),
        ("odd[1]/", {"a.pt"}),
        ("odd[1]/*.pt", {"a.pt"}),
    ],
)
def test_a_fetch_expands_wildcards_as_a_shell_does(places: Places, pattern: str, expected: set[str]) -> None:
    here, there = places
    names = ["1/best.pt", "1/log/a", "2/best.pt", "3/other", ".hidden/best.pt", "x", "../odd[1]/a.pt", "../odd1/b.pt"]
    write(here / "runs", dict.fromkeys(names, b"1"))
    assert fetch(f"{here}/{pattern}", there)["ignored"] == 0
    assert read(there) == dict.fromkeys(expected, b"1")
    missing = spore("fetch", f"far:{here}/runs/*/none", there / "new")
    assert (missing.exit_code, "nothing matches" in missing.stderr, (there / "new").exists()) == (2, True, False)


@pytest.mark.costly
def test_a_released_endpoint_and_its_ledger_keep_working(
    places: Places, released_code: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = places

    @contextmanager
    def released(*_: object) -> Iterator[Channel]:
        program = "from node.copying.mirror.endpoint.service import main; main()"
        command = [sys.executable, "-E", "-S", "-c", program]
        with subprocess.Popen(command, cwd=released_code, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            yield Channel(process.stdout.fileno(), process.stdin.fileno())

    os.truncate(write(here, {"sparse": b"head", "out/a": b"1", "old": b"2"}) / "sparse", 3 * MIB)
    tree = Tree(str(here))
    tree.scan()
    options = destination.SyncOptions(mirror=True, delete=True)
    sync = destination.DestinationSync(tree, "", Address("far", str(there)), options, released)
    sync.scanned.set()
    sync.once()
    monkeypatch.setattr(mirroring, "connect", released)
    fetch(f"{there}/", here.parent / "back")
    assert read(here.parent / "back") == read(here)

    renamed = f"{destination.this_login()}-renamed"
    monkeypatch.setattr(destination, "this_login", lambda: renamed)
    shutil.rmtree(there / "out")
    (here / "old").unlink()
    mirrored(here, write(there, {"out": "/scratch"}))
    assert read(there).keys() == {"a", "sparse", "out"}


def test_a_file_system_that_reports_no_size_is_not_full(places: Places, monkeypatch: pytest.MonkeyPatch) -> None:
    here, there = places
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((512, 512, 0, 0, 0, 0, 0, 0, 0, 255)))
    assert mirrored(write(here, {"a": b"one"}), there).outcome.left == {}
    assert read(there) == {"a": b"one"}
