"""A wait may be given up only when the stores that are up can make no more of the copies that it asks for."""

import pytest

from protocol.streams.durability import Demand, copies_at_most
from tests.support.core.cores import Bench, holding, record, store_of
from tests.support.core.shares import JOB, second, share_of

TWO = Demand(copies=2)


def no_plan(_: object) -> set[bytes]:
    """The usual number of copies needs none: any eligible store replaces one that is down."""
    return set()


def save_on(bench: Bench, of_alpha: list[str], of_beta: list[str]) -> int | None:
    """Judge a save of the hosts alpha and beta whose shares have copies on these nodes."""
    records = [*share_of(JOB, number=1), *share_of(second(), number=3)]
    bench.has(*records)
    bench.has(*(holding(node, number) for node in of_alpha for number in (1, 2)))
    bench.has(*(holding(node, number) for node in of_beta for number in (3, 4)))
    return copies_at_most(bench.core.streams, records, TWO, no_plan)


@pytest.mark.parametrize(
    ("up", "of_alpha", "of_beta", "expected"),
    [
        pytest.param(["beta", "gamma"], ["gamma"], ["gamma"], None, id="the hosts can make the second copies"),
        pytest.param(["beta", "gamma"], ["beta", "gamma"], ["gamma"], None, id="this host lacks the other share"),
        pytest.param(["beta", "gamma"], ["beta", "gamma"], ["alpha", "gamma"], None, id="it has its copies"),
        pytest.param(["beta"], ["beta"], [], None, id="one possible copy is missing"),
        pytest.param(["beta"], ["beta"], ["alpha"], 1, id="only the hosts are up"),
        pytest.param([], [], ["alpha"], 0, id="this host is alone"),
    ],
)
def test_the_hosts_of_a_job_count_as_they_do_for_its_wait(
    up: list[str], of_alpha: list[str], of_beta: list[str], expected: int | None
) -> None:
    assert save_on(Bench().boot().connect(*up), of_alpha, of_beta) == expected


def test_the_copy_of_a_node_that_is_down_does_not_count() -> None:
    bench = Bench().boot().connect("beta", "gamma")
    version = record("model/best.pth", 1, "alpha")
    bench.has(version, holding("beta", 1), holding("gamma", 1))
    assert copies_at_most(bench.core.streams, [version], TWO, no_plan) is None
    bench.loses("gamma")
    assert copies_at_most(bench.core.streams, [version], TWO, no_plan) == 1


def test_a_full_node_counts_only_if_it_has_its_copy() -> None:
    bench = Bench().boot().connect("beta").connect("gamma", accepting=False)
    version = record("model/best.pth", 1, "alpha")
    bench.has(version, holding("beta", 1))
    assert copies_at_most(bench.core.streams, [version], TWO, no_plan) == 1
    bench.told("gamma", holding("gamma", 1))
    assert copies_at_most(bench.core.streams, [version], TWO, no_plan) is None


def test_copies_beyond_the_usual_number_come_only_from_the_stores_of_the_plan() -> None:
    bench = Bench().boot().connect("beta", "gamma", "delta")
    version = record("model/best.pth", 1, "alpha")
    bench.has(version, holding("beta", 1), holding("gamma", 1))
    view, three = bench.core.streams, Demand(copies=3)
    assert copies_at_most(view, [version], three, lambda _: {store_of("delta")}) is None
    assert copies_at_most(view, [version], three, lambda _: {store_of("beta"), store_of("gamma")}) == 2
