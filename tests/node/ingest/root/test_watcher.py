"""The watcher on real folders: which files and databases it reports, and when."""

import asyncio
import errno
import gc
import logging
import mmap
import os
import sqlite3
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from node.base.files.stability import FileIdentity
from node.ingest.root.found import Found
from node.ingest.root.scan import BATCH_ENTRIES, read_folder
from tests.support.components.watched_folders import (  # noqa: F401 - fixtures
    PATIENCE_SECONDS,
    PATTERNS,
    SETTLE_SECONDS,
    Agent,
    agent_fixture,
    quiet,
    root_fixture,
    until,
    watcher_of,
    watching,
)

# Files


async def _a_closed_file(root: Path, agent: Agent) -> None:
    (root / "models" / "old.pth").write_bytes(b"old")
    async with watching(root, agent):
        assert [(found.path, found.live) for found in agent.found] == [("models/old.pth", False)]
        path = root / "models" / "best.pth"
        path.write_bytes(b"weights")
        path.chmod(0o640)
        await until(lambda: len(agent.found) == 2)
        status = path.stat()
        assert agent.found[1] == Found(
            kind="model",
            path="models/best.pth",
            device=status.st_dev,
            inode=status.st_ino,
            size_bytes=7,
            mtime_ns=status.st_mtime_ns,
            mode=agent.found[1].mode,
            live=True,
        )


def test_a_new_file_is_live_and_a_preexisting_file_is_not(root: Path, agent: Agent) -> None:
    asyncio.run(_a_closed_file(root, agent))
    assert agent.threads == {threading.get_ident()}, "a callback ran outside the loop's thread"


