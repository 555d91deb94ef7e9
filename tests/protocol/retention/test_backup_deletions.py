"""A backup follows a user's deletion of a stream, and not its expiry."""

from dataclasses import replace

import pytest

from protocol.composites import Position, index_name
from protocol.events import Declare
from protocol.fleet import Kind
from protocol.retention.backup_retention import (
    Backup,
    Document,
    has_missed_deletion,
    plain_tombstone,
    removed_documents,
    surplus_documents,
)
from protocol.streams.pruning import EXPIRED, delete_stream
from protocol.streams.trash import Deletion, deletion_name
from protocol.values import State
from tests.support.core.cores import NOW, Bench, fleet, record

STREAM = "game/x.db"
INDEX = record(index_name(STREAM, Position("0" * 16, 0)), 1, "alpha", NOW - 1, meta=(("needs", ""), ("pages", "log")))
DOCUMENT = Document("key", (INDEX,), frozenset())


def holder():
    return Bench(of=fleet(kinds=(Kind("game"),))).boot().has(INDEX)


@pytest.mark.parametrize(
    ("cause", "is_marked", "has_tombstone"),
    [("user", True, True), ("expiry", False, False), ("older release", True, False)],
)
def test_only_a_deletion_by_a_user_hides_the_snapshot_and_the_whole_copies(cause, is_marked, has_tombstone):
    alpha = holder()
    view = alpha.core.streams
    assert plain_tombstone(view, STREAM) is None
    (event,) = delete_stream(view, STREAM, is_expired=cause == "expiry")
    if cause == "older release":
        event = replace(event, meta=tuple(item for item in event.meta if item[0] != EXPIRED))
    alpha.done(event)
    assert removed_documents(view, STREAM, Backup((DOCUMENT,))) == ["key"] * is_marked
    tombstone = plain_tombstone(view, STREAM)
    assert (tombstone is not None) is has_tombstone
    assert tombstone is None or (tombstone.state is State.DELETED and tombstone.order > INDEX.order)


def test_a_stream_that_was_written_again_has_no_tombstone():
    alpha = holder()
    alpha.done(*delete_stream(alpha.core.streams, STREAM))
    alpha.has(replace(INDEX, name=index_name(STREAM, Position("1" * 16, 0))))
    assert plain_tombstone(alpha.core.streams, STREAM) is None


def test_a_marked_snapshot_is_uploaded_again_once_the_node_has_the_rows_of_all_members():
    alpha = holder()
    view, marked = alpha.core.streams, replace(DOCUMENT, is_removed=True)
    assert has_missed_deletion(view, marked)
    assert not has_missed_deletion(view, DOCUMENT)
    assert not has_missed_deletion(view, replace(marked, retired_ms=NOW))
    peers = alpha.core.members.current()
    alpha.connect(*peers[1:]).compares(*peers[1:])
    assert has_missed_deletion(view, marked)
    alpha.connect(peers[0]).compares(*peers)
    assert not has_missed_deletion(view, marked)


def test_an_undeleted_snapshot_is_uploaded_again_while_a_member_is_down():
    alpha = holder()
    alpha.done(Declare(0, deletion_name(INDEX), Deletion(STREAM, undone=1).meta()))
    assert not has_missed_deletion(alpha.core.streams, replace(DOCUMENT, is_removed=True))


def test_a_backup_keeps_its_last_complete_snapshot_beside_later_partial_ones():
    documents = []
    for number in range(4):
        name = index_name("watch/run7", Position("0" * 16, number))
        index = record(name, number, "alpha", NOW - 9 + number, meta=(("needs", ""), ("partial", int(number > 1))))
        documents.append(Document(str(number), (index,), frozenset(), is_removed=True))
    assert surplus_documents({}, Backup(tuple(reversed(documents)))) == ["2", "0"]
