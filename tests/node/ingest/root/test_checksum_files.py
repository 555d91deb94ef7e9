"""A model and its checksum get adjacent timestamps, so that no other trainer's promotion ranks between them."""

import asyncio
import threading
from pathlib import Path

import pytest

from node.ingest.root.found import found_at
from node.ingest.root.ingestor import Ingestor
from protocol.events import Event, Put
from storage.errors import FileChangingError
from tests.support.components.ingestors import Node
from tests.support.components.net import until
from tests.support.disks.blobstores import some_bytes

MODEL, CHECKSUM, OTHER = "runs/best.pth", "runs/best.pth.sha256", "runs/other.sha256"
CONTENTS = {MODEL: some_bytes(100_000), CHECKSUM: b"sum", OTHER: b"other"}


class Promotion:
    """Reports files to an ingestor whose read of the model lasts until `is_hashed` is set."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node = Node(folder)
        self.is_hashed = threading.Event()
        self.error: Exception | None = None
        accept_file = self.node.bench.blobstore.accept_file

        def accept_slowly(path: str, *arguments, **options):
            if path == MODEL:
                self.is_hashed.wait(60)
                if self.error:
                    raise self.error
            return accept_file(path, *arguments, **options)

        monkeypatch.setattr(self.node.bench.blobstore, "accept_file", accept_slowly)

    def report(self, ingestor: Ingestor, *paths: str) -> None:
        for path in paths:
            ingestor.found(found_at(path, "run", self.node.bench.write(path, CONTENTS[path]).stat()))

    async def put(self, path: str) -> None:
        await until(lambda: f"run/{path}" in self.node.puts, f"the put of {path}")


@pytest.mark.parametrize("order", ["model first", "checksum first", "checksum during the read"])
def test_a_checksum_is_recorded_together_with_its_model(tmp_path: Path, monkeypatch, order: str) -> None:
    promotion = Promotion(tmp_path, monkeypatch)
    puts_by_turn: list[list[str]] = []  # after each put: those at the end of that turn of the event loop

    async def story(ingestor: Ingestor) -> None:
        def post(event: Event) -> None:
            promotion.node._post(event)
            if isinstance(event, Put):
                asyncio.get_running_loop().call_soon(lambda: puts_by_turn.append(list(promotion.node.puts)))

        await ingestor.watcher.stop()
        ingestor.post = post
        if order == "checksum during the read":
            promotion.report(ingestor, MODEL)
            await until(lambda: MODEL in ingestor.running, "the read to begin")
            promotion.report(ingestor, CHECKSUM)
        else:
            promotion.report(ingestor, *sorted((MODEL, CHECKSUM), reverse=order == "checksum first"))
        promotion.report(ingestor, OTHER)
        await promotion.put(OTHER)
        promotion.is_hashed.set()
        await until(lambda: len(puts_by_turn) == 3, "all puts")

    promotion.node.play(story)
    assert puts_by_turn[:2] == [[f"run/{OTHER}"], [f"run/{OTHER}", f"run/{MODEL}", f"run/{CHECKSUM}"]]


@pytest.mark.parametrize("error", [FileChangingError("changed"), OSError("failed")], ids=["changing", "unreadable"])
def test_a_model_that_cannot_be_read_does_not_hold_its_checksum_back(tmp_path: Path, monkeypatch, error) -> None:
    promotion = Promotion(tmp_path, monkeypatch)
    promotion.error = error
    promotion.is_hashed.set()

    async def story(ingestor: Ingestor) -> None:
        await ingestor.watcher.stop()
        promotion.report(ingestor, MODEL, CHECKSUM)
        await promotion.put(CHECKSUM)
        await until(lambda: not ingestor.running, "the batch to end")

    promotion.node.play(story)
