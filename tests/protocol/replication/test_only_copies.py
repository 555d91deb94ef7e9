"""A built-in disk limit never costs the only copy, and still holds for all other replicas."""

from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import GIB, Host, Routing
from protocol.retention.space.space_check import would_fit
from protocol.values import Record
from tests.support.core.cores import Bench, fleet, holding, offered_to, only, record, refusal, transfer_to

ABOVE_CAP: dict[str, Any] = {"accepting": False, "capacity_bytes": 100 * GIB, "used_bytes": 75 * GIB}
STATED_CAP = Routing().with_stated({"max_disk_usage_percent": 70.0})
NO_ROOM = m.with_room("the disk is 89.9% used and its cap is 90%", 500)
OLD_REFUSAL = "the disk of beta is at its cap"
NAME = "npz/training/set.npz"
RENTAL = Host("gamma", address="gamma:7946", ephemeral=True)
with_and_without_notice = pytest.mark.parametrize("has_notice", [False, True])


def written(alpha: Bench, has_notice: bool = False) -> Record:
    if has_notice:
        alpha.done(e.Notice(alpha.now_ms + 60_000, ""))
    return alpha.accepted(NAME, 1)


def refuse(alpha: Bench, peer: str, why: str) -> None:
    alpha.hears(peer, m.take_of(transfer_to(alpha, peer), [why]))


def above_its_cap(*hosts: Host, **settings: Any) -> Bench:
    bench = Bench(of=fleet(*hosts, **settings)).boot()
    bench.done(e.DiskChanged(False, True, 100 * GIB, 75 * GIB))
    return bench


@with_and_without_notice
def test_one_node_above_its_cap_gets_the_first_copy_and_none_the_second(has_notice: bool) -> None:
    alpha = Bench().boot().connect("beta", "gamma", **ABOVE_CAP)
    made = written(alpha, has_notice)
    assert offered_to(alpha, made) == ["beta"]
    alpha.receipt("beta", made)
    alpha.tick(20_000)
    assert offered_to(alpha, made) == ["beta"]
    assert len(alpha.core.backlog.receipts(made)) == 1


@with_and_without_notice
def test_a_node_above_its_cap_is_asked_only_after_those_below_theirs_have_refused(has_notice: bool) -> None:
    alpha = Bench().boot().connect("beta", **ABOVE_CAP).connect("gamma")
    made = written(alpha, has_notice)
    assert offered_to(alpha, made) == ["gamma"]
    refuse(alpha, "gamma", NO_ROOM)
    assert offered_to(alpha, made) == ["gamma", "beta"]


@with_and_without_notice
@pytest.mark.parametrize("why", [NO_ROOM, OLD_REFUSAL, m.LEAVING], ids=["full", "older release", "draining"])
def test_the_next_node_above_its_cap_is_asked_after_a_refusal(why: str, has_notice: bool) -> None:
    alpha = Bench().boot().connect("beta", "gamma", **ABOVE_CAP)
    made = written(alpha, has_notice)
    refuse(alpha, "beta", why)
    assert offered_to(alpha, made) == ["beta", "gamma"]


@with_and_without_notice
def test_a_cap_that_the_user_has_set_gets_no_offer(has_notice: bool) -> None:
    alpha = Bench(of=fleet(routing=STATED_CAP)).boot().connect("beta", **ABOVE_CAP)
    assert offered_to(alpha, written(alpha, has_notice)) == []


def test_a_rental_gets_the_copy_that_a_persistent_node_above_its_cap_has_refused() -> None:
    alpha = Bench(of=fleet(RENTAL, routing=Routing(min_copies=1))).boot()
    alpha.connect("beta", **ABOVE_CAP).connect("gamma", ephemeral=True)
    made = written(alpha)
    refuse(alpha, "beta", OLD_REFUSAL)
    alpha.tick(11_000)
    alpha.receipt("gamma", made)
    assert offered_to(alpha, made) == ["beta", "gamma"]
    assert made.key not in alpha.core.backlog.open


@pytest.mark.parametrize("has_rental_copy", [False, True])
def test_a_node_above_its_cap_reserves_space_for_data_without_a_lasting_copy(has_rental_copy: bool) -> None:
    alpha = above_its_cap(RENTAL).connect("beta").connect("gamma", ephemeral=True)
    offered = record(NAME, 1)
    alpha.told("gamma", holding("beta", 1), holding("gamma", 1, present=has_rental_copy))
    (reserve,) = only(alpha.offer("beta", offered), f.Reserve)
    assert reserve.only_copies == {offered.digest}


def test_a_node_above_its_cap_refuses_a_second_copy() -> None:
    alpha = above_its_cap().connect("beta", "gamma")
    alpha.told("gamma", holding("gamma", 1))
    assert "is at its cap" in refusal(alpha.offer("beta", record(NAME, 1)))


def test_a_node_refuses_even_the_only_copy_above_a_cap_that_the_user_has_set() -> None:
    alpha = above_its_cap(routing=STATED_CAP).connect("beta")
    assert "is at its cap" in refusal(alpha.offer("beta", record(NAME, 1)))


@pytest.mark.parametrize(("why", "fits"), [(NO_ROOM, True), (OLD_REFUSAL, False)], ids=["full", "older release"])
def test_history_gives_way_above_the_cap_only_if_the_holder_has_stated_its_room(why: str, fits: bool) -> None:
    old = record("npz/training/old.npz", 2, "alpha")
    alpha = Bench().has(old, holding("beta", 2)).boot().connect("beta", **ABOVE_CAP)
    made = written(alpha)
    refuse(alpha, "beta", why)
    assert would_fit(alpha.core.backlog, ["beta"], [made], [old]) == fits
