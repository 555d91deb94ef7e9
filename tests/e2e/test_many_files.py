"""Tests on real agents that a directory of many files, which is stored as snapshots, behaves like any other."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest
from blake3 import blake3

import spore
from node.demo.local_fleet import LocalFleet
from storage.portable.scan import MANY_FILES
from storage.portable.sources import Archive
from tests.support.agents import GENEROUS_SECONDS, HOSTS, durable, lines, running, started
from tests.support.folders import read_folder, write_folder

pytestmark = pytest.mark.processes
PATH = "checkpoints/set"  # watched, so a replica that the scanner did not recognize would be ingested
NAME = f"checkpoint/{PATH}"
FILES = {f"{k % 7}/{k}.txt": b"%d " % k * 30 for k in range(MANY_FILES)}


def put(fleet: LocalFleet, node: str, source: Path) -> dict:
    options = ("--kind", "checkpoint", "--name", PATH, "--wait", "2", "--json")
    return json.loads(fleet.spore(node, "put", str(source), *options).stdout)


def shows(fleet: LocalFleet, nodes: str, source: Path) -> None:
    for node in nodes:
        command = ["diff", "-rq", source, fleet.nodes[node].root / PATH]

        def is_same(command=command) -> bool:
            return not subprocess.run(command, capture_output=True, check=False).returncode

        fleet.until(is_same, f"{node} has the plain directory", GENEROUS_SECONDS)


def archive_of(fleet: LocalFleet, node: str, name: str, *options: str) -> str:
    done = subprocess.run(fleet.command(node, "get", name, "-o", "-", *options), capture_output=True, check=True)
    return blake3(done.stdout).hexdigest()


def hash_of(source: Path) -> str:
    return blake3(b"".join(Archive(source).blocks())).hexdigest()


def no_faults(fleet: LocalFleet) -> None:
    words = ("Traceback", "not_published", "not_accepted", " lost")
    assert not [line for node in fleet.nodes for line in lines(fleet, node) if any(word in line for word in words)]


def test_a_changed_directory_sends_its_changes_and_outlives_its_machine_and_its_deletion(tmp_path: Path) -> None:
    source = write_folder(tmp_path / "set", FILES | {"large.bin": os.urandom(5 << 20)})
    with running({**HOSTS, "d": {"excluded": True}}, {"kinds": {"checkpoint": {"versions": 2}}}) as fleet:
        first, first_hash = put(fleet, "a", source), hash_of(source)
        assert (first["name"], first["copies"], first["size"]) == (NAME, 3, Archive(source).size)
        assert put(fleet, "a", source) == first
        shows(fleet, "b", source)
        fleet.kill("a")
        fleet.kill("b")
        started(fleet, "a", "b")

        def parts() -> set[Path]:
            return set((fleet.nodes["b"].root / ".spore/versions").rglob("*"))

        before = parts()
        (source / "0/0.txt").write_bytes(b"changed")
        (source / "1/1.txt").unlink()
        second = spore.put(source, kind="checkpoint", name=PATH, wait=2, directory=fleet.nodes["a"].folder)
        assert 0 < sum(path.stat().st_size for path in parts() - before) < 200_000
        assert archive_of(fleet, "d", NAME, "--version", first["digest"]) == first_hash
        (source / "new").write_bytes(b"third")
        third = put(fleet, "a", source)

        def versions() -> list[str]:
            return [row["digest"] for row in fleet.ask("c", "versions", name=NAME)]

        fleet.until(lambda: versions() == [third["digest"], second.digest], "the first is pruned", GENEROUS_SECONDS)
        shows(fleet, "abc", source)
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        assert [(row["name"], row["folder"], row.get("stream")) for row in fleet.rows("b", "ls")] == [
            (NAME, True, True)
        ]
        fleet.kill("a")

        fleet.spore("d", "get", "--newest", "checkpoint/checkpoints/*/", "-o", str(tmp_path / "back"))
        assert read_folder(tmp_path / "back") == read_folder(source)
        assert fleet.spore("d", "get", f"{NAME}/0/0.txt", "-o", "-").stdout == "changed"
        assert len(fleet.rows("d", "contents", name=f"{NAME}/")) == len(FILES) + 1
        fleet.spore("b", "rm", NAME)
        fleet.until(lambda: not any((fleet.nodes[n].root / PATH).exists() for n in "bc"), "deleted", GENEROUS_SECONDS)
        assert not fleet.rows("c", "ls")
        fleet.spore("c", "undelete", NAME)
        assert archive_of(fleet, "c", NAME) == hash_of(source)
        no_faults(fleet)


def test_another_writer_and_an_archive_replace_a_snapshot_without_losing_it(tmp_path: Path) -> None:
    ours, theirs = write_folder(tmp_path / "ours", FILES), write_folder(tmp_path / "theirs", FILES | {"b": b"of b"})
    with running() as fleet:
        put(fleet, "a", ours)
        assert "spore get" in put(fleet, "b", theirs)["replaced"]["message"]
        durable(fleet, "b", f"{NAME}~a")
        assert [row["name"] for row in fleet.ask("b", "where", name=NAME)["set_apart"]] == [f"{NAME}~a"]
        assert archive_of(fleet, "c", f"{NAME}~a") == hash_of(ours)
        shows(fleet, "abc", theirs)

        (ours / "outside").symlink_to(theirs / "b")  # only an archive stores a link's target
        archive = put(fleet, "a", ours)
        assert fleet.ask("a", "where", name=NAME)["blake3"] == hash_of(ours)
        shows(fleet, "abc", ours)
        durable(fleet, "b", f"{NAME}~b")
        assert archive_of(fleet, "c", f"{NAME}~b") == hash_of(theirs)
        assert [row["digest"] for row in fleet.rows("c", "ls", glob=NAME)] == [archive["digest"]]
        assert not list(fleet.nodes["c"].root.glob("peers/**/set*"))

        fleet.spore("b", "put", str(theirs), "--name", "other", "--wait", "2")
        fleet.spore("c", "broadcast", "file/other")
        assert fleet.ask("c", "where", name="file/other")["blake3"] == hash_of(theirs)
        assert all(read_folder(fleet.nodes[node].root / "other") == read_folder(theirs) for node in "ac")
        no_faults(fleet)
