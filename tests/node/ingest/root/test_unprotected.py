"""Tests that unprotected files are listed with a reason and with globs that would protect them."""

import asyncio
import errno
import os
import sqlite3
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from node.agent.api.handlers.unprotected import kind_lines
from node.base.files.stability import FileIdentity
from node.config import parse_fleet
from node.ingest.root import scan, unmatched, unprotected
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.exemptions import Exemptions
from node.ingest.root.patterns import KindPatterns
from node.ingest.root.unmatched import Count
from node.ingest.root.unprotected import Group
from node.ingest.root.watcher import Watcher
from protocol.errors import Code
from tests.support.components.watched_folders import Agent, agent_fixture, root_fixture, until, watching  # noqa: F401 - fixtures

TICK_SECONDS = 0.02  # longer than the timestamp granularity of local file systems
HOSTS = "cluster: fleet\nhosts: {a: {issuer: true}}\n"


def written(root: Path, *paths: str, size: int = 10) -> None:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(bytes(size))


def told(root: Path, agent: Agent, meanwhile: Callable[[Watcher], Awaitable[None]] | None = None) -> list[Group]:
    """Return the unprotected files after a scan and after `meanwhile` has run."""
    found: list[Group] = []

    async def story() -> None:
        async with watching(root, agent) as watcher:
            if meanwhile is not None:
                await meanwhile(watcher)
            found.extend((await watcher.unprotected.now(watcher.rescan)).groups)

    asyncio.run(story())
    return sorted(found, key=lambda group: group.example)


def summed(groups: Sequence[Group]) -> list[tuple[str, str, int, int]]:
    return [(group.example, group.reason, group.files, group.size_bytes) for group in groups]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lift the time limit of a refresh, which a busy machine could exceed."""
    monkeypatch.setattr("node.ingest.root.unprotected.REFRESH_SECONDS_MAX", 60.0)


def test_only_unmatched_files_are_listed_grouped_by_directory(root: Path, agent: Agent) -> None:
    written(root, "runs/a/log.txt", "runs/b/log.txt", "models/best.pth", "models/best.json", "notes")
    groups = told(root, agent)
    assert summed(groups) == [
        ("models/best.json", "no kind", 1, 10),
        ("notes", "no kind", 1, 10),
        ("runs/a/log.txt", "no kind", 2, 20),
    ]
    assert [(group.folder, group.whole) for group in groups] == [("models", False), ("", False), ("runs", True)]
    assert {group.why.code for group in groups} == {Code.NO_MATCHING_KIND}


def test_spores_own_files_and_replicas_are_not_listed(root: Path, agent: Agent) -> None:
    written(root, ".spore/versions/x", "peers/b/models/x.pth", "published/elsewhere.bin", "own.bin")
    agent.known["published/elsewhere.bin"] = FileIdentity.of((root / "published/elsewhere.bin").stat())
    assert summed(told(root, agent)) == [("own.bin", "no kind", 1, 10)]


@pytest.mark.parametrize("neighbor", ["none", "file", "directory", "put directory", "replica", "replicas", "siblings"])
def test_only_a_directory_without_protected_files_may_be_moved(root: Path, agent: Agent, neighbor: str) -> None:
    written(root, "sets/new/a.dat")
    folders = {"sets": ["sets/old/*"]} if neighbor == "directory" else {}
    matcher = CheckpointMatcher(str(root), folders, replica_folders=("sets/old/",) * (neighbor == "replicas"))
    matcher.is_kept = lambda folder: neighbor == "put directory" and folder == "sets/old"
    globs = {"sets": ["sets/old/**"]} if neighbor in ("file", "siblings") else {"model": ["models/*"]}
    if neighbor != "none":
        written(root, "sets/old/1/a.dat")
    if neighbor == "replica":
        agent.known["sets/old/1/a.dat"] = FileIdentity.of((root / "sets/old/1/a.dat").stat())
    if neighbor == "siblings":
        written(root, *(f"sets/new-{number}/a.dat" for number in range(unmatched.BESIDE_MAX)))

    async def story() -> list[Group]:
        async with watching(root, agent, globs=globs, matcher=matcher) as watcher:
            assert await watcher.unprotected.read_all(60)
            return watcher.unprotected.groups

    movable = [group.folder for group in asyncio.run(story()) if group.is_movable]
    assert movable == {"none": ["sets"], "siblings": []}.get(neighbor, ["sets/new"])


def test_database_sidecars_are_not_listed(root: Path, agent: Agent) -> None:
    with closing(sqlite3.connect(root / "study.db", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE trials(value)")
        assert (root / "study.db-wal").exists()
        assert [(group.example, group.files) for group in told(root, agent)] == [("study.db", 1)]


def test_an_open_file_is_listed_until_it_is_ingested(root: Path, agent: Agent) -> None:
    async def story() -> None:
        async with watching(root, agent) as watcher:
            with (root / "models/growing.pth").open("wb") as file:
                file.write(b"part")
                file.flush()
                await watcher.rescan()
                await until(lambda: watcher.being_written == ("models/growing.pth",))
                (group,) = (await watcher.unprotected.now()).groups
                assert summed([group]) == [("models/growing.pth", "open", 1, 4)]
                assert group.why.code is Code.FILE_IN_USE
                assert group.since is not None
                assert abs(group.since - (root / "models/growing.pth").stat().st_mtime) < 60
            await until(lambda: bool(agent.reports("models/growing.pth")))
            assert (await watcher.unprotected.now()).groups == []

    asyncio.run(story())


def test_a_found_file_that_is_not_ingested_is_listed_after_a_delay(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    agent.accepting = False
    written(root, "models/waits.pth")
    monkeypatch.setattr(unprotected, "INGESTING_SECONDS", 600.0)
    assert told(root, agent) == []
    monkeypatch.setattr(unprotected, "INGESTING_SECONDS", 0.0)
    assert summed(told(root, agent)) == [("models/waits.pth", "waiting", 1, 10)]


def test_only_symlinks_that_leave_the_root_are_listed(root: Path, agent: Agent, tmp_path: Path) -> None:
    written(root, "data/x", "training/deep/x.npz")
    for link, target in {
        "models/out.pth": tmp_path / "outside.pth",
        "mounted": tmp_path / "disk",
        "data/latest": root / "data/x",
        "data/dangling": tmp_path / "nothing",
        "training/linked": tmp_path / "disk",
    }.items():
        (root / link).symlink_to(target)
    (tmp_path / "outside.pth").write_bytes(b"outside")
    (tmp_path / "disk").mkdir()
    groups = [group for group in told(root, agent) if group.reason != "no kind"]
    assert summed(groups) == [
        ("models/out.pth", "link", 1, 0),
        ("mounted", "link", 1, 0),
        ("training/linked", "link", 1, 0),
    ]
    assert groups[0].why == unprotected.HIDING_LINK


@pytest.fixture
def closed(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of files to make unreadable, even if the tests run as root."""
    names: set[str] = set()
    look, scandir, access = scan.probe_file, os.scandir, os.access

    def may(path: str) -> str:
        if os.path.basename(path) in names:
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return path

    monkeypatch.setattr(scan, "probe_file", lambda path: look(may(path)))
    monkeypatch.setattr(os, "scandir", lambda path: scandir(may(path)))
    monkeypatch.setattr(os, "access", lambda path, mode: os.path.basename(path) not in names and access(path, mode))
    return names


