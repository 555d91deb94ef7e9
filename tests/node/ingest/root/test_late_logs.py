"""A safety check copies an open log to its last byte, whenever the watcher notices that log."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.ingest.root import barrier
from node.ingest.root.found import found_at
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.watcher import Watcher
from tests.support.components.ingestors import FLEET, Node
from tests.support.components.net import until

PATH = "runs/train.log"
CONTENT = b"epoch 1\n 40%|####"
SECONDS = 20.0  # reached only on a failure


@pytest.fixture
def node(tmp_path: Path) -> Node:
    made = Node(tmp_path, fleet=replace(FLEET, routing=replace(FLEET.routing, auto_sync_interval_seconds=3600)))
    (made.root / PATH).parent.mkdir()
    return made


async def check(ingestor: Ingestor) -> None:
    assert await barrier.ingest_barrier(ingestor, asyncio.get_running_loop().time() + SECONDS, unfinished=True) == {}


def test_a_log_that_is_examined_only_after_the_scan(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    has_scanned = threading.Event()
    examine_all, read = Watcher._examine_all, barrier._read

    def examine_late(*arguments: Any) -> Any:
        has_scanned.wait(SECONDS)
        return examine_all(*arguments)

    async def read_and_tell(*arguments: Any) -> Watcher:
        watcher = await read(*arguments)
        has_scanned.set()
        return watcher

    async def story(ingestor: Ingestor) -> None:
        await until(node.memory.scanned, "the first scan")
        with (node.root / PATH).open("wb", buffering=0) as log:
            log.write(CONTENT)
            await check(ingestor)
            assert node.puts[f"run/{PATH}"].size == len(CONTENT)

    monkeypatch.setattr(Watcher, "_examine_all", examine_late)
    monkeypatch.setattr(barrier, "_read", read_and_tell)
    node.play(story)


def test_a_log_that_is_reported_again_while_the_checks_copy_is_queued(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_open = barrier._copy_open

    async def copy_and_report(ingestor: Ingestor, *arguments: Any) -> None:
        await copy_open(ingestor, *arguments)
        ingestor.found(found_at(PATH, "run", (node.root / PATH).stat(), is_open=True))

    async def story(ingestor: Ingestor) -> None:
        monkeypatch.setattr(ingestor.pacing, "pause_seconds", lambda _: 0.0)
        with (node.root / PATH).open("wb", buffering=0) as log:
            log.write(CONTENT)
            await until(lambda: PATH in ingestor.watcher.being_written, "the writer to be noticed")
            await check(ingestor)
            assert node.puts[f"run/{PATH}"].size == len(CONTENT)

    monkeypatch.setattr(barrier, "_copy_open", copy_and_report)
    node.play(story)
