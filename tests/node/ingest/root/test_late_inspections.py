"""An inspection of a checkpoint directory that began before a request never answers that request."""

import asyncio
import shutil
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.ingest.root import barrier
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.checkpoints.ingest import CheckpointIngestor
from node.ingest.root.found import FolderFound
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.watcher import Watcher
from protocol.errors import Code, Reason
from protocol.fleet import Fleet, Routing
from protocol.names import folder_name
from tests.support.components.ingestors import Node
from tests.support.components.net import until
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import COMPLETE, saved

STEP = "checkpoints/checkpoint-500"
NAME = folder_name(f"checkpoint/{STEP}")
FILES = COMPLETE["Hugging Face Trainer"][1]
HALF = {path: content for path, content in FILES.items() if path != "trainer_state.json"}
SECONDS = 20.0  # reached only on a failure


class Inspections:
    """Holds back the result of one inspection."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_holding = False
        self._holds_next = False
        self._released = threading.Event()
        self._handled = asyncio.Event()
        inspect, process = CheckpointIngestor._inspect, CheckpointIngestor._process

        def late(*arguments: Any) -> Any:
            is_held, self._holds_next = self._holds_next, False
            result = inspect(*arguments)
            if is_held:
                self.is_holding = True
                self._released.wait(SECONDS)
            return result

        async def noted(*arguments: Any) -> None:
            await process(*arguments)
            if self._released.is_set():
                self._handled.set()

        monkeypatch.setattr(CheckpointIngestor, "_inspect", late)
        monkeypatch.setattr(CheckpointIngestor, "_process", noted)

    async def hold(self, ingestor: Ingestor, change: Callable[[], object] = bool) -> None:
        """Start an inspection after a change, and return when it has read the directory."""
        await until(lambda: STEP not in ingestor.folders._busy, "no inspection to run")
        self._holds_next = True
        change()
        ingestor.folders.found(FolderFound(STEP, "checkpoint", live=True))
        await until(lambda: self.is_holding, "an inspection to be held")

    async def release(self) -> None:
        """Return when the ingestor has handled the held result."""
        self._released.set()
        await self._handled.wait()


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node that learns of changes only when it is asked, as on a network volume."""
    monkeypatch.setattr("node.ingest.root.inotify._open_inotify", lambda: None)
    return Node(tmp_path, fleet=Fleet("test", Routing(settle_seconds=0.05, auto_sync_interval_seconds=3600)))


@pytest.fixture
def inspections(monkeypatch: pytest.MonkeyPatch) -> Inspections:
    return Inspections(monkeypatch)


async def ask(ingestor: Ingestor, path: str = STEP, seconds: float = SECONDS) -> dict[str, Reason]:
    return await ingest_barrier(ingestor, asyncio.get_running_loop().time() + seconds, path)


def around_scans(monkeypatch: pytest.MonkeyPatch, is_before: bool, action: Callable[[], Awaitable[None]]) -> None:
    """Run an action before or after the next scan of one path."""
    look_at = Watcher.look_at

    async def scan(watcher: Watcher, path: str) -> None:
        monkeypatch.setattr(Watcher, "look_at", look_at)
        if is_before:
            await action()
        await look_at(watcher, path)
        if not is_before:
            await action()

    monkeypatch.setattr(Watcher, "look_at", scan)


@pytest.mark.costly
@pytest.mark.parametrize("before_the_scan", [True, False])
@pytest.mark.parametrize("earlier", [HALF, FILES], ids=["incomplete", "ingested"])
def test_a_barrier_ingests_what_was_saved_during_an_inspection(
    node: Node, inspections: Inspections, monkeypatch: pytest.MonkeyPatch, earlier: dict, before_the_scan: bool
) -> None:
    folder = write_folder(node.root / STEP, earlier)

    async def story(ingestor: Ingestor) -> None:
        await ask(ingestor)
        node.puts.clear()
        await inspections.hold(ingestor)
        (folder / "trainer_state.json").write_bytes(FILES["trainer_state.json"] + b"\n")
        around_scans(monkeypatch, before_the_scan, inspections.release)
        assert await ask(ingestor) == {}
        assert NAME in node.puts

    node.play(story)


