"""Which node writes the removal marker of a deleted stream. The bucket is in memory, and the core is a mock."""

import asyncio
import time
from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from node.backup.shutdown import MARKER_SECONDS_MAX, FinalUploads
from node.backup.streams.archive import StreamArchive
from node.backup.streams.copier import StreamCopier
from node.backup.streams.live import BucketStreams, Tracked
from protocol.composites import Retirement, retirement_name
from protocol.placement.backup import Step
from tests.support.components.stream_backups import EPOCH, FOLDER, NEW, STREAM, Memory, epochs, stored

pytestmark = [pytest.mark.main, pytest.mark.system]

REMOVAL = replace(NEW.index, name=retirement_name(STREAM, EPOCH), hlc=200, meta=())


def node(target: Memory) -> tuple[BucketStreams, Mock]:
    """Return the streams of a node that is not an uploader and knows one snapshot, and its view of the manifest."""
    uploads = Mock(**{"uploader_set.able": [], "uploader_set.attempts": {}, "context.node": "b"})
    uploads.sending.target, uploads.sending.run = target, asyncio.to_thread
    core = uploads.context.core
    core.evacuation.active, uploads.context.flushed_streams = False, set()
    core.streams.ctx.routing.trash_percent = 10
    core.streams.ctx.catalog.below.return_value = []
    core.streams.trash.hides.return_value = False
    core.streams.trash.records.return_value = {}
    core.streams.members.down.return_value = 0
    core.streams.ctx.retirement.return_value = None
    core.streams.ctx.catalog.versions.return_value = ()
    core.streams.ctx.names_being_committed.return_value = ()
    core.backlog.open, core.backlog.pool_of.return_value = {}, None
    core.anti_entropy.is_catching_up.return_value = False
    core.streams.retirements.covers.return_value, core.streams.ctx.current.return_value = False, None
    core.streams.epochs.return_value, core.streams.snapshots.return_value = epochs(NEW), [NEW.index]
    return BucketStreams(uploads), core.streams


def delete(view: Mock, tracked: Tracked) -> None:
    view.epochs.return_value, view.snapshots.return_value = epochs(retirement=Retirement(5, through=4)), []
    tracked.retirements.add(REMOVAL.key)


def adoptable(target: Memory) -> bool:
    return bool(StreamArchive(target, FOLDER).survey().verified)


def test_a_node_that_uploaded_over_the_marker_writes_it_again_when_it_learns_of_the_deletion() -> None:
    archive = stored(target := Memory(), NEW)
    archive.mark_removed(*archive.inventory.verified)
    (streams, view), tracked = node(target), Tracked(STREAM)
    asyncio.run(streams._pass(tracked, Step.UPLOAD, NEW.index))
    assert adoptable(target)

    delete(view, tracked)
    tracked.changed = time.monotonic(), REMOVAL
    assert streams._step(tracked) is Step.UPLOAD
    asyncio.run(streams._pass(tracked, Step.UPLOAD, REMOVAL))
    assert not adoptable(target)


def test_a_node_that_has_missed_a_deletion_keeps_the_marker() -> None:
    archive = stored(target := Memory(), NEW)
    archive.mark_removed(*archive.inventory.verified)
    streams, view = node(target)
    view.members.down.return_value = 1
    asyncio.run(streams._pass(Tracked(STREAM), Step.UPLOAD, NEW.index))
    assert not adoptable(target)


def test_a_node_that_uploaded_nothing_leaves_the_marker_to_the_uploaders() -> None:
    streams, view = node(target := Memory())
    tracked = Tracked(STREAM, StreamCopier(Mock(), STREAM, target, asyncio.to_thread))
    delete(view, tracked)
    tracked.changed = time.monotonic(), REMOVAL
    assert streams._step(tracked) is Step.FORGET


@pytest.mark.parametrize("deleted", [False, True])
def test_a_standby_uploader_writes_the_marker_of_a_stream_that_was_deleted_while_it_waited(deleted: bool) -> None:
    stored(target := Memory(), NEW)
    (streams, view), tracked = node(target), Tracked(STREAM)
    if deleted:
        delete(view, tracked)
    assert asyncio.run(streams._pass(tracked, Step.LOOK, NEW.index))
    assert adoptable(target) is not deleted


@pytest.mark.parametrize(("failures", "waits"), [(0, True), (1, False)])
def test_the_final_flush_waits_for_a_marker_only_until_it_fails(failures: int, waits: bool) -> None:
    uploads, item, seconds = MagicMock(trouble=""), Mock(url="", failures=failures), iter(range(1_000))
    uploads.asking.return_value.__enter__.return_value = [item]
    context = Mock(**{"loop.time": lambda: next(seconds)})  # each reading of the clock takes a second
    asyncio.run(FinalUploads(context, Mock(each={"bucket": uploads}))._await_markers(500, machine_goes=True))
    assert next(seconds) // MARKER_SECONDS_MAX == waits
