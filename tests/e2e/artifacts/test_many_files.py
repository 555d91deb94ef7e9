"""Tests on real agents that a directory of many files, which is stored as snapshots, behaves like any other."""

import json
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import spore
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.sources import Archive
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, lines, running, started
from tests.support.clusters.guests import enrol, scope_of
from tests.support.clusters.many_files import FILES, NAME, PATH, archive_of, hash_of, knows, saved
from tests.support.disks.folders import read_folder, write_folder
from tests.support.lengths import scaled

pytestmark = pytest.mark.processes


def put(fleet: LocalFleet, node: str, source: Path) -> dict:
    options = ("--kind", "checkpoint", "--name", PATH, "--wait", "2", "--json")
    return json.loads(fleet.spore(node, "put", str(source), *options).stdout)


def versions(fleet: LocalFleet, node: str, name: str = NAME) -> list[str]:
    return [row["digest"] for row in fleet.ask(node, "versions", name=name)]


def wait_for_trash(fleet: LocalFleet, node: str) -> None:
    def has_it() -> bool:
        return any(node in row["nodes"] for row in fleet.rows(node, "trash", pattern=NAME)[:-1])

    fleet.until(has_it, f"the trash of {node} has it", GENEROUS_SECONDS)


def shows(fleet: LocalFleet, nodes: str, source: Path, path: str = PATH) -> None:
    for node in nodes:
        command = ["diff", "-rq", source, fleet.nodes[node].root / path]

        def is_same(command=command) -> bool:
            return not subprocess.run(command, capture_output=True, check=False).returncode

        fleet.until(is_same, f"{node} has the plain directory", GENEROUS_SECONDS)


def no_faults(fleet: LocalFleet) -> None:
    words = ("Traceback", "not_published", "not_accepted", "ERROR lost")
    assert not [line for node in fleet.nodes for line in lines(fleet, node) if any(word in line for word in words)]


@pytest.mark.main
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
        knows(fleet, "d", second.digest)
        assert archive_of(fleet, "d", NAME, "--version", first["digest"]) == first_hash
        (source / "new").write_bytes(b"third")
        third = put(fleet, "a", source)
        kept = [third["digest"], second.digest]
        fleet.until(lambda: versions(fleet, "c") == kept, "the first is pruned", GENEROUS_SECONDS)
        shows(fleet, "abc", source)
        for node in "ab":  # what is left of a replica must not become the newest version
            shutil.rmtree(fleet.nodes[node].root / PATH / "3")
            assert fleet.ask(node, "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        assert [(row["name"], row["folder"], row.get("stream")) for row in fleet.rows("b", "ls")] == [
            (NAME, True, True)
        ]
        knows(fleet, "d", third["digest"])
        fleet.kill("a")

        fleet.spore("d", "get", "--newest", "checkpoint/checkpoints/*/", "-o", str(tmp_path / "back"))
        assert read_folder(tmp_path / "back") == read_folder(source)
        assert fleet.spore("d", "get", f"{NAME}/0/0.txt", "-o", "-").stdout == "changed"
        assert len(fleet.rows("d", "contents", name=f"{NAME}/")) == len(FILES) + 1
        fleet.spore("b", "rm", NAME)
        fleet.until(lambda: not any((fleet.nodes[n].root / PATH).exists() for n in "bc"), "deleted", GENEROUS_SECONDS)
        fleet.until(lambda: not fleet.rows("c", "ls"), "c lists nothing", GENEROUS_SECONDS)
        wait_for_trash(fleet, "c")
        fleet.spore("c", "undelete", NAME)
        assert archive_of(fleet, "c", NAME) == hash_of(source)

        fleet.ask("c", "rm", name=NAME)
        wait_for_trash(fleet, "c")
        (source / "new").write_bytes(b"fourth")
        fourth = saved(fleet, "c", source, wait=1)
        assert [row["restored_as"].partition("-")[0] for row in fleet.rows("c", "undelete", pattern=NAME)[:-1]] == [
            f"{NAME}~restored"
        ]
        assert fleet.ask("c", "where", name=NAME)["digest"] == fourth
        no_faults(fleet)


