"""Runs a watcher on a real directory, with a fake agent that records its reports."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from node.base.files.stability import FileIdentity
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.found import Found
from node.ingest.root.overwrites import Overwrites
from node.ingest.root.watcher import Watcher
from node.ingest.root.watcher_setup import KnownFiles, WatcherCallbacks, WatcherSettings
from tests.support.components.options import take

PATTERNS: Mapping[str, Sequence[str]] = {
    "game": ["games/**/*.db"],
    "model": ["models/*.pth"],
    "npz": ["training/**/*.npz"],
    "checkpoint": ["checkpoints/*"],
}
SETTLE_SECONDS = 0.1
PATIENCE_SECONDS = 60.0  # only a failing test waits so long


class Agent:
    """A fake agent that records every reported file and treats it as known from then on."""

    def __init__(self) -> None:
        self.found: list[Found] = []
        self.gone: list[str] = []
        self.scans = 0
        self.known: dict[str, FileIdentity] = {}
        self.accepting = True
        self.threads: set[int] = set()

    def on_found(self, found: Found) -> None:
        self.threads.add(threading.get_ident())
        self.found.append(found)
        if self.accepting:
            self.known[found.path] = found.identity

    def on_gone(self, path: Path) -> None:
        self.threads.add(threading.get_ident())
        self.gone.append(path.as_posix())
        self.known.pop(path.as_posix(), None)

    def on_scanned(self) -> None:
        self.threads.add(threading.get_ident())
        self.scans += 1

    def is_known(self, path: str, status: os.stat_result) -> bool:
        return self.known.get(path) == FileIdentity.of(status)

    def paths(self) -> list[str]:
        return sorted(found.path for found in self.found)

    def reports(self, path: str) -> list[Found]:
        return [found for found in self.found if found.path == path]


def watcher_of(root: Path, agent: Agent, **more: Any) -> Watcher:
    """A watcher that scans again only when asked. `more` may have any field of its collaborators."""
    options: dict[str, Any] = {
        "globs": PATTERNS,
        "rescan_seconds": 3600.0,
        "settle_seconds": SETTLE_SECONDS,
        "on_found": agent.on_found,
        "on_gone": agent.on_gone,
        "on_scanned": agent.on_scanned,
        "is_known": agent.is_known,
        "matcher": CheckpointMatcher(os.path.realpath(root)),
        "overwrites": Overwrites(root, Mock(), lambda folder: True),
        **more,
    }
    collaborators = [take(group, options) for group in (WatcherSettings, KnownFiles, WatcherCallbacks)]
    return Watcher(root, *collaborators, **options)


@asynccontextmanager
async def watching(root: Path, agent: Agent, **more: Any) -> AsyncIterator[Watcher]:
    """A started watcher whose first scan is over; it scans again only when asked."""
    watcher = watcher_of(root, agent, **({"snapshot_kinds": frozenset({"game"})} | more))
    await watcher.start()
    try:
        await until(lambda: agent.scans > 0)
        await until(lambda: watcher.facts.candidates == 0)
        yield watcher
    finally:
        await watcher.stop()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_SECONDS):
        while not condition():  # noqa: ASYNC110 - what is waited for is whatever the test can see, not one event
            await asyncio.sleep(0.005)


async def quiet(watcher: Watcher, root: Path, agent: Agent) -> None:
    """Wait until all earlier changes are processed, by waiting for a new marker file and a full scan."""
    marker = root / "training" / f"marker-{agent.scans}-{len(agent.found)}.npz"
    marker.write_bytes(b"marker")
    await until(lambda: bool(agent.reports(f"training/{marker.name}")))
    await watcher.rescan()


@pytest.fixture(name="root")
def root_fixture(tmp_path: Path) -> Path:
    for folder in ("games", "models", "training", "checkpoints", ".spore/staging", "peers/other/models"):
        (tmp_path / "root" / folder).mkdir(parents=True)
    return tmp_path / "root"


@pytest.fixture(name="agent")
def agent_fixture() -> Agent:
    return Agent()
