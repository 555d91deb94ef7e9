"""Tests the upload of a stream's snapshots, with a real core and a target in memory."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.backup.streams import copier
from node.objectstore.values import InMemory
from protocol import events as e
from protocol.composites import Numbers, Retirement, position_of, retirement_name
from tests.support.components.stream_backups import EPOCH, STREAM, Memory, records_of
from tests.support.core.cores import NOW, Bench

pytestmark = pytest.mark.system


@pytest.mark.main
def test_a_snapshot_that_is_retired_during_its_upload_is_stored_without_that_retirement(monkeypatch):
    """A new cluster records a document's retirements first, and would then restore nothing."""
    alpha = Bench("alpha").boot().has(*records_of(3, 2))
    name = retirement_name(STREAM, EPOCH)
    alpha.done(e.Declare(0, name, Retirement(2, Numbers.of([])).meta()))
    earlier = alpha.core.ctx.current(name)

    async def with_content(context, in_thread, record, use):
        alpha.has(*records_of(5, 4)).done(e.Declare(0, name, Retirement(6, Numbers.of([4, 5])).meta()))
        return use(InMemory(b"%d" % position_of(record.name).number))

    async def upload():
        context = SimpleNamespace(core=alpha.core, now_ms=lambda: NOW, backup_uploads=[], flushed_streams=set())
        uploader = copier.StreamCopier(context, STREAM, Memory(), asyncio.to_thread)
        await uploader.survey()
        await uploader.upload()
        return await uploader.survey()

    monkeypatch.setattr(copier, "with_content", with_content)
    monkeypatch.setattr(copier, "_read", lambda source: source.content)
    monkeypatch.setattr(copier.StreamCopier, "_is_reachable", lambda self, record: True)
    (stored,) = asyncio.run(upload()).verified.values()
    assert position_of(stored.index.name).number == 3
    assert stored.ancestry == (earlier,)


@pytest.mark.main
def test_a_snapshot_that_differs_only_in_logs_is_deferred_but_a_save_is_not(monkeypatch):
    alpha = Bench("alpha").boot()
    for number, save in ((1, 1), (3, 2), (5, 2)):
        part, index = records_of(number, number - 1)
        alpha.has(part, replace(index, meta=(*index.meta, ("save", save), ("change", save))))

    async def with_content(context, in_thread, record, use):
        return use(InMemory(b"%d" % position_of(record.name).number))

    async def upload():
        await uploader.survey()
        assert await uploader.upload(may_defer=True)
        return [position_of(each.index.name).number for each in (await uploader.survey()).verified.values()]

    monkeypatch.setattr(copier, "with_content", with_content)
    monkeypatch.setattr(copier.StreamCopier, "_is_reachable", lambda self, record: True)
    context = SimpleNamespace(core=alpha.core, now_ms=lambda: NOW, backup_uploads=[], flushed_streams=set())
    uploader = copier.StreamCopier(context, STREAM, Memory(), asyncio.to_thread)
    assert asyncio.run(upload()) == [5, 1]
    assert asyncio.run(upload()) == [5, 3, 1]