def test_a_file_is_not_reported_while_it_has_a_writer(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            with (root / "models" / "slow.pth").open("wb") as file:
                file.write(b"part")
                file.flush()
                await quiet(watcher, root, agent)
                assert watcher.facts.candidates == 1  # the scan saw it, and its writer
                assert not agent.reports("models/slow.pth")
                file.write(b"rest")
            await until(lambda: bool(agent.reports("models/slow.pth")))
            assert agent.reports("models/slow.pth")[0].size_bytes == 8

    asyncio.run(scenario())


def test_a_file_mapped_for_writing_waits_for_the_mapping_to_end(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            descriptor = os.open(root / "models" / "mapped.pth", os.O_RDWR | os.O_CREAT)
            os.ftruncate(descriptor, 4096)
            mapping = mmap.mmap(descriptor, 4096)
            os.close(descriptor)  # the last close that the kernel reports; writes continue
            await quiet(watcher, root, agent)
            assert not agent.reports("models/mapped.pth")
            mapping[:4] = b"late"
            mapping.close()
            await until(lambda: bool(agent.reports("models/mapped.pth")))

    asyncio.run(scenario())


def test_files_moved_and_linked_into_place_are_found(root: Path, agent: Agent, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with watching(root, agent):
            for name in ("moved", "linked"):
                (tmp_path / name).write_bytes(name.encode())
            (tmp_path / "moved").rename(root / "models" / "moved.pth")
            os.link(tmp_path / "linked", root / "models" / "linked.pth")
            await until(lambda: agent.paths() == ["models/linked.pth", "models/moved.pth"])
            assert all(found.live for found in agent.found)

    asyncio.run(scenario())


@pytest.mark.costly
def test_every_file_of_a_fast_nested_mkdir_is_found(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        async with watching(root, agent):
            for number in range(200):
                folder = root / "training" / f"run{number}" / "a" / "b"
                folder.mkdir(parents=True)
                (folder / "samples.npz").write_bytes(b"%d" % number)
            await until(lambda: len(set(agent.paths())) == 200)
            assert all(found.live for found in agent.found)

    asyncio.run(scenario())


def test_moving_a_directory_in_and_out_reports_its_files(root: Path, agent: Agent, tmp_path: Path) -> None:
    async def scenario() -> None:
        outside = tmp_path / "outside"
        (outside / "deep").mkdir(parents=True)
        (outside / "deep" / "a.npz").write_bytes(b"a")
        async with watching(root, agent) as watcher:
            outside.rename(root / "training" / "in")
            await until(lambda: agent.paths() == ["training/in/deep/a.npz"])
            watched = watcher.facts.folders_watched
            (root / "training" / "in").rename(root / "training" / "renamed")
            await until(lambda: agent.gone == ["training/in"])
            await until(lambda: "training/renamed/deep/a.npz" in agent.paths())
            assert watcher.facts.folders_watched == watched
            (root / "training" / "renamed" / "deep" / "b.npz").write_bytes(b"b")
            await until(lambda: "training/renamed/deep/b.npz" in agent.paths())
            (root / "training" / "renamed").rename(outside)
            await until(lambda: agent.gone == ["training/in", "training/renamed"])
            assert watcher.facts.folders_watched == watched - 2

    asyncio.run(scenario())


def test_a_deleted_file_is_reported_gone_and_a_replaced_one_found_again(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        (root / "models" / "a.pth").write_bytes(b"a")
        (root / "models" / "b.pth").write_bytes(b"b")
        async with watching(root, agent):
            (root / "models" / "a.pth").unlink()
            await until(lambda: agent.gone == ["models/a.pth"])
            (root / "models" / "new").write_bytes(b"longer")
            (root / "models" / "new").rename(root / "models" / "b.pth")
            await until(lambda: len(agent.reports("models/b.pth")) == 2)
            assert agent.reports("models/b.pth")[1].live
            assert agent.gone == ["models/a.pth"]

    asyncio.run(scenario())


def test_known_files_are_not_reported_again(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        published = root / "models" / "published.pth"
        async with watching(root, agent) as watcher:
            staged = root / ".spore" / "staging" / "x"
            staged.write_bytes(b"from a peer")
            agent.known["models/published.pth"] = FileIdentity.of(staged.stat())
            staged.rename(published)
            await quiet(watcher, root, agent)
            assert not agent.reports("models/published.pth")

    asyncio.run(scenario())


# Databases.


def test_a_database_is_reported_at_each_change_while_it_stays_open(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            database = sqlite3.connect(root / "games" / "live.db", isolation_level=None)
            try:
                database.execute("PRAGMA journal_mode=WAL")
                database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY)")
                await until(lambda: bool(agent.found))
                await quiet(watcher, root, agent)
                for number in range(3):
                    before = len(agent.reports("games/live.db"))
                    database.execute("INSERT INTO games VALUES (?)", (number,))
                    await until(lambda before=before: len(agent.reports("games/live.db")) > before)
                reports = agent.reports("games/live.db")
                assert all(found.snapshot and found.live and found.kind == "game" for found in reports)
                assert {path for path in agent.paths() if "marker" not in path} == {"games/live.db"}
                await until(lambda: watcher.facts.candidates == 0)
                settled = len(agent.reports("games/live.db"))
                await watcher.rescan()
                await until(lambda: watcher.facts.candidates == 0)
                assert len(agent.reports("games/live.db")) == settled  # nothing changed, so nothing is reported
            finally:
                database.close()

    asyncio.run(scenario())


def test_a_database_is_reported_without_a_settling_time(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        async with watching(root, agent, settle_seconds=0):
            with closing(sqlite3.connect(root / "games" / "live.db")) as database:
                database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY)")
                await until(lambda: bool(agent.reports("games/live.db")))
        assert agent.reports("games/live.db")[0].snapshot

    asyncio.run(scenario())


def test_many_changes_of_a_database_are_one_report_per_settling_time(root: Path, agent: Agent) -> None:
    now_seconds = [0.0]

    async def scenario() -> None:
        async with watching(root, agent, clock=lambda: now_seconds[0], settle_seconds=0.01) as watcher:
            database = sqlite3.connect(root / "games" / "live.db", isolation_level=None)
            try:
                database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY)")
                await until(lambda: bool(agent.found))
                for number in range(100):
                    database.execute("INSERT INTO games VALUES (?)", (number,))
                await quiet(watcher, root, agent)
                assert len(agent.reports("games/live.db")) == 1  # the watcher's clock is frozen
                now_seconds[0] += 1
                await until(lambda: len(agent.reports("games/live.db")) == 2)
            finally:
                database.close()

    asyncio.run(scenario())


def test_a_scan_notices_a_write_ahead_log_that_grew_unseen(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_instance(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("node.base.host.inotify.Inotify.__init__", no_instance)

    async def scenario() -> None:
        database = sqlite3.connect(root / "games" / "live.db", isolation_level=None)
        try:
            database.execute("PRAGMA journal_mode=WAL")
            database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY)")
            async with watching(root, agent) as watcher:
                assert [(found.live, found.snapshot) for found in agent.found] == [(False, True)]
                database.execute("INSERT INTO games VALUES (1)")  # goes to the log; the database file stays as it is
                await watcher.rescan()
                await until(lambda: len(agent.found) == 2)
                assert agent.found[1].live
                assert agent.found[1].identity == agent.found[0].identity
        finally:
            database.close()

    asyncio.run(scenario())


def test_sqlite_sidecars_are_never_artifacts(root: Path, agent: Agent, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        for name in ("run.db", "run.db-wal", "run.db-shm", "run.db-journal", "training-journal"):
            (root / "checkpoints" / name).write_bytes(b"x")
        async with watching(root, agent) as watcher:
            (root / "checkpoints" / "run.db-wal").write_bytes(b"xx")
            await quiet(watcher, root, agent)
            assert [path for path in agent.paths() if "marker" not in path] == ["checkpoints/run.db"]

    asyncio.run(scenario())
    assert caplog.text.count("is named like a SQLite sidecar file") == 1
    assert "'checkpoints/training-journal'" in caplog.text


# Failures and shutdown


def test_a_callback_failure_for_one_file_does_not_block_the_others(
    root: Path, agent: Agent, caplog: pytest.LogCaptureFixture
) -> None:
    def poisoned(found: Found) -> None:
        if found.path == "models/poison.pth":
            raise ValueError("poison")
        agent.on_found(found)

    def poisoned_question(path: str, status: os.stat_result) -> bool:
        if path == "models/riddle.pth":
            raise ValueError("riddle")
        return agent.is_known(path, status)

    async def scenario() -> None:
        for name in ("poison", "riddle", "good"):
            (root / "models" / f"{name}.pth").write_bytes(b"x")
        async with watching(root, agent, on_found=poisoned, is_known=poisoned_question):
            assert agent.paths() == ["models/good.pth"]
            (root / "models" / "late.pth").write_bytes(b"x")
            await until(lambda: agent.paths() == ["models/good.pth", "models/late.pth"])

    with caplog.at_level(logging.ERROR):
        asyncio.run(scenario())
    assert "failed; continuing" in caplog.text


def watched_descriptors(root: Path) -> list[str]:
    """Return this process's descriptors below the root, and its inotify instances."""
    names = []
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor of this listing is already closed
            names.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return sorted(name for name in names if name.startswith(str(root)) or "inotify" in name)


@pytest.mark.costly
def test_stopping_leaves_no_descriptor_task_or_caller_behind(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        for number in range(2000):
            (root / "training" / f"{number}.npz").write_bytes(b"x")
        (root / "models" / "open.pth").write_bytes(b"x")
        before = watched_descriptors(root)
        tasks = asyncio.all_tasks()
        for _ in range(5):
            watcher = watcher_of(root, agent)
            await watcher.start()
            await until(lambda: bool(agent.found))  # in the middle of its first scan
            waiting = asyncio.create_task(watcher.rescan())
            await asyncio.sleep(0)  # the request is queued, and no scan can have finished yet
            await watcher.stop()
            found = len(agent.found)
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await asyncio.sleep(0)
            assert len(agent.found) == found
            assert asyncio.all_tasks() == tasks
            agent.found.clear()
            agent.known.clear()
            assert watched_descriptors(root) == before

    gc.disable()  # `stop` must close every descriptor itself
    try:
        asyncio.run(scenario())
    finally:
        gc.enable()


@pytest.fixture(name="listings")
def listings_fixture(root: Path, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Fill a directory with more than one batch, and keep every listing alive, as a traceback or a worker can."""
    for number in range(BATCH_ENTRIES + 1):
        (root / "training" / f"{number}.npz").touch()
    listings: list[object] = []

    def read_and_keep(*arguments: Any) -> object:
        listings.append(read_folder(*arguments))
        return listings[-1]

    monkeypatch.setattr("node.ingest.root.watcher.read_folder", read_and_keep)
    return listings


@pytest.mark.usefixtures("listings")
@pytest.mark.parametrize(("folder", "callback"), [("training", "stats_at"), ("unwatched", "is_known")])
def test_stop_closes_a_directory_that_a_thread_is_listing(root: Path, agent: Agent, folder: str, callback: str) -> None:
    """The scan lists `training`. The survey of unprotected files lists `unwatched`, in another thread."""
    (root / "unwatched").mkdir()
    (root / "unwatched" / "notes.txt").touch()
    listing, resume = threading.Event(), threading.Event()

    def pause(paths: object, _status: object = None) -> tuple[()]:
        if f"{folder}/" in str(paths):
            listing.set()
            resume.wait(PATIENCE_SECONDS)
        return ()

    async def scenario() -> None:
        before = watched_descriptors(root)
        watcher = watcher_of(root, agent, **{callback: pause})
        await watcher.start()
        await until(listing.is_set)
        assert str(root / folder) in watched_descriptors(root)
        asyncio.get_running_loop().call_later(0.1, resume.set)
        await watcher.stop()
        after = watched_descriptors(root)
        resume.set()
        assert after == before

    asyncio.run(scenario())


@pytest.mark.usefixtures("listings")
def test_a_scan_that_fails_closes_its_listing(root: Path, agent: Agent, caplog: pytest.LogCaptureFixture) -> None:
    def stats_at(paths: object) -> tuple[()]:
        raise sqlite3.OperationalError("database is locked")

    async def scenario() -> None:
        watcher = watcher_of(root, agent, stats_at=stats_at)
        await watcher.start()
        await until(lambda: "database is locked" in caplog.text)
        still_open, tracked = watched_descriptors(root), len(watcher._listings)
        await watcher.stop()
        assert str(root / "training") not in still_open
        assert tracked == 0

    asyncio.run(scenario())


def test_a_file_hard_linked_while_open_is_eventually_reported(root: Path, agent: Agent) -> None:
    """Replicas are placed this way. inotify reports the close under the name by which the file was opened."""

    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            with (root / "staged").open("wb", buffering=0) as file:
                file.write(b"weights")
                os.link(root / "staged", root / "models" / "linked.pth")
                await until(lambda: bool(watcher.being_written))
            await until(lambda: not watcher.being_written)

    asyncio.run(scenario())


@pytest.mark.parametrize("whole", [False, True])
def test_a_barrier_rechecks_a_file_that_was_last_seen_open(root: Path, agent: Agent, whole: bool) -> None:
    """Its close event may not have arrived, and here never does. While it really is open, nothing waits for it."""

    async def scenario() -> None:
        async with watching(root, agent, settle_seconds=3600) as watcher:

            async def asked() -> list[str]:
                await (watcher.rescan() if whole else watcher.look_at("models/linked.pth"))
                while list(watcher.deciding()):  # noqa: ASYNC110 - as a look waits, but it misses no moment
                    await asyncio.sleep(0)
                return agent.paths()

            with (root / "staged").open("wb", buffering=0) as file:
                file.write(b"weights")
                os.link(root / "staged", root / "models" / "linked.pth")
                await until(lambda: bool(watcher.being_written))
                assert await asked() == []
            assert await asked() == ["models/linked.pth"]

    asyncio.run(asyncio.wait_for(scenario(), 60))
