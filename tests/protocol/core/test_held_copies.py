"""A held version without replicas gets a copy that its user cannot rewrite."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.fleet import Host
from protocol.holds import INPUT_LABEL, Cause, version_hold
from protocol.names import held_path
from protocol.streams import holding
from tests.protocol.core.test_eviction import FINE, swept, unlinked
from tests.protocol.core.test_streams import Writing
from tests.support.cores import NOW, Bench, digest, fleet, only, place, private

SIZE = 100 << 20


def alone(address="alpha:7946") -> Writing:
    return Writing(Bench(of=replace(fleet(), hosts={"alpha": Host("alpha", address=address)})).boot())


def link(number):
    return replace(private(number), path=held_path(digest(number), "alpha", 1), size=SIZE)


def add_large(writing, number, is_link=True):
    source = f.Referenced(link(number)) if is_link else f.PrivateCopy(replace(private(number), size=SIZE))
    return writing.post(writing.writer.add(digest(number), digest(number), SIZE, source, disposable=True))


def copied(effects):
    return [item.record for publish in only(effects, f.Publish) for item in publish.items if item.path is None]


def hold(bench, index):
    return bench.done(holding.declared(holding.user_hold(index, INPUT_LABEL)))


def finish_copy(bench, effects, number):
    (publish,) = only(effects, f.Publish)
    return bench.done(e.Published(publish.op, ((publish.items[0].record, private(number)),)))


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
