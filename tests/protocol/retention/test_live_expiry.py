"""`expire_after` deletes a live file's stream on all nodes, so one node's mistake must not be enough."""

from dataclasses import replace
from random import Random

import pytest

from protocol import effects as f
from protocol.composites import Position, index_name, part_name
from protocol.fleet import Kind
from protocol.gossip.sync_progress import UP_TO_DATE_MS
from protocol.retention.live_expiry import has_expired, state_time
from protocol.streams.marks import BYTES, COPIED_AT, COPIED_FROM, COPY_OF, DIRECTORY_MARK
from protocol.streams.pruning import GRACE_MS
from protocol.streams.writer import EpochWriter
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, only, private, record

STREAM, LIMIT_MS = "game/x.db", 7_200_000
PAGED = (("pages", "sqlite"),)
PEERS = ("gamma", "delta")


def connected(*more):
    bench = Bench(of=fleet(kinds=(Kind("game", expire_after_seconds=LIMIT_MS / 1000),))).boot().connect(*PEERS, *more)
    bench.compares(*PEERS, *more)
    return bench


def snapshot(bench, origin, age_ms=LIMIT_MS + 1_000, meta=PAGED, number=0):
    name = index_name(STREAM, Position("0" * 16, number))
    index = record(name, 100 + number, origin, NOW - age_ms, meta=(("needs", ""), *meta))
    bench.has(index)
    return index


def witness(bench, at_ms=NOW, node="gamma"):
    bench.has(record(f"spore/clock/{node}", 0, node, at_ms))
    return bench


def test_the_writer_expires_its_stream_once_another_clock_agrees():
    alpha = connected()
    view, index = alpha.core.streams, snapshot(alpha, "alpha")
    (stated,) = state_time(view, index)
    alpha.done(stated)
    assert not state_time(view, index)
    assert not has_expired(view, index), "its own clock may be ahead"
    witness(alpha, NOW - 2_000)
    assert not has_expired(view, index)
    witness(alpha)
    assert has_expired(view, index)


def test_no_further_node_states_its_time_after_two_have():
    alpha = witness(witness(connected()), node="delta")
    assert not state_time(alpha.core.streams, snapshot(alpha, "beta"))


def test_a_holder_leaves_the_decision_to_a_writer_that_is_alive():
    alpha = witness(connected("beta"))
    assert not has_expired(alpha.core.streams, snapshot(alpha, "beta", LIMIT_MS + 2 * GRACE_MS))


def test_a_holder_waits_a_day_for_an_absent_writer():
    for late_ms, expected in ((GRACE_MS - 1_000, False), (GRACE_MS + 1_000, True)):
        alpha = witness(connected())
        assert has_expired(alpha.core.streams, snapshot(alpha, "beta", LIMIT_MS + late_ms)) is expected


def test_a_node_that_has_just_started_or_lacks_rows_expires_nothing():
    alpha = witness(Bench(of=connected().fleet).boot())
    view, index = alpha.core.streams, snapshot(alpha, "beta", LIMIT_MS + 2 * GRACE_MS)
    assert not has_expired(view, index)
    alpha.connect(*PEERS).tick(UP_TO_DATE_MS)
    alpha.compares(*PEERS, rows=[record(index_name(STREAM, Position("1" * 16, 0)), 7)])
    assert not has_expired(view, index)
    assert not state_time(view, index)
    alpha.compares(*PEERS)
    assert has_expired(view, index)


def test_a_recent_part_of_an_unfinished_snapshot_keeps_the_stream():
    alpha = witness(connected())
    index = snapshot(alpha, "alpha")
    alpha.has(record(part_name(STREAM, Position("1" * 16, 0)), 1))
    assert not has_expired(alpha.core.streams, index)


def test_a_directory_of_the_same_name_keeps_the_stream():
    alpha = witness(connected())
    snapshot(alpha, "alpha", 2 * LIMIT_MS, (("directory", 1),))
    assert not has_expired(alpha.core.streams, snapshot(alpha, "alpha", number=1))


