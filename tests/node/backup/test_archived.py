"""Objects that a lifecycle rule has archived, and readers that meet a pruning. The bucket is in memory."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.backup.streams import copier
from node.backup.streams.archive import StreamReader
from node.commands.workflows.adopt import from_bucket
from node.objectstore.values import Info, InMemory, ObjectArchivedError
from node.reader.backups.layout import part_key
from protocol.composites import position_of
from protocol.retention.backup_retention import surplus_documents
from tests.support.components.stream_backups import FOLDER, NEW, OLD, STREAM, Memory, epochs, records_of, stored
from tests.support.core.cores import NOW, Bench

pytestmark = [pytest.mark.main, pytest.mark.system]


@pytest.mark.parametrize("folder", ["parts", "snapshots"])
@pytest.mark.parametrize("parts", [(2,), ()])
def test_an_archived_object_is_uploaded_again(monkeypatch: pytest.MonkeyPatch, folder: str, parts: tuple[int]) -> None:
    records = records_of(3, 2)
    alpha = Bench("alpha").boot().has(*records)
    target = Memory()
    for number in parts:  # otherwise, the part and the index share a bundle
        target.contents[FOLDER + part_key(records[0].digest)] = b"%d" % number

    async def with_content(context, in_thread, record, use):
        return use(InMemory(b"%d" % position_of(record.name).number))

    async def upload():
        context = SimpleNamespace(core=alpha.core, now_ms=lambda: NOW, backup_uploads=[], flushed_streams=set())
        uploader = copier.StreamCopier(context, STREAM, target, asyncio.to_thread)
        await uploader.survey()
        assert await uploader.upload()
        return await uploader.survey()

    monkeypatch.setattr(copier, "with_content", with_content)
    monkeypatch.setattr(copier.StreamCopier, "_is_reachable", lambda self, record: True)
    asyncio.run(upload())
    target.archived = {key for key in target.contents if f"/{folder}/" in key}
    assert not StreamReader(target, FOLDER).survey().readable
    assert [each.records for each in asyncio.run(upload()).readable.values()] == [tuple(records)]
    assert not target.archived


def test_an_archived_snapshot_is_kept_and_its_reader_learns_why_it_fails() -> None:
    archive = stored(target := Memory(), OLD, NEW)
    target.archived = {FOLDER + part_key(NEW.records[1].digest)}
    inventory = archive.survey()
    assert [*inventory.readable.values()] == [OLD]
    assert [*inventory.complete.values()] == [NEW, OLD]
    assert surplus_documents(epochs(OLD, NEW), inventory.backup) == []
    with pytest.raises(ObjectArchivedError):
        archive.read(NEW.records[1], print)


@pytest.mark.parametrize("archived", [0, 1])
def test_pruning_keeps_the_readable_one_of_two_documents_of_a_snapshot(archived: int) -> None:
    archive = stored(target := Memory(), NEW)
    bundle = archive.add_bundle({NEW.index.digest: b"4"})
    twins = NEW, replace(NEW, bundles={NEW.index.digest: bundle})
    archive.add_snapshot(twins[1])
    target.archived = {FOLDER + twins[archived].key_of(NEW.index)}
    assert surplus_documents(epochs(NEW), archive.survey().backup) == [twins[archived].encode()[0]]


def test_a_reader_finds_the_successor_of_a_document_that_is_pruned_after_its_listing() -> None:
    class Pruned(Memory):
        def objects(self, prefix):
            listed = super().objects(prefix)
            self.contents = after.contents
            return listed

    stored(before := Memory(), OLD)
    stored(after := Memory(), NEW)
    target = Pruned()
    target.contents = before.contents
    assert [*StreamReader(target, FOLDER).survey().verified.values()] == [NEW]


@pytest.mark.parametrize("order", [1, -1])
def test_adopt_takes_the_new_copy_of_an_archived_file(order: int) -> None:
    version = NEW.index
    copies = [Info("archived", 1, "a", archived=True), Info("again", 1, "b")]
    restoration = from_bucket._Restoration(Mock(), Mock(), Mock())
    for info in copies[::order]:
        restoration._note(version, info)
    assert restoration._info(version).key == "again"
