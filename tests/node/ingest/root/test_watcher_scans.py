"""Tests that scans find the changes that inotify misses, and that pre-existing files never become live."""

import asyncio
import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import node.base.files.stability
import node.ingest.root.scan
from node.copying.mirror.endpoint import writers as endpoint_writers
from node.copying.mirror.endpoint.disk import has_writer
from storage.blobstore.leases import OpenState, writer_of
from storage.portable import writers
from tests.support.components.watched_folders import (  # noqa: F401 - fixtures
    PATIENCE_SECONDS,
    Agent,
    agent_fixture,
    root_fixture,
    until,
    watching,
)
from tests.support.paths import ROOT

# Without help from the kernel


@pytest.mark.costly
def test_without_leases_a_file_is_ready_when_its_stat_has_settled(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_seconds, sizes_seen = [0.0], [0]

    def no_answer(descriptor: int) -> OpenState:
        sizes_seen.append(os.fstat(descriptor).st_size)
        return OpenState.UNKNOWN

    def a_second_later() -> bool:
        now_seconds[0] += 1.0
        return bool(agent.found)

    async def scenario() -> None:
        monkeypatch.setattr(node.base.files.stability, "writer_of", no_answer)
        async with watching(root, agent, clock=lambda: now_seconds[0], settle_seconds=1.0) as watcher:
            path = root / "models" / "growing.pth"
            for size in range(1, 6):
                path.write_bytes(b"x" * size)
                await until(lambda size=size: sizes_seen[-1] == size)
                for _ in range(2):  # equal stats, but too close together
                    looks = len(sizes_seen)
                    path.open("ab").close()
                    await until(lambda looks=looks: len(sizes_seen) > looks)
                await watcher.rescan()
                assert not agent.found  # within the settle time, and it grew since the previous check
                now_seconds[0] += 0.9
            await until(a_second_later)
            assert agent.found[0].size_bytes == 5

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("number", "expected"),
    [(errno.EAGAIN, OpenState.PRESENT), (errno.EACCES, OpenState.UNKNOWN), (errno.EINVAL, OpenState.UNKNOWN)],
)
def test_a_refused_lease_is_interpreted_by_its_errno(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, expected: OpenState
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x")
    assert node.base.files.stability.probe_file(str(path))[1] is OpenState.NONE

    def refuse(*_: object) -> int:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(writers.fcntl, "fcntl", refuse)
    assert node.base.files.stability.probe_file(str(path))[1] is expected


@pytest.mark.parametrize("writes_first", [True, False], ids=["closes before the lease", "opens after the lease"])
def test_a_file_that_changes_during_the_probe_has_a_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes_first: bool
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"part")

    def probe_beside_a_writer(descriptor: int) -> OpenState:
        if writes_first:
            path.write_bytes(b"partrest")
        writer = writer_of(descriptor)
        if not writes_first:
            path.write_bytes(b"ne")
        return writer

    monkeypatch.setattr(node.base.files.stability, "writer_of", probe_beside_a_writer)
    assert node.base.files.stability.probe_file(str(path))[1] is OpenState.PRESENT


NFS = 0x6969


def a_share_without_delegations(monkeypatch: pytest.MonkeyPatch, module: ModuleType = writers) -> None:
    """Refuse every lease, as an NFS client does if the server grants no delegations."""

    def no_lease(descriptor: int, command: int, argument: int = 0) -> int:
        if command == fcntl.F_SETLEASE:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return fcntl.fcntl(descriptor, command, argument)

    monkeypatch.setattr(module, "fcntl", SimpleNamespace(**{**vars(fcntl), "fcntl": no_lease}))
    monkeypatch.setattr(module, "file_system_of", lambda _descriptor: NFS)


