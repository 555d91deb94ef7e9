"""A held version without replicas gets a copy that its user cannot rewrite."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.holds import Cause, version_hold
from protocol.streams import holding
from tests.support.core.cores import NOW, only, place, private
from tests.support.core.eviction import FINE, swept, unlinked
from tests.support.core.held_copies import SIZE, add_large, alone, copied, finish_copy, hold, link


def test_a_hold_copies_the_linked_parts_once():
    writing = alone()
    part = add_large(writing, 1)
    writing.add(2)
    out = hold(writing.bench, writing.commit(101, 1, 2))
    assert copied(out) == [part]
    finish_copy(writing.bench, out, 1)
    writing.bench.done(e.Withdrawn(link(1), "it was written to"))
    assert writing.view.is_available(writing.writer.head)
    assert copied(swept(writing.bench)) == []


def test_a_copy_that_does_not_fit_is_reported_and_made_later():
    writing = alone()
    part = add_large(writing, 1)
    writing.bench.done(e.DiskChanged(True, True, 4 * SIZE, 2 * SIZE))
    out = hold(writing.bench, writing.commit(101, 1))
    assert copied(out) == []
    assert [report.event for report in only(out, f.Report)] == ["not_published"]
    assert copied(swept(writing.bench, FINE)) == [part]


def test_a_protection_takes_no_space_from_the_trainer():
    writing = alone()
    add_large(writing, 1)
    protection = holding.protection(writing.commit(101, 1), Cause.STEP_FELL, NOW)
    assert copied(writing.bench.done(holding.declared(protection))) == []


@pytest.mark.parametrize("is_backed_up", [False, True])
def test_an_input_in_the_root_outlasts_its_file(is_backed_up):
    alpha = alone().bench
    file = place("best.pth", 5)
    made = alpha.accepted("model/best.pth", 5, source=f.Referenced(file))
    out = alpha.done(holding.declared(version_hold(made)))
    assert copied(out) == [made]
    out = finish_copy(alpha, out, 5) + alpha.done(e.Withdrawn(file, "it was removed"))
    out += alpha.done(e.BackupVerified("bucket", (made.key,) * is_backed_up)) + alpha.tick(5_000)
    assert unlinked(out) == []
    assert list(alpha.catalog.places(made.digest)) == [private(5)]
