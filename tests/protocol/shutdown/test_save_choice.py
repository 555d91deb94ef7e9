"""Which save gets the link during a notice. The link carries 10 bytes per second."""

from dataclasses import replace
from math import inf

import pytest

from protocol.composites import position_of
from protocol.shutdown.save_choice import Backup, Choice, Unsent, choose, first_save
from protocol.streams.summary import Summary
from tests.support.components.stream_backups import record


def unsent(left_bytes, is_in_progress=False):
    return Unsent((), left_bytes, is_in_progress)


def index(number, origin="a", **summary):
    return replace(record(number, ()), origin=origin, meta=Summary(**summary).meta())


BEGUN = unsent(50, is_in_progress=True)


@pytest.mark.parametrize(
    ("saves", "seconds", "expected"),
    [
        pytest.param([unsent(100), BEGUN], 13, 0, id="the newer one can finish"),
        pytest.param([unsent(100), BEGUN], 9, 1, id="only the older one can finish"),
        pytest.param([unsent(100), BEGUN], 11, 1, id="the newer one has no margin"),
        pytest.param([unsent(100, True), unsent(50)], 11, 0, id="the one in progress needs no margin"),
        pytest.param([unsent(100, True), unsent(50)], 9, 1, id="the one in progress cannot finish"),
        pytest.param([unsent(200), unsent(100), BEGUN], 13, 1, id="one in between can finish"),
        pytest.param([unsent(100), BEGUN], 1, 1, id="none can finish"),
        pytest.param([unsent(1000), unsent(400, True)], inf, 1, id="no deadline, and the running one has less left"),
        pytest.param([unsent(300), unsent(400, True)], inf, 0, id="no deadline, and the newer one has less left"),
        pytest.param([unsent(270), unsent(200)], inf, 0, id="no deadline, and no older one is started"),
        pytest.param([unsent(270, True), unsent(200)], inf, 0, id="no deadline, and the newest is running"),
    ],
)
def test_the_newest_save_that_can_finish_goes_first(saves, seconds, expected):
    assert first_save(saves, 10, seconds * 1000) == expected


def test_no_upload_is_abandoned_before_the_rate_is_known():
    assert first_save([unsent(1), BEGUN], 0, 1000) == 1
    assert first_save([unsent(100), unsent(1)], 0, 1000) == 0


def flush(stored, *lacking, held=()):
    return choose(Backup(stored, lacking, {position_of(each.name) for each in held}), 10, inf, "a")


@pytest.mark.parametrize("stored", [index(9, "b", generation=1), index(9, generation=2, partial=1)])
def test_a_stale_or_partial_snapshot_in_the_backup_does_not_postpone_the_last_save(stored):
    last = Unsent([index(5, generation=2)], 100)
    assert flush([stored], last) == Choice(last)


def test_a_superseded_machine_does_not_postpone_its_last_save():
    assert flush([index(9, "b", generation=2)], Unsent([index(5, generation=1)], 100)) == Choice()


def test_a_partial_snapshot_waits_for_a_complete_save_unless_it_contains_a_newer_one():
    partial, complete = index(9, partial=1), Unsent([index(5)], 100, True)
    assert flush([], Unsent([partial], 1), complete) == Choice(complete, {partial})
    containing = Unsent([index(7), partial], 1)
    assert flush([], containing, complete).first == containing
    assert flush([index(5)], Unsent([partial], 1)) == Choice()


def test_only_older_saves_that_are_not_held_wait_for_the_end_of_a_flush():
    held, other = index(3), index(5)
    assert flush([index(9)], Unsent([other], 1), Unsent([held], 1), held=[held]) == Choice(None, {other}, {other})
