"""A stream in a backup: its documents, what is uploaded and pruned, and two nodes that work on it at once."""

import asyncio
import gzip
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.backup.streams import planning
from node.backup.streams.archive import StreamArchive
from node.backup.streams.copier import StreamCopier
from node.commands.workflows.adopt.streams import StreamAdoption
from node.commands.workflows.adopt.submit import Delivery
from node.objectstore.values import BucketError
from node.reader.backups.layout import DELETING, REMOVED, decode, part_key
from protocol.composites import Retirement, position_of, retirement_name
from protocol.retention.backup_retention import surplus_documents, surplus_parts
from tests.support.components.stream_backups import (
    BY_WRITER,
    EPOCH,
    FOLDER,
    NEW,
    OLD,
    STREAM,
    Memory,
    epochs,
    pruned,
    record,
    snapshot,
    stored,
)

pytestmark = [pytest.mark.main, pytest.mark.system]


def test_only_a_retirement_deletes_and_never_the_newest_snapshot() -> None:
    archive = stored(Memory(), OLD, NEW)
    assert pruned(archive, epochs(NEW)) == [0, 1, 2, 3, 4]
    assert pruned(archive, epochs(NEW, retirement=replace(BY_WRITER, author="b"))) == [0, 1, 2, 3, 4]
    assert pruned(archive, epochs(retirement=Retirement(3, through=2))) == [0, 1, 2, 3, 4]  # the backup has a later one
    assert pruned(archive, epochs(NEW, retirement=BY_WRITER)) == [1, 3, 4]
    assert pruned(archive, epochs(retirement=Retirement(5, through=4))) == [1, 3, 4]


@pytest.mark.parametrize("catching_up", [False, True])
def test_pruning_a_deleted_stream_is_unfinished_until_its_snapshot_is_marked(catching_up: bool) -> None:
    stored(target := Memory(), NEW)
    context = Mock(**{"core.streams.ctx.routing.trash_percent": 10})
    context.core.streams.trash.records.return_value = {}
    context.core.streams.ctx.current.return_value = None
    context.core.streams.ctx.catalog.below.return_value = []
    context.core.streams.ctx.catalog.versions.return_value = ()
    context.core.streams.epochs.return_value = epochs(retirement=Retirement(5, through=4))
    context.core.streams.ctx.names_being_committed.return_value = ()
    context.core.anti_entropy.is_catching_up.return_value = catching_up
    copier = StreamCopier(context, STREAM, target, asyncio.to_thread)
    copier.archive.survey()
    finished = asyncio.run(copier.prune())
    assert finished is any(key.endswith(REMOVED) for key in target.contents) is (not catching_up)


def test_pruning_does_not_rely_on_a_retirement_whose_commit_fails() -> None:
    stored(target := Memory(), OLD, NEW)
    before = set(target.contents)
    context = Mock(**{"core.streams.ctx.routing.trash_percent": 10})
    context.core.streams.trash.records.return_value = {}
    view = context.core.streams
    view.ctx.current.return_value = None
    view.ctx.catalog.below.return_value = []
    view.ctx.catalog.versions.return_value = ()
    view.trash.hides.return_value = False
    view.epochs.return_value = epochs(NEW, retirement=BY_WRITER)

    def commit_that_fails():
        yield [retirement_name(STREAM, EPOCH)]
        view.epochs.return_value = epochs(OLD, NEW)
        yield []

    view.ctx.names_being_committed.side_effect = commit_that_fails()
    copier = StreamCopier(context, STREAM, target, asyncio.to_thread)
    copier.archive.survey()
    asyncio.run(copier.prune())
    assert set(target.contents) == before


def test_a_retired_snapshot_is_hidden_at_once_and_deleted_after_its_grace_period() -> None:
    stored(target := Memory(), OLD, NEW)
    context = Mock(**{"core.streams.ctx.routing.trash_percent": 10})
    context.core.streams.trash.records.return_value = {}
    view = context.core.streams
    view.ctx.current.return_value = view.trash.hides.return_value = view.trash.bars_recovery.return_value = None
    view.ctx.catalog.below.return_value = view.ctx.catalog.versions.return_value = ()
    view.ctx.names_being_committed.return_value = ()
    view.epochs.return_value = epochs(NEW, retirement=BY_WRITER)
    for days, expected in ((0, [NEW, OLD]), (6, [NEW, OLD]), (8, [NEW])):
        view.ctx.now_ms = (time.time() + days * 86_400) * 1000
        copier = StreamCopier(context, STREAM, target, asyncio.to_thread)
        copier.archive.survey()
        asyncio.run(copier.prune())
        inventory = copier.archive.survey()
        assert ([*inventory.complete.values()], [*inventory.verified.values()]) == (expected, [NEW])
    assert len(target.contents) == len(NEW.records) + 1