def test_a_barrier_that_runs_out_of_time_does_not_report_an_outdated_reason(
    node: Node, inspections: Inspections
) -> None:
    folder = write_folder(node.root / STEP, HALF)

    async def story(ingestor: Ingestor) -> None:
        assert (await ask(ingestor))[STEP].code is Code.CHECKPOINT_INCOMPLETE
        await inspections.hold(ingestor)
        write_folder(folder, FILES)
        assert (await ask(ingestor, seconds=0.2))[STEP].code is Code.TIMEOUT
        await inspections.release()

    node.play(story)


@pytest.mark.parametrize("path", [STEP, ""])
def test_later_requests_neither_delay_a_barrier_nor_hide_an_incomplete_directory(
    node: Node, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    write_folder(node.root / STEP, HALF)
    in_thread = CheckpointIngestor._in_thread

    async def with_a_request(folders: CheckpointIngestor, *arguments: Any) -> Any:
        folders.recheck_all()
        return await in_thread(folders, *arguments)

    async def story(ingestor: Ingestor) -> None:
        monkeypatch.setattr(CheckpointIngestor, "_in_thread", with_a_request)
        assert (await ask(ingestor, path))[STEP].code is Code.CHECKPOINT_INCOMPLETE

    node.play(story)


def test_a_directory_that_is_saved_again_while_its_deletion_is_noticed_stays_a_checkpoint(
    node: Node, inspections: Inspections, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_folder(node.root / STEP, HALF)

    async def story(ingestor: Ingestor) -> None:
        await ask(ingestor)
        await inspections.hold(ingestor, lambda: shutil.rmtree(folder))
        write_folder(folder, FILES)
        around_scans(monkeypatch, False, inspections.release)
        assert await ask(ingestor) == {}
        assert ingestor.watcher.watches(f"{STEP}/", "checkpoint")

    node.play(story)


def test_events_during_each_inspection_do_not_delay_a_barrier(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    write_folder(node.root / STEP, HALF)
    process = CheckpointIngestor._process

    def with_an_event(folders: CheckpointIngestor, *arguments: Any) -> Any:
        folders.found(FolderFound(STEP, "checkpoint", live=True))
        return process(folders, *arguments)

    async def story(ingestor: Ingestor) -> None:
        monkeypatch.setattr(CheckpointIngestor, "_process", with_an_event)
        ingestor.folders.recheck_all()
        asked = time.monotonic()
        await until(
            lambda: any(each.is_incomplete_after(asked) for each in ingestor.folders._busy.values()), "a result"
        )
        assert STEP not in ingestor.folders.ingesting(asked)

    node.play(story)


@pytest.mark.costly
def test_a_directory_that_is_completed_while_a_barrier_waits_for_a_file_is_ingested(node: Node) -> None:
    node.fleet = replace(node.fleet, routing=replace(node.fleet.routing, settle_seconds=0.5))
    folder = write_folder(node.root / STEP, {"model_world_size_2_rank_0.pt": saved(0)})

    async def story(ingestor: Ingestor) -> None:
        await ask(ingestor)
        ingestor.running.add("checkpoints/large.pt")
        asked = time.monotonic()
        asking = asyncio.create_task(ask(ingestor, ""))
        await until(lambda: ingestor.folders._asked > asked and STEP not in ingestor.folders.ingesting(), "a result")
        await asyncio.sleep(4 * barrier.POLL_SECONDS)
        write_folder(folder, {"model_world_size_2_rank_1.pt": saved(1)})
        await until(lambda: not node.lacks(STEP), "the directory to be complete")
        ingestor.running.clear()
        assert await asking == {}
        assert NAME in node.puts

    node.play(story)
