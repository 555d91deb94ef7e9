"""What lies in the root and is not protected is named, with the reason, and with what would protect it."""

from __future__ import annotations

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

from node.api.handlers.unprotected import kind_lines
from node.config import parse_fleet
from node.ingest import scan, unmatched, unprotected
from node.ingest.checkpoints.matcher import Units
from node.ingest.patterns import KindPatterns
from node.ingest.stability import FileIdentity
from node.ingest.unmatched import Count
from node.ingest.unprotected import Group
from node.ingest.watcher import Watcher
from tests.support.watched_folders import Agent, agent_fixture, root_fixture, until, watching  # noqa: F401 - fixtures

TICK_SECONDS = 0.02  # above that of any clock that stamps local files
HOSTS = "cluster: fleet\nhosts: {a: {issuer: true}}\n"


def written(root: Path, *paths: str, size: int = 10) -> None:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(bytes(size))


def told(root: Path, agent: Agent, meanwhile: Callable[[Watcher], Awaitable[None]] | None = None) -> list[Group]:
    """What a watcher says is not protected, after a scan and whatever happens `meanwhile`."""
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
    """On a busy machine a look may take long; none of these tests is about that."""
    monkeypatch.setattr("node.ingest.unprotected.LOOK_SECONDS_MAX", 60.0)


def test_files_of_no_kind_are_told_by_folder_and_those_of_a_kind_are_not(root: Path, agent: Agent) -> None:
    written(root, "runs/a/log.txt", "runs/b/log.txt", "models/best.pth", "models/best.json", "notes")
    groups = told(root, agent)
    assert summed(groups) == [
        ("models/best.json", "no kind", 1, 10),
        ("notes", "no kind", 1, 10),
        ("runs/a/log.txt", "no kind", 2, 20),
    ]
    assert [(group.folder, group.whole) for group in groups] == [("models", False), ("", False), ("runs", True)]


def test_what_is_ours_or_came_from_others_is_not_told(root: Path, agent: Agent) -> None:
    written(root, ".spore/versions/x", "peers/b/models/x.pth", "published/elsewhere.bin", "own.bin")
    agent.known["published/elsewhere.bin"] = FileIdentity.of((root / "published/elsewhere.bin").stat())
    assert summed(told(root, agent)) == [("own.bin", "no kind", 1, 10)]


