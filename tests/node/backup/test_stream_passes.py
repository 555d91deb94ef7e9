"""When a stream's passes run. The core is a mock, and so is the copier."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from node.backup.streams import live
from node.backup.streams.archive import Inventory
from node.objectstore.values import BucketDeniedError
from protocol.chunks import CHUNK_BYTES
from protocol.names import called
from protocol.placement.backup import Step
from protocol.streams.summary import Summary
from protocol.values import Record
from tests.support.components.stream_backups import STREAM, record

pytestmark = [pytest.mark.main, pytest.mark.system]


def index(number: int, save: int, change: int) -> Record:
    return replace(record(number, []), meta=Summary(save=save, change=change).meta())


def printed(number: int) -> Record:
    return replace(record(number, []), name=record(number, []).name.replace(STREAM, f"{STREAM}/spore-output-0"))


def passes_after(records: list[Record], copier: AsyncMock, is_postponing: bool = False) -> list[int]:
    """Note each record in turn, and return the number of uploads that have begun soon after each."""
    uploads = Mock(
        availability=Mock(usable=AsyncMock()),
        **{"backlog.items": {}, "context.core.backlog.is_stream_awaited": lambda _: is_postponing},
    )
    streams = live.BucketStreams(uploads)
    streams._step = lambda tracked: Step.UPLOAD
    streams._reconcile, streams._store_loose = Mock(), AsyncMock()
    name = called(records[0].name)
    streams._streams[name] = live.Tracked(name, copier)
    copier.configure_mock(has_postponed=is_postponing, deferred={records[0]: 0} if is_postponing else {})
    copier.configure_mock(files=0, size_bytes=0, **{"survey.return_value": Inventory()})

    async def follow() -> list[int]:
        task = asyncio.create_task(streams.run())
        counts = []
        for each in records:
            streams.note(each)
            for _ in range(3):
                await asyncio.sleep(live.POLL_SECONDS)
            counts.append(copier.upload.call_count)
        task.cancel()
        return counts

    return asyncio.run(follow())


def test_logs_and_output_wait_but_a_save_or_another_change_does_not() -> None:
    logs = [index(number, 1, 1) for number in range(6)]
    records = [*logs, index(6, 2, 2), index(7, 2, 2), index(8, 2, 3)]
    assert passes_after(records, AsyncMock()) == [1, 1, 1, 1, 1, 1, 2, 2, 3]
    assert passes_after([*map(printed, range(3))], AsyncMock()) == [1, 1, 1]


def test_the_snapshot_that_completes_an_early_upload_is_not_paced() -> None:
    edits = [index(number, 0, number) for number in range(1, live.PASSES_BURST + 2)]
    early = replace(record(10), size=2 * CHUNK_BYTES)
    whole = replace(record(11, [10]), meta=(*record(11, [10]).meta, *Summary(change=11).meta()))
    with patch.multiple(live.BucketStreams, _uploads_at_once=Mock(), _wake_early=Mock()):
        counts = passes_after([*edits, early, whole], AsyncMock())
    assert counts[-3:] == [live.PASSES_BURST, live.PASSES_BURST, live.PASSES_BURST + 1]


def test_a_postponed_save_causes_no_further_pass_until_a_record_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    async def upload(*_: object) -> bool:
        await asyncio.sleep(0)
        return True

    monkeypatch.setattr(live, "POSTPONED_SECONDS", 3600.0)
    copier = AsyncMock(**{"upload.side_effect": upload})
    assert passes_after([index(1, 1, 1), index(2, 2, 2)], copier, is_postponing=True) == [1, 2]


def test_a_failed_deletion_delays_no_save(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "backoff", lambda *_: 300.0)
    copier = AsyncMock(**{"prune.side_effect": BucketDeniedError("403")})
    assert passes_after([index(save, save, save) for save in (1, 2, 3)], copier) == [1, 2, 3]
    assert copier.prune.call_count == 1
