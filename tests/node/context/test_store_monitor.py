"""The probe of the store: its verdicts, and its deadlines while the root hangs."""

import asyncio
import shutil
import threading
from pathlib import Path
from uuid import uuid4

import pytest

from node.context import store_monitor
from node.context.store_monitor import StoreMonitor
from storage.blobstore.store import Health, open_store
from storage.files import FileLayer
from tests.support.components.net import GENEROUS_SECONDS, run, until

HANGS = Health("the root /r does not respond: check its mount and its file server")


def test_a_removed_or_replaced_store_is_lost(tmp_path: Path) -> None:
    files, root = FileLayer(), tmp_path / "root"
    store = open_store(root, "a", files)
    assert store.health(files) == Health()
    (root / ".spore/store").write_text(f"{uuid4()}\n")
    assert store.health(files) == Health(f"the store at {root} was replaced by another one", lost=True)
    shutil.rmtree(root)
    assert store.health(files) == Health(f"the store at {root} was removed", lost=True)


def test_a_store_whose_disk_is_unmounted_is_unhealthy_but_not_lost(tmp_path: Path) -> None:
    files, root = FileLayer(), tmp_path / "root"
    store = open_store(root, "a", files)
    store.mount_point = root
    shutil.rmtree(root / ".spore")
    assert store.health(files) == Health(f"the store is not at {root} any more: check that its disk is mounted")


class Root:
    """A root whose checks block until `responds` is set. A check reports the state at its beginning."""

    def __init__(self) -> None:
        self.responds, self.checks, self.health = threading.Event(), 0, Health()

    def check(self) -> Health:
        health = self.health
        self.checks += 1
        self.responds.wait(GENEROUS_SECONDS)
        return health


def test_a_hanging_root_is_reported_and_blocks_only_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_monitor, "HANG_SECONDS", 0.05)
    root = Root()

    async def body() -> None:
        monitor = StoreMonitor(Path("/r"), root.check)
        assert await monitor.unless_hanging(asyncio.Event().wait, None) is None
        assert [await monitor.probe(0.01) for _ in range(5)] == [HANGS] * 5
        await until(lambda: root.checks, "the probe to begin")
        assert (monitor.health(), root.checks) == (HANGS, 1)
        root.responds.set()
        await until(lambda: monitor.health() == Health(), "the probe to finish")
        assert await monitor.unless_hanging(lambda: asyncio.sleep(0, "read"), "fallback") == "read"

    run(body)


def test_a_probe_never_returns_a_result_from_before_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_monitor, "HANG_SECONDS", GENEROUS_SECONDS)
    root = Root()

    async def body() -> None:
        monitor = StoreMonitor(Path("/r"), root.check)
        assert await monitor.probe(0.01) == HANGS
        await until(lambda: root.checks == 1, "the first probe to begin")
        root.health = Health("removed", lost=True)
        later = asyncio.gather(*(monitor.probe(GENEROUS_SECONDS) for _ in range(3)))
        await asyncio.sleep(0)
        root.responds.set()
        assert (await later, root.checks) == ([root.health] * 3, 2)

    run(body)


def test_all_probes_share_one_thread_even_after_an_unexpected_error() -> None:
    threads = []

    def check() -> Health:
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise KeyError("a bug")
        return Health()

    async def body() -> None:
        monitor = StoreMonitor(Path("/r"), check)
        assert (await monitor.probe(GENEROUS_SECONDS)).trouble
        assert await monitor.probe(GENEROUS_SECONDS) == Health()
        assert threads[0] is threads[1]
        monitor.close()
        await until(lambda: not threads[0].is_alive(), "the thread to end")

    run(body)