def test_a_database_s_own_files_are_not_told_beside_it(root: Path, agent: Agent) -> None:
    with closing(sqlite3.connect(root / "study.db", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("CREATE TABLE trials(value)")
        assert (root / "study.db-wal").exists()
        assert [(group.example, group.files) for group in told(root, agent)] == [("study.db", 1)]


def test_a_file_that_is_written_is_told_until_it_is_taken_in(root: Path, agent: Agent) -> None:
    async def story() -> None:
        async with watching(root, agent) as watcher:
            with (root / "models/growing.pth").open("wb") as file:
                file.write(b"part")
                file.flush()
                await watcher.rescan()
                await until(lambda: watcher.being_written == ("models/growing.pth",))
                (group,) = (await watcher.unprotected.now()).groups
                assert summed([group]) == [("models/growing.pth", "open", 1, 4)]
                assert group.since is not None
                assert abs(group.since - (root / "models/growing.pth").stat().st_mtime) < 60
            await until(lambda: bool(agent.reports("models/growing.pth")))
            assert (await watcher.unprotected.now()).groups == []

    asyncio.run(story())


def test_what_was_found_and_is_not_taken_in_is_told_after_a_while(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    agent.accepting = False
    written(root, "models/waits.pth")
    assert told(root, agent) == []
    monkeypatch.setattr(unprotected, "TAKING_IN_SECONDS", 0.0)
    assert summed(told(root, agent)) == [("models/waits.pth", "waiting", 1, 10)]


def test_links_out_of_the_root_are_told_and_those_within_are_not(root: Path, agent: Agent, tmp_path: Path) -> None:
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
    assert groups[0].why == "is a link to a file outside the watched root; copy the file instead"


@pytest.fixture
def closed(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Names of what belongs to somebody else, also where the tests run as root."""
    names: set[str] = set()
    look, scandir, access = scan.look, os.scandir, os.access

    def may(path: str) -> str:
        if os.path.basename(path) in names:
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return path

    monkeypatch.setattr(scan, "look", lambda path: look(may(path)))
    monkeypatch.setattr(os, "scandir", lambda path: scandir(may(path)))
    monkeypatch.setattr(os, "access", lambda path, mode: os.path.basename(path) not in names and access(path, mode))
    return names


def test_other_users_files_are_told_until_they_can_be_read(root: Path, agent: Agent, closed: set[str]) -> None:
    written(root, "models/private.pth", "training/closed/x.npz", "hidden/x")
    closed |= {"private.pth", "closed", "hidden"}

    async def opened(watcher: Watcher) -> None:
        groups = sorted((await watcher.unprotected.now(watcher.rescan)).groups, key=lambda group: group.example)
        assert [(group.example, group.reason, group.whole) for group in groups] == [
            ("hidden", "unreadable", True),
            ("models/private.pth", "unreadable", False),
            ("training/closed", "unreadable", True),
        ]
        assert groups[1].why == "cannot be read (Permission denied); give the agent's user read permission"
        closed.clear()
        await watcher.rescan()
        await until(lambda: bool(agent.reports("models/private.pth") and agent.reports("training/closed/x.npz")))
        await watcher.rescan()

    assert summed(told(root, agent, opened)) == [("hidden/x", "no kind", 1, 10)]


def test_who_asks_while_the_watcher_stops_is_told_what_it_saw_last(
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
        monkeypatch.setattr("node.ingest.unprotected.LOOK_SECONDS_MAX", 0.01)
        for found in (await asking, await watcher.unprotected.now(watcher.rescan), await watcher.unprotected.now()):
            assert summed(found.groups) == [("notes", "no kind", 1, 10)]

    asyncio.run(story())


# What would protect them.


ODD = [
    "lightning_logs/version_0/hparams.yaml", "lightning_logs/version_0/.metadata", "data/x.bin", "data/.cache/x/y",
    "spore/x", "no/way", "Odd [name]*?/a b.c", "games/x.log", "LICENSE", ".env", "a.tar.gz", "1/2", "models/a/b/c.json",
    "training/top.npz", *(f"training/{number}/set.npz" for number in range(20)),
    *(f"runs/{number}/{name}" for number in range(20) for name in ("log.txt", "keep.pt")),
]  # fmt: skip


def test_with_the_lines_that_are_told_every_file_is_of_a_kind_and_none_changes_its_own(
    root: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written(root, *ODD)
    own = HOSTS + "kinds:\n  weights: {paths: ['runs/*/*.pt']}\n"

    def left(hosts: str) -> tuple[list[Group], dict[str, Sequence[str]]]:
        kinds = {kind.name: kind.paths for kind in parse_fleet(hosts).kinds}
        monkeypatch.setattr("tests.support.watched_folders.PATTERNS", kinds)
        return told(root, Agent()), kinds

    groups, before = left(own)
    assert ("runs", 20) in [(group.folder, group.files) for group in groups]  # side by side, and told as one
    none, after = left("\n  ".join([own.rstrip(), *kind_lines(groups, list(before))]) + "\n")
    assert none == []
    for path in ODD:
        was, now = (KindPatterns(kinds).kind_of(path) for kinds in (before, after))
        assert now == was or was is None, path


# What it costs.


def test_a_folder_that_has_not_changed_is_not_read_again(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written(root, *(f"training/run/{number}.log" for number in range(50)), "data/a/b/x")
    monkeypatch.setattr(unmatched, "TICK_NS", TICK_SECONDS * 1e9)
    kinds = KindPatterns({"npz": ["training/**/*.npz"]})
    count = Count(str(root), lambda _path, _status: False, lambda _path: None)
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
            list(scan.read_folder(str(root), folder, kinds, count, Units(str(root))))
        count.end()
        return sum(folder.files for folder in count.folders.values())

    assert (files(), listed) == (50, [".", "training", "training/run"])
    assert (files(), listed) == (50, [])
    (root / "training/run/new.log").write_bytes(b"of none")
    assert (files(), listed) == (51, ["training/run"])
    assert (files(), listed) == (51, [])


def test_in_a_folder_that_has_not_changed_scans_see_what_is_of_a_kind_and_what_may_become_so(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setattr(unmatched, "TICK_NS", TICK_SECONDS * 1e9)
    monkeypatch.setattr("node.ingest.inotify._open_inotify", lambda: None)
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


def test_more_folders_than_are_remembered_are_said_to_be_more(
    root: Path,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(unmatched, "FOLDERS_MAX", 5)
    written(root, *(f"{folder}/{number}/x.npz" for folder in ("runs", "training") for number in range(20)))

    async def story() -> None:
        async with watching(root, agent) as watcher:
            assert len(set(agent.paths())) == 20  # what is of a kind is found all the same
            found = await watcher.unprotected.now(watcher.rescan)
            assert not found.complete
            assert 0 < found.files <= 5

    asyncio.run(story())


def test_a_reading_that_does_not_end_in_time_says_so(root: Path, agent: Agent) -> None:
    """`spore safe` must not answer from the count before."""

    async def meanwhile(watcher: Watcher) -> None:
        written(root, "far/below/new.txt")
        await watcher.rescan()
        watcher.unprotected._thread.submit((stalled := threading.Event()).wait)
        assert not await watcher.unprotected.read_all(0.01)
        stalled.set()
        assert await watcher.unprotected.read_all(60)
        assert [group.example for group in watcher.unprotected.groups] == ["far/below/new.txt"]

    told(root, agent, meanwhile)
