"""Which parts of a stream get the link, with a real core and a target in memory."""

import asyncio
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.backup.contents import read_range
from node.backup.streams import copier
from node.backup.streams.part_uploads import PartUploads
from node.backup.streams.targets import BucketTarget
from node.objectstore.values import InMemory, RequestControl
from protocol import events as e
from protocol.chunks import CHUNK_BYTES
from protocol.composites import position_of
from protocol.holds import Hold
from protocol.links.concurrency import REQUESTS_MAX
from tests.support.components.stream_backups import EPOCH, STREAM, Memory, records_of
from tests.support.components.watched_folders import until
from tests.support.core.cores import NOW, Bench

pytestmark = pytest.mark.system

PART_BYTES = 4 * CHUNK_BYTES


class Link(Memory):
    """A target that keeps reading a large part, as a slow upload does, until the test lets it finish."""

    def __init__(self) -> None:
        super().__init__()
        self.begun: list[int] = []
        self.finishing = threading.Event()

    def write(self, key, source, path=None, archived=None):
        if source.size == PART_BYTES:
            self.begun.append(read_range(source, 1, 0)[0])
            while not self.finishing.wait(0.005):
                read_range(source, 1, 0)
        super().write(key, source, path, archived)


def save(index, part):
    large, last = records_of(index, part)
    return replace(large, size=PART_BYTES), last


@pytest.fixture
def bench(monkeypatch):
    async def with_content(context, in_thread, record, use):
        number = position_of(record.name).number
        return await in_thread(use, InMemory(bytes([number]) * record.size))

    monkeypatch.setattr(copier, "with_content", with_content)
    monkeypatch.setattr(copier, "CHECK_SECONDS", 0.005)
    monkeypatch.setattr(copier.StreamCopier, "_is_reachable", lambda self, record: True)
    monkeypatch.setattr(PartUploads, "bytes_per_second", PART_BYTES / 10)
    alpha = Bench("alpha").boot()
    monkeypatch.setattr(type(alpha.core.backlog), "has_bytes", lambda self, digest: True)
    context = SimpleNamespace(core=alpha.core, now_ms=lambda: NOW, backup_uploads=[], flushed_streams=set())
    link = Link()
    yield alpha, link, copier.StreamCopier(context, STREAM, link, asyncio.to_thread)
    link.finishing.set()


@pytest.mark.parametrize(("notice_seconds", "is_displaced"), [(0, False), (11, False), (30, True)])
def test_during_a_notice_a_newer_save_takes_the_link_only_if_it_can_finish(bench, notice_seconds, is_displaced):
    alpha, link, uploader = bench
    stored = []

    async def upload():
        alpha.has(*save(1, 0))
        await uploader.survey()
        task = asyncio.create_task(uploader.upload(lambda: stored.append(len(link.begun))))
        await until(lambda: link.begun)
        alpha.has(*save(3, 2))
        if notice_seconds:
            alpha.core.handle(e.Notice(NOW + 1000 * notice_seconds, ""), NOW)
        try:
            await asyncio.sleep(10 * copier.CHECK_SECONDS)
            await until(lambda: len(link.begun) > is_displaced)
        finally:
            link.finishing.set()
        await task

    asyncio.run(upload())
    assert link.begun == ([0, 2, 0] if is_displaced else [0])
    assert stored == ([2, 3] if is_displaced else [1])


def test_an_older_save_waits_until_the_flush_of_the_last_one_has_ended(bench):
    """The confirmation of the last save needs the next pass."""
    alpha, link, uploader = bench
    link.finishing.set()

    async def upload():
        alpha.has(*save(1, 0), *save(3, 2))
        uploader._context.flushed_streams.add(STREAM)
        await uploader.survey()
        assert await uploader.upload()
        assert (link.begun, len(uploader.deferred)) == ([2], 1)
        uploader._context.flushed_streams.clear()
        await uploader.upload()

    asyncio.run(upload())
    assert link.begun == [2, 0]


@pytest.mark.parametrize("reason", ["held", "stale", "partial"])
def test_a_flush_sends_a_save_that_a_later_snapshot_does_not_replace(bench, monkeypatch, reason):
    alpha, link, uploader = bench
    link.finishing.set()
    (part, index), (later_part, later) = save(1, 0), save(3, 2)
    if reason == "held":
        hold = Hold(STREAM, position_of(index.name), None, "best")
        monkeypatch.setattr("protocol.streams.holding.in_force", lambda view, stream: [hold])
    elif reason == "stale":
        index = replace(index, meta=(("generation", 1), *index.meta))
    else:
        later = replace(later, meta=(*later.meta, ("partial", 1)))

    async def upload():
        alpha.has(later_part, later)
        await uploader.survey()
        await uploader.upload()
        alpha.has(part, index)
        uploader._context.flushed_streams.add(STREAM)
        await uploader.upload()

    asyncio.run(upload())
    assert link.begun == [2, 0]


@pytest.mark.parametrize("limit", [1, 16, REQUESTS_MAX])
def test_more_files_are_sent_at_once_than_the_pool_runs_so_that_it_can_grow(monkeypatch, limit):
    monkeypatch.setattr("node.objectstore.pool.Lane.limit", limit)
    target = BucketTarget(SimpleNamespace(control=RequestControl(), location=SimpleNamespace(prefix="")))
    assert PartUploads(target, None).limit > limit


def test_an_early_part_waits_for_a_whole_save_and_is_not_sent_again_with_its_own(bench):
    alpha, link, uploader = bench
    link.finishing.set()
    early, index = save(3, 2)

    async def upload():
        alpha.has(*save(1, 0), early)
        await uploader.survey()
        await uploader.send_early(lambda: EPOCH)
        assert not link.begun
        await uploader.upload()
        await uploader.send_early(lambda: EPOCH)
        assert link.begun == [0, 2]
        alpha.has(index)
        await uploader.upload()

    asyncio.run(upload())
    assert (link.begun, uploader.files) == ([0, 2], 2)