@pytest.mark.parametrize("returns", [False, True])
def test_the_old_parts_of_a_missing_document_get_a_grace_period(returns: bool) -> None:
    stored(target := Memory(), OLD, NEW)
    before = dict(target.contents)
    document = FOLDER + OLD.encode()[0]
    del target.contents[document]
    context = Mock(**{"core.streams.ctx.routing.trash_percent": 10})
    context.core.streams.trash.records.return_value = {}
    view = context.core.streams
    view.ctx.current.return_value = view.trash.hides.return_value = view.trash.bars_recovery.return_value = None
    view.ctx.catalog.below.return_value = view.ctx.catalog.versions.return_value = ()
    view.ctx.names_being_committed.return_value = ()
    view.epochs.return_value = epochs(NEW)
    copier = StreamCopier(context, STREAM, target, asyncio.to_thread)
    copier.archive.survey()
    asyncio.run(copier.prune())
    assert before.keys() - target.contents.keys() == {document}
    assert pruned(copier.archive, {}, now=6 * 86_400) == [0, 1, 2, 3, 4]
    if returns:
        target.contents[document] = before[document]
    assert pruned(copier.archive, {}, now=8 * 86_400) == ([0, 1, 2, 3, 4] if returns else [1, 3, 4])
    assert target.contents.keys() <= before.keys()


def test_a_part_without_a_snapshot_is_deleted_once_it_is_old_unless_a_document_is_unreadable() -> None:
    archive = stored(target := Memory(), NEW)
    target.contents[FOLDER + part_key(record(9).digest)] = b"9"
    archive.mark_removed(part_key(record(9).digest))
    assert pruned(archive, {}) == [1, 3, 4, 9]
    target.contents[later := f"{FOLDER}snapshots/ff.jsonl.gz"] = gzip.compress(b'{"format": 2, "bundles": {}}\n')
    assert pruned(archive, {}, now=1_000_000) == [1, 3, 4, 9]
    del target.contents[later]
    assert pruned(archive, {}, now=1_000_000) == [1, 3, 4]


def test_a_snapshot_is_not_verified_while_another_node_deletes_its_parts() -> None:
    deleter, refused = stored(target := Memory(), OLD, NEW), []

    def upload() -> None:
        with pytest.raises(BucketError) as raised:
            stored(target, snapshot(6, 0))
        refused.append(raised.value)

    target.before_delete = upload
    pruned(deleter, epochs(NEW, retirement=BY_WRITER))
    assert len(refused) == 1
    assert not any(DELETING in key for key in target.contents)


def test_a_deleter_spares_the_parts_of_a_snapshot_that_arrived_after_its_plan() -> None:
    deleter, known = stored(target := Memory(), OLD, NEW), epochs(NEW, retirement=BY_WRITER)
    documents = surplus_documents(known, (inventory := deleter.survey()).backup)
    parts = surplus_parts(known, inventory.backup, documents, (), 1_000)
    uploader = stored(target, late := snapshot(6, 0))
    deleter.prune(documents, parts)
    assert [each.index for each in uploader.survey().verified.values()] == [late.index, NEW.index]


def test_a_chain_of_segments_needs_one_document_and_small_parts_share_a_tar() -> None:
    first = snapshot(1, 0)
    second = snapshot(2, 0, first.index)
    third = snapshot(3, 0, first.index, second.index)
    archive, known = stored(Memory(), first), epochs(third)
    assert list(planning.lacking(known, archive.inventory, bool)) == [list(third.records)]
    assert list(planning.lacking(known, archive.inventory, third.index.__ne__)) == [list(second.records)]
    key = archive.add_bundle(contents := {second.index.digest: b"2", third.index.digest: b"3"})
    archive.add_snapshot(replace(third, bundles=dict.fromkeys(contents, key)))
    assert [archive.inventory.snapshots[k] for k in surplus_documents(known, archive.inventory.backup)] == [first]
    reader, content = StreamArchive(archive.target, FOLDER), bytearray()
    reader.survey()
    for each in third.records:
        reader.read(each, content.extend)
    assert content == b"0123"


def test_a_retired_snapshot_returns_in_a_new_epoch_if_the_cluster_has_lost_its_successors() -> None:
    class Agent:
        def __init__(self) -> None:
            self.recorded: list[str] = []

        def ask(self, command: str, records: list[str], left_ms: int) -> list[dict[str, str]]:
            self.recorded += [line for line in records if EPOCH not in line]
            return [{"standing": "retired" if EPOCH in line else "recorded", "why": ""} for line in records]

    delivery = Delivery(agent := Agent())  # type: ignore[arg-type]
    StreamAdoption(delivery, lambda record: iter(())).run((), [NEW.records, OLD.records])
    assert len(agent.recorded) == len(NEW.records)
    assert [(row["name"], row["why"]) for row in delivery.rows] == [(STREAM, "")]


@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.data())
def test_a_damaged_document_is_rejected_or_lists_a_whole_snapshot(data: st.DataObject) -> None:
    _, content = NEW.encode()
    assert decode(content, {}) == NEW
    assert decode(content[: data.draw(st.integers(0, len(content) - 1))], {}) is None
    text = gzip.decompress(content)
    first = data.draw(st.integers(0, len(text)))
    damaged = text[:first] + data.draw(st.binary(max_size=3)) + text[first + data.draw(st.integers(0, 400)) :]
    found = decode(gzip.compress(damaged), {})
    assert found is None or [position_of(r.name).number for r in found.records][:-1] == [1, 3]