def test_unreadable_files_are_listed_until_they_become_readable(root: Path, agent: Agent, closed: set[str]) -> None:
    written(root, "models/private.pth", "training/closed/x.npz", "hidden/x")
    closed |= {"private.pth", "closed", "hidden"}

    async def opened(watcher: Watcher) -> None:
        groups = sorted((await watcher.unprotected.now(watcher.rescan)).groups, key=lambda group: group.example)
        assert [(group.example, group.reason, group.whole) for group in groups] == [
            ("hidden", "unreadable", True),
            ("models/private.pth", "unreadable", False),
            ("training/closed", "unreadable", True),
        ]
        assert groups[1].why.startswith("cannot be read by the agent's user")
        closed.clear()
        await watcher.rescan()
        await until(lambda: bool(agent.reports("models/private.pth") and agent.reports("training/closed/x.npz")))
        await watcher.rescan()

    assert summed(told(root, agent, opened)) == [("hidden/x", "no kind", 1, 10)]


@pytest.mark.parametrize("reserve", [1, 0])
def test_a_burst_of_waiting_files_does_not_hide_an_unreadable_one(
    root: Path, agent: Agent, closed: set[str], monkeypatch: pytest.MonkeyPatch, reserve: int
) -> None:
    monkeypatch.setattr(unprotected, "BLOCKED_MAX", 3)
    monkeypatch.setattr(unprotected, "RESERVE_MAX", reserve)
    written(root, *(f"training/{number}.npz" for number in range(5)), "training/last/private.npz")
    closed.add("private.npz")
    listed = [("training/last/private.npz", "unreadable", 1, 10)]
    agent.accepting = False

    async def story() -> None:
        async with watching(root, agent) as watcher:
            agent.known = {file.path: file.identity for file in agent.found}
            found = await watcher.unprotected.now()
            assert (summed(found.groups), found.complete) == ((listed, True) if reserve else ([], False))
            await watcher.rescan()
            await until(lambda: not watcher.facts.candidates)
            found = await watcher.unprotected.now()
            assert (summed(found.groups), found.complete) == (listed, True)

    asyncio.run(story())


