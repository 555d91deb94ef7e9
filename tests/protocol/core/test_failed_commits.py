"""A request whose commit fails gets the disk's error, and no peer learns of it."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.composites import Position, part_name
from protocol.fleet import Kind
from tests.support.core.cores import NOW, Bench, fleet, holding, only, record, sent

NAME = "npz/training/a.npz"
PART = part_name("watch/run", Position("0" * 16, 1))
REQUEST = 7


def ready() -> Bench:
    return Bench(of=fleet(kinds=(Kind("npz", versions=3),))).boot().connect("beta", "gamma", "delta")


def assert_refused(alpha: Bench, event: e.Event) -> None:
    effects = alpha.handle(event) + alpha.fail("the disk is broken")
    (answer,) = only(effects, f.Answer)
    assert answer.request == REQUEST
    assert "the disk is broken" in answer.error
    assert not only(effects, f.Publish)
    assert not sent(effects, m.Offer)
    assert not any(message.rows.records for _, message in sent(effects, m.RowsMessage))


@pytest.mark.parametrize(
    "event",
    [e.Inherit(REQUEST, PART, record(NAME, 5), ()), e.AdoptRecords(REQUEST, (record(PART, 5),))],
    ids=["inherited", "adopted"],
)
def test_a_part_is_not_recorded(event: e.Event) -> None:
    alpha = ready()
    assert_refused(alpha, event)
    assert alpha.core.ctx.current(PART) is None


def test_a_repeated_put_does_not_rely_on_the_known_copies() -> None:
    alpha = ready()
    alpha.told("beta", record(NAME, 5), holding("beta", 5), holding("gamma", 5), holding("delta", 5))
    assert_refused(alpha, alpha.put(NAME, 5, REQUEST, watched=False))
    assert not alpha.core.ctx.adopted


def test_a_users_file_does_not_become_a_replica() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.holds_from("beta", record(NAME, 6, at_ms=NOW + 9))
    assert_refused(alpha, e.Follow(REQUEST, NAME))
    assert not alpha.core.ctx.place("training/a.npz").published