def test_undelete_restores_a_superseded_version(tmp_path: Path) -> None:
    source = write_folder(tmp_path / "set", FILES)
    with running(HOSTS, {"kinds": {"checkpoint": {"versions": 1}}}) as fleet:
        first = put(fleet, "a", source)["digest"]
        first_hash = hash_of(source)
        shows(fleet, "b", source)
        (source / "new").write_bytes(b"second")
        second = put(fleet, "a", source)["digest"]
        shows(fleet, "b", source)
        fleet.until(lambda: versions(fleet, "b") == [second], "the first version is retired", GENEROUS_SECONDS)
        [offered] = fleet.until(lambda: fleet.rows("b", "trash", pattern=NAME)[:-1], "it is listed", GENEROUS_SECONDS)
        assert (offered["digest"], offered["reason"], offered["folder"]) == (first, "superseded", True)
        beside = fleet.rows("b", "undelete", pattern=NAME)[0]["restored_as"]
        assert (archive_of(fleet, "b", beside), versions(fleet, "b")[0]) == (first_hash, second)
        fleet.spore("b", "undelete", NAME, "--version", first, "--replace")
        (source / "new").unlink()
        shows(fleet, "abc", source)
        knows(fleet, "a", first)
        no_faults(fleet)


@pytest.mark.main
def test_another_writer_and_an_archive_replace_a_snapshot_without_losing_it(tmp_path: Path) -> None:
    ours, theirs = write_folder(tmp_path / "ours", FILES), write_folder(tmp_path / "theirs", FILES | {"b": b"of b"})
    with running() as fleet:
        put(fleet, "a", ours)
        put(fleet, "b", theirs)
        knows(fleet, "c", durable(fleet, "b", f"{NAME}~a")["digest"], f"{NAME}~a")
        assert fleet.ask("b", "status")["set_apart"] == {"artifacts": 1, "bytes": Archive(ours).size}
        assert fleet.ask("b", "where", name=NAME)["set_apart"] == [
            {"name": f"{NAME}~a", "size": Archive(ours).size, "origin": "a"}
        ]
        assert archive_of(fleet, "c", f"{NAME}~a") == hash_of(ours)
        shows(fleet, "abc", theirs)

        def replaced_again(content: bytes) -> str:
            (ours / "a").write_bytes(content)
            digest = saved(fleet, "a", ours)
            if content == b"after rm":
                fleet.ask("b", "rm", name=f"{NAME}~a")
            saved(fleet, "b", theirs)
            return digest

        for content in (b"newer", b"after rm"):  # the conflict copy is the writer's last snapshot, and no other
            last = [replaced_again(content)]
            fleet.until(lambda last=last: versions(fleet, "b", f"{NAME}~a") == last, "one is kept", GENEROUS_SECONDS)

        fleet.ask("c", "pin", name=NAME, node="c", pinned=True)
        (ours / "outside").symlink_to(theirs / "b")  # only an archive stores a link's target
        archive = put(fleet, "a", ours)
        assert "symlink" in archive["why_archive"]
        assert fleet.ask("a", "where", name=NAME)["blake3"] == hash_of(ours)
        shows(fleet, "abc", ours)
        newest = versions(fleet, "b")[1]  # b also has an earlier conflict copy, from before its last put
        knows(fleet, "c", newest, f"{NAME}~b")
        assert archive_of(fleet, "c", f"{NAME}~b") == hash_of(theirs)
        assert [row["digest"] for row in fleet.rows("c", "ls", glob=NAME)] == [archive["digest"]]
        fleet.until(lambda: fleet.ask("c", "plan", name=NAME)["pinned"] == ["c"], "it is pinned", GENEROUS_SECONDS)
        assert not list(fleet.nodes["c"].root.glob("peers/**/set*"))

        fleet.spore("b", "put", str(theirs), "--name", "other", "--wait", "2")
        shows(fleet, "abc", theirs, "other")
        shutil.rmtree(fleet.nodes["c"].root / "other/3")
        assert not fleet.ask("c", "here", name="file/other")["set_aside"]
        fleet.spore("c", "broadcast", "file/other")
        assert fleet.ask("c", "where", name="file/other")["blake3"] == hash_of(theirs)
        shows(fleet, "ac", theirs, "other")
        no_faults(fleet)