def test_a_query_during_shutdown_returns_the_last_result(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written(root, "notes")

    async def story() -> None:
        async with watching(root, agent) as watcher:
            await watcher.unprotected.now(watcher.rescan)
            asking = asyncio.create_task(watcher.unprotected.now(watcher.rescan))
            await asyncio.sleep(0)
        monkeypatch.setattr("node.ingest.root.unprotected.REFRESH_SECONDS_MAX", 0.01)
        for found in (await asking, await watcher.unprotected.now(watcher.rescan), await watcher.unprotected.now()):
            assert summed(found.groups) == [("notes", "no kind", 1, 10)]

    asyncio.run(story())


# Suggested globs


ODD = [
    "lightning_logs/version_0/hparams.yaml", "lightning_logs/version_0/.metadata", "data/x.bin", "data/.cache/x/y",
    "spore/x", "no/way", "Odd [name]*?/a b.c", "games/x.log", "LICENSE", ".env", "a.tar.gz", "1/2", "models/a/b/c.json",
    "training/top.npz", *(f"training/{number}/set.npz" for number in range(20)),
    *(f"runs/{number}/{name}" for number in range(20) for name in ("log.txt", "keep.pt")),
]  # fmt: skip


@pytest.mark.costly
def test_the_suggested_globs_match_every_file_and_change_no_files_kind(
    root: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written(root, *ODD)
    own = HOSTS + "kinds:\n  weights: {paths: ['runs/*/*.pt']}\n"

    def left(hosts: str) -> tuple[list[Group], dict[str, Sequence[str]]]:
        kinds = {kind.name: kind.paths for kind in parse_fleet(hosts).kinds}
        monkeypatch.setattr("tests.support.components.watched_folders.PATTERNS", kinds)
        return told(root, Agent()), kinds

    groups, before = left(own)
    assert ("runs", 20) in [(group.folder, group.files) for group in groups]  # sibling directories form one group
    none, after = left("\n  ".join([own.rstrip(), *kind_lines(groups, list(before))]) + "\n")
    assert none == []
    for path in ODD:
        was, now = (KindPatterns(kinds).kind_of(path) for kinds in (before, after))
        assert now == was or was is None, path


# Cost


def test_a_folder_that_has_not_changed_is_not_read_again(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written(root, *(f"training/run/{number}.log" for number in range(50)), "data/a/b/x")
    monkeypatch.setattr(unmatched, "TICK_NS", TICK_SECONDS * 1e9)
    kinds = KindPatterns({"npz": ["training/**/*.npz"]})
    count = Count(str(root), lambda _path, _status: False, lambda _path: None, Exemptions(str(root)))
    listed: list[str] = []
    scandir = os.scandir

    def listing(path: str) -> object:
        listed.append(os.path.relpath(path, root))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", listing)

    def files() -> int:
        time.sleep(2 * TICK_SECONDS)
        listed.clear()
        for folder in ("", "training", "training/run"):
            list(scan.read_folder(str(root), folder, kinds, count, CheckpointMatcher(str(root))))
        count.end()
        return sum(folder.files for folder in count.folders.values())

    assert (files(), listed) == (50, [".", "training", "training/run"])
    assert (files(), listed) == (50, [])
    (root / "training/run/new.log").write_bytes(b"of none")
    assert (files(), listed) == (51, ["training/run"])
    assert (files(), listed) == (51, [])


def test_scans_still_recheck_matching_files_in_an_unchanged_directory(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setattr(unmatched, "TICK_NS", TICK_SECONDS * 1e9)
    monkeypatch.setattr("node.ingest.root.inotify._open_inotify", lambda: None)
    written(root, "training/a.npz", "training/a.log", "training/deep/b.npz", "training/deep/b.log")
    (root / "training/later.npz").symlink_to(root / "data.bin")

    async def story() -> None:
        async with watching(root, agent) as watcher:
            for _ in range(2):
                await asyncio.sleep(2 * TICK_SECONDS)
                await watcher.rescan()
            before = (root / "training").stat().st_ctime_ns
            (root / "training/a.npz").write_bytes(b"written again")
            written(root, "data.bin")
            assert (root / "training").stat().st_ctime_ns == before
            await watcher.rescan()
            await until(lambda: len(agent.reports("training/a.npz")) == 2)
            await until(lambda: len(agent.reports("training/later.npz")) == 1)
            written(root, "training/deep/c.npz")
            await watcher.rescan()
            await until(lambda: len(agent.reports("training/deep/c.npz")) == 1)

    asyncio.run(story())


def test_exceeding_the_directory_limit_marks_the_result_incomplete(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(unmatched, "FOLDERS_MAX", 5)
    written(root, *(f"{folder}/{number}/x.npz" for folder in ("runs", "training") for number in range(20)))

    async def story() -> None:
        async with watching(root, agent) as watcher:
            assert len(set(agent.paths())) == 20  # matching files are still found
            found = await watcher.unprotected.now(watcher.rescan)
            assert not found.complete
            assert 0 < found.files <= 5

    asyncio.run(story())


def test_a_survey_that_times_out_returns_false(root: Path, agent: Agent) -> None:
    """`spore safe` must not use stale counts."""

    async def meanwhile(watcher: Watcher) -> None:
        written(root, "far/below/new.txt")
        await watcher.rescan()
        watcher.unprotected._thread.submit((stalled := threading.Event()).wait)
        assert not await watcher.unprotected.read_all(0.01)
        stalled.set()
        assert await watcher.unprotected.read_all(60)
        assert [group.example for group in watcher.unprotected.groups] == ["far/below/new.txt"]

    told(root, agent, meanwhile)
