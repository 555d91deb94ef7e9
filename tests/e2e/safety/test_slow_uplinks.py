"""Real agents on default limits, behind a slow hop that they do not know of."""

import time
from random import Random

import pytest

from tests.support.clusters.agents import lines, plain
from tests.support.clusters.final_flushes import held_by, put_all
from tests.support.clusters.slow_uplinks import RENTAL, rental_cluster
from tests.support.core.rentals import GRACE_SECONDS, draw_rental

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.processes]


@pytest.mark.deadline
@pytest.mark.parametrize("seed", range(12))
def test_a_backlog_of_four_fifths_of_the_true_uplink_is_never_lost(seed: int) -> None:
    rental, random = draw_rental(seed), Random(seed)
    files = {f"{number}.npz": random.randbytes(size) for number, size in enumerate(rental.sizes)}
    link = (rental.bits_per_second, rental.holders, rental.is_behind_nat)
    with rental_cluster(*link, flush_seconds=GRACE_SECONDS) as (fleet, _):
        put_all(fleet, RENTAL, files)
        time.sleep(rental.head_start_ms / 1000)
        fleet.terminate(RENTAL)
        held = set().union(*(held_by(fleet, name) for name in fleet.nodes if name != RENTAL))
        lost = [name for name, content in files.items() if plain(content) not in held]
        assert lost == [], "\n".join(lines(fleet, RENTAL)[-10:])


def test_slow_uploads_are_sent_once() -> None:
    files = {f"{number}.npz": Random(number).randbytes(4_000_000) for number in range(2)}
    with rental_cluster(1_000_000) as (fleet, made):
        put_all(fleet, RENTAL, files)
        fleet.until(lambda: not fleet.ask(RENTAL, "risk"), "both are durable", 200)
        assert [line for line in lines(fleet, RENTAL) if "push_failed" in line] == []
        assert made.uplink_bytes(RENTAL) < 1.15 * 2 * sum(map(len, files.values()))