def test_files_on_a_share_without_leases_are_reported_once_they_settle(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        a_share_without_delegations(monkeypatch)
        async with watching(root, agent):
            (root / "models" / "a.pth").write_bytes(b"weights")
            await until(lambda: bool(agent.found))
        assert [(found.path, found.is_open) for found in agent.found][:1] == [("models/a.pth", False)]

    asyncio.run(scenario())


def test_a_stalled_writer_of_this_host_is_found_on_a_share_without_leases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a_share_without_delegations(monkeypatch)
    path = str(tmp_path / "state.msgpack")
    with open(path, "wb"):
        asyncio.run(until(lambda: node.base.files.stability.probe_file(path)[1] is OpenState.PRESENT))
    assert node.base.files.stability.probe_file(path)[1] is OpenState.UNKNOWN


def test_a_mirror_finds_a_writer_of_its_host_on_a_share_without_leases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a_share_without_delegations(monkeypatch, endpoint_writers)
    path = tmp_path / "model.pt"
    path.touch()
    with path.open("rb") as file:
        with path.open("wb"):
            asyncio.run(until(lambda: has_writer(file.fileno())))
        assert not has_writer(file.fileno())


def test_a_growing_log_on_a_share_without_leases_is_copied(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = root / "checkpoints" / "train.log"

    def written_again() -> bool:
        with log.open("a") as lines:
            lines.write("step\n")
        return bool(agent.found)

    async def scenario() -> None:
        a_share_without_delegations(monkeypatch)
        async with watching(root, agent):
            await until(written_again)
            assert agent.found[0].is_open

    asyncio.run(scenario())


LEASE_UNDER_FIRE = """
import sys
from node.base.files.stability import OpenState, probe_file
seen = {OpenState.NONE: 0, OpenState.PRESENT: 0}
while min(seen.values()) < 3000:
    seen[probe_file(sys.argv[1])[1]] += 1
"""
OPEN_AND_CLOSE = """
import os, sys
while True:
    try:
        os.close(os.open(sys.argv[1], os.O_WRONLY | os.O_NONBLOCK))
    except BlockingIOError:
        pass  # the lease was held in that moment, and the kernel has signalled its holder
"""


@pytest.mark.costly
def test_a_writer_during_the_lease_check_does_not_kill_the_agent(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"x")
    with subprocess.Popen([sys.executable, "-c", OPEN_AND_CLOSE, str(path)]) as writer:
        try:
            checker = subprocess.run(
                [sys.executable, "-c", LEASE_UNDER_FIRE, str(path)],
                cwd=ROOT,
                check=False,
                timeout=PATIENCE_SECONDS,
            )
        finally:
            writer.kill()
    assert checker.returncode == 0


def test_without_inotify_scans_find_everything(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_instance(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("node.base.host.inotify.Inotify.__init__", no_instance)

    async def scenario() -> None:
        (root / "models" / "old.pth").write_bytes(b"old")
        async with watching(root, agent) as watcher:
            assert not watcher.facts.notified
            (root / "models" / "new.pth").write_bytes(b"new")
            await watcher.rescan()
            await until(lambda: len(agent.found) == 2)
            assert [(found.path, found.live) for found in agent.found] == [
                ("models/old.pth", False),
                ("models/new.pth", True),
            ]

    asyncio.run(scenario())
    assert "found by scans only" in caplog.text


def test_the_watch_limit_is_logged_once_and_scans_become_more_frequent(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_watch(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("node.base.host.inotify.Inotify.add_watch", no_watch)
    monkeypatch.setattr("node.ingest.root.watcher.LIMITED_RESCAN_SECONDS_MAX", 0.05)

    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            assert watcher.facts.limited
            (root / "models" / "new.pth").write_bytes(b"new")
            await until(lambda: agent.paths() == ["models/new.pth"])  # though a scan is due only after an hour

    asyncio.run(scenario())
    assert caplog.text.count("fs.inotify.max_user_watches") == 1


@pytest.mark.main
@pytest.mark.system
def test_a_scan_recovers_events_that_the_kernel_dropped(root: Path, agent: Agent) -> None:
    queue = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    if queue > 20_000:
        pytest.skip("the kernel's event queue is too long here to be filled in a test")

    async def scenario() -> None:
        async with watching(root, agent):
            for number in range(queue // 2 + 500):  # each file causes at least two events, and none is read yet
                os.close(os.open(root / "training" / f"{number}.npz", os.O_WRONLY | os.O_CREAT))
            await until(lambda: len(set(agent.paths())) == queue // 2 + 500)
            await until(lambda: agent.scans >= 2)  # the scan that found the last file may still be running

    asyncio.run(scenario())


# Pre-existing files


def test_an_old_file_that_was_not_accepted_stays_old_in_later_scans(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        agent.accepting = False
        old = root / "models" / "old.pth"
        old.write_bytes(b"old")
        async with watching(root, agent) as watcher:
            await watcher.rescan()
            await until(lambda: len(agent.found) == 2)
            with old.open("ab"):
                pass  # opened for writing and closed untouched: nothing new
            await until(lambda: len(agent.found) == 3)
            assert [found.live for found in agent.found] == [False, False, False]
            old.write_bytes(b"newer")
            await until(lambda: len(agent.found) == 4)
            assert agent.found[3].live

    asyncio.run(scenario())


@pytest.mark.main
@pytest.mark.system
def test_files_of_a_root_that_was_unavailable_are_not_gone_and_not_live(
    root: Path, agent: Agent, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with watching(root, agent) as watcher:
            os.rename(root, root.with_name("unmounted"))
            await watcher.rescan()
            await watcher.rescan()
            assert (agent.scans, agent.gone) == (1, [])
            (root / "models").mkdir(parents=True)
            (root / "models" / "mirror.pth").write_bytes(b"of unknown age")
            await watcher.rescan()
            await until(lambda: bool(agent.found))
            assert [(found.path, found.live) for found in agent.found] == [("models/mirror.pth", False)]
            (root / "models" / "new.pth").write_bytes(b"new")
            await until(lambda: len(agent.found) == 2)
            assert agent.found[1].live

    asyncio.run(scenario())
    assert caplog.text.count("is it mounted?") == 1


def test_files_in_a_previously_unreadable_directory_are_preexisting(
    root: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real = os.scandir

    def guarded(path: str) -> Any:
        if path.endswith("/models"):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path)

    async def scenario() -> None:
        (root / "models" / "hidden.pth").write_bytes(b"old")
        (root / "training" / "seen.npz").write_bytes(b"old")
        monkeypatch.setattr(node.ingest.root.scan.os, "scandir", guarded)
        async with watching(root, agent) as watcher:
            await watcher.rescan()
            assert agent.paths() == ["training/seen.npz"]
            monkeypatch.setattr(node.ingest.root.scan.os, "scandir", real)
            await watcher.rescan()
            await until(lambda: len(agent.found) == 2)
            assert [(found.path, found.live) for found in agent.found][1] == ("models/hidden.pth", False)

    asyncio.run(scenario())
    assert caplog.text.count("'models' cannot be listed") == 1


def test_the_scans_of_a_root_with_a_symlink_are_not_postponed(root: Path, agent: Agent) -> None:
    async def body() -> None:
        (root / "models").mkdir(exist_ok=True)
        (root / "unwatched").write_bytes(b"weights")
        (root / "models/best.pth").symlink_to("../unwatched")
        async with watching(root, agent) as watcher:
            assert not await watcher._hears_all_changes()

    asyncio.run(body())