def test_a_stream_stays_while_a_part_has_never_had_its_copies():
    alpha = connected()
    writer = EpochWriter(alpha.core.streams, STREAM, Random(1))

    def posted(event):
        return only(alpha.done(replace(event, request=1)), f.Answer)[0].record

    def copy(each):
        for peer in PEERS:
            alpha.receipt(peer, each)

    part = posted(writer.add(digest(1), digest(11), 1_001, f.PrivateCopy(private(1))))
    index = posted(writer.index(digest(2), digest(12), 1_002, f.PrivateCopy(private(2)), [digest(1)], PAGED))
    copy(index)
    alpha.now_ms += 2 * LIMIT_MS
    witness(alpha, alpha.now_ms).compares(*PEERS)
    assert not has_expired(alpha.core.streams, index)
    copy(part)
    assert has_expired(alpha.core.streams, index)


def test_a_holder_waits_at_most_a_second_window_for_an_absent_rental():
    for late_ms, expected in ((LIMIT_MS - 1_000, False), (LIMIT_MS + 1_000, True)):
        alpha = witness(connected())
        assert has_expired(alpha.core.streams, snapshot(alpha, "spot-7", LIMIT_MS + late_ms)) is expected


def test_a_directory_of_many_files_from_before_the_setting_expires():
    alpha = witness(connected())
    index = snapshot(alpha, "alpha", meta=(DIRECTORY_MARK,))
    assert has_expired(alpha.core.streams, index)


def checkpoint(bench, step, name="step-{}", origin="alpha", size=1_000, holders=PEERS, epoch="0", meta=()):
    name = index_name(f"game/ckpt/{name.format(step)}", Position(epoch * 16, 0))
    meta = (("needs", ""), DIRECTORY_MARK, (BYTES, size), *meta)
    index = record(name, step, origin, NOW - 2 * LIMIT_MS + step, meta=meta)
    bench.has(index, *(holding(peer, step) for peer in holders))
    return index


def test_a_checkpoint_of_many_files_stays_until_it_has_a_successor():
    alpha = witness(connected())
    older, newest = checkpoint(alpha, 100), checkpoint(alpha, 200)
    assert not has_expired(alpha.core.streams, newest)
    assert has_expired(alpha.core.streams, older)


@pytest.mark.parametrize(
    "difference",
    [{"holders": ()}, {"origin": "beta"}, {"size": 400}, {"name": "eval-{}"}, {"name": "other/step-{}"}],
    ids=str,
)
def test_a_successor_is_durable_whole_and_from_the_same_run(difference):
    alpha = witness(connected())
    older = checkpoint(alpha, 100)
    checkpoint(alpha, 200, **difference)
    assert not has_expired(alpha.core.streams, older)


def test_an_archive_with_a_copy_succeeds_a_checkpoint_of_many_files():
    alpha = witness(connected())
    older = checkpoint(alpha, 100)
    alpha.has(record("spore-folder/game/ckpt/step-200", 200, "alpha"))
    assert not has_expired(alpha.core.streams, older)
    alpha.told("gamma", holding("gamma", 200))
    assert has_expired(alpha.core.streams, older)


def test_another_writers_last_checkpoint_stays_under_either_name():
    alpha = witness(connected())
    theirs = checkpoint(alpha, 99, "step-100", origin="beta", epoch="1")
    original = ((COPY_OF, "game/ckpt/step-100"), (COPIED_FROM, "beta "), (COPIED_AT, theirs.hlc))
    ours = [checkpoint(alpha, 100), checkpoint(alpha, 101, "step-100~beta", meta=original)]
    checkpoint(alpha, 200)
    assert not any(has_expired(alpha.core.streams, index) for index in ours)
    checkpoint(alpha, 300, origin="beta")
    assert all(has_expired(alpha.core.streams, index) for index in ours)