@pytest.mark.slow
def test_a_guest_reads_a_snapshot_and_a_root_that_becomes_shared_gets_archives(tmp_path: Path) -> None:
    source = write_folder(tmp_path / "set", FILES)
    with running(min_copies=1) as fleet:
        first = saved(fleet, "a", source, wait=1)
        enrol(fleet, "g", scope_of(read=[NAME]))
        fleet.start("g")
        knows(fleet, "g", first)
        assert archive_of(fleet, "g", NAME) == hash_of(source)
        with pytest.raises(CommandError, match="g is a guest"):
            fleet.ask("g", "here", name=NAME)
        assert (versions(fleet, "g"), fleet.ask("g", "risk")) == ([first], [])
        fleet.kill("g")
        for node in "bc":
            fleet.ask("a", "pin", name=NAME, node=node, pinned=True)
        shows(fleet, "bc", source)

        enrol(fleet, "d", None)
        fleet.nodes["d"].root.symlink_to(fleet.nodes["c"].root)
        started(fleet, "d")
        (source / "0/0.txt").unlink()  # so that each file of the archive is also in the replica's note
        knows(fleet, "d", saved(fleet, "a", source, wait=1))
        assert fleet.ask("a", "where", name=NAME)["blake3"] == hash_of(source)
        fleet.ask("a", "pin", name=f"{NAME}/", node="c", pinned=True)
        notes = fleet.nodes["c"].root / ".spore/directories"
        fleet.until(lambda: not any(notes.iterdir()), "the replica has given way", GENEROUS_SECONDS)
        shows(fleet, "c", source)
        no_faults(fleet)


@pytest.mark.release("kills")
@pytest.mark.soak
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("kept", [1, 4])
def test_acknowledged_snapshots_survive_kills_at_random_moments(tmp_path: Path, kept: int) -> None:
    rounds, seed = scaled(60), int(os.environ.get("SEED", "1"))
    chance, source = random.Random(seed + kept), write_folder(tmp_path / "set", FILES)
    states: list[str] = []  # the archive's hash at each attempt
    acknowledged: dict[int, str] = {}  # digests, by attempt
    with running(sections={"kinds": {"checkpoint": {"versions": kept}}}) as fleet, ThreadPoolExecutor(1) as thread:
        for attempt in range(rounds):
            for path in chance.sample(sorted(FILES), chance.choice([1, 20, 400])):
                (source / path).write_bytes(chance.randbytes(chance.choice([0, 100, 30_000])))
            (source / "attempt").write_text(str(attempt))
            states.append(hash_of(source))
            putting = thread.submit(saved, fleet, "a", source, chance.choice([0, 2]))
            time.sleep(chance.random() ** 2 * 2)
            victims = chance.sample("abc", chance.choice([1, 1, 2, 3]))
            for node in victims:
                fleet.kill(node)
            started(fleet, *victims)
            with suppress(spore.SporeError):
                acknowledged[attempt] = putting.result()
            require_intact(fleet, chance.choice("abc"), states, acknowledged, kept)
        (source / "attempt").write_text("last")  # after a restart, only a new snapshot prunes
        saved(fleet, "a", source)
        shows(fleet, "abc", source)
        fleet.until(lambda: len(versions(fleet, "b")) <= kept, "old snapshots are pruned", GENEROUS_SECONDS)
        for node in "abc":
            assert fleet.ask(node, "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
            assert [(row["name"], row.get("stream")) for row in fleet.rows(node, "ls")] == [(NAME, True)]
            assert not (fleet.nodes[node].root / "peers").exists()
            assert not [line for line in lines(fleet, node) if "Traceback" in line]


def require_intact(fleet: LocalFleet, node: str, states: list[str], acknowledged: dict[int, str], kept: int) -> None:
    """Check the acknowledged snapshots that later attempts cannot have displaced, and the newest version."""
    if not acknowledged:
        return
    newest = durable(fleet, "a", NAME)
    assert newest.get("stream"), "a replica was ingested"
    fleet.until(lambda: (fleet.where(node, NAME) or {}).get("digest") == newest["digest"], "known", GENEROUS_SECONDS)
    assert archive_of(fleet, node, NAME) in states[max(acknowledged) :]
    for attempt in acknowledged.keys() & range(len(states) - kept, len(states)):
        assert archive_of(fleet, node, NAME, "--version", acknowledged[attempt]) == states[attempt]


def test_a_snapshot_that_is_named_latest_does_not_mean_a_newer_sibling(tmp_path: Path) -> None:
    with running({"a": {}}) as fleet:
        directory = fleet.nodes["a"].folder
        for name, files in (("latest", FILES), ("other", {"weights": b"other"})):
            spore.put(
                write_folder(tmp_path / name, files), kind="file", name=f"set/{name}", wait=0, directory=directory
            )
        assert fleet.ask("a", "where", name="file/set/latest")["stream"]
        assert archive_of(fleet, "a", "file/set/latest") == hash_of(tmp_path / "latest")
