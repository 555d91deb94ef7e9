"""The number of requests follows the throughput of a modelled link."""

import random

import pytest

from protocol.links.concurrency import REQUESTS_MAX, REQUESTS_MIN, Concurrency

MB = 1_000_000
STEP_SECONDS = 0.2


class Link:
    """Feeds a `Concurrency` with the throughput that its limit reaches."""

    def __init__(self, per_connection, total, concurrency=None, noise=0.0):
        self.per_connection, self.total, self.noise = per_connection, total, noise
        self.concurrency = concurrency or Concurrency()
        self.chance = random.Random(1)
        self.now = 100.0

    def limits(self, seconds):
        seen = []
        for _ in range(round(seconds / STEP_SECONDS)):
            self.now += STEP_SECONDS
            rate = min(self.total, self.concurrency.limit * self.per_connection)
            self.concurrency.observe(rate * self.chance.uniform(1 - self.noise, 1 + self.noise), self.now)
            seen.append(self.concurrency.limit)
        return seen


@pytest.mark.parametrize("per_connection", [3 * MB, 90 * MB])
def test_a_wide_link_gets_all_requests_within_a_second(per_connection):
    assert Link(per_connection, 10_000 * MB).limits(1) == [8, 16, 32, 64, 64]


def test_slow_connections_on_a_wide_link_get_all_requests_too():
    assert Link(0.5 * MB, 1000 * MB).limits(3)[-1] == REQUESTS_MAX


@pytest.mark.parametrize(("total", "usual"), [(100 * MB, 4), (1000 * MB, 16), (2500 * MB, 32)])
def test_the_limit_stays_near_the_number_that_fills_the_link(total, usual):
    limits = Link(90 * MB, total, noise=0.1).limits(600)
    assert limits.count(usual) > 0.9 * len(limits)
    assert max(limits) == 2 * usual


def test_noise_on_a_full_link_does_not_add_requests_for_good():
    limits = Link(90 * MB, 200 * MB, noise=0.5).limits(3600)
    assert max(limits) <= 16


def test_a_slow_uplink_never_gets_more_requests_whatever_the_noise():
    assert set(Link(90 * MB, 0.5 * MB, noise=0.9).limits(600)) == {REQUESTS_MIN}


def test_a_trial_waits_for_connections_that_start_slowly():
    concurrency = Concurrency()
    for tenths in range(17):
        concurrency.observe((40 if tenths < 10 else 80) * MB, 100 + tenths / 10)
    assert concurrency.limit == 16


def test_a_burst_into_empty_buffers_does_not_make_the_next_trial_fail():
    link = Link(3 * MB, 1000 * MB)
    link.limits(0.2)
    link.concurrency.observe(100 * MB, link.now)
    assert link.limits(0.4) == [32, 64]


def test_files_with_one_request_each_end_the_effect_of_throttling():
    concurrency = Concurrency()
    for second in (100, 102):
        concurrency.throttled(second)
    assert concurrency.limit == 1
    for second in (104, 105, 106):
        concurrency.observe_few(90 * MB, 1, second)
    assert concurrency.limit == REQUESTS_MIN


def test_the_limit_follows_a_link_that_becomes_slow_and_fast_again():
    link = Link(90 * MB, 10_000 * MB)
    link.limits(5)
    link.total = 0.5 * MB
    assert link.limits(3)[-1] == REQUESTS_MAX
    assert link.limits(3)[-1] == REQUESTS_MIN
    link.total = 10_000 * MB
    assert link.limits(1)[-1] == REQUESTS_MAX


@pytest.mark.parametrize(("bytes_per_second", "limit"), [(10 * 90 * MB, REQUESTS_MAX), (1 * MB, REQUESTS_MIN)])
def test_a_file_with_few_parts_also_shows_that_the_link_has_become_slow(bytes_per_second, limit):
    link = Link(90 * MB, 10_000 * MB)
    link.limits(5)
    for second in range(6):
        link.concurrency.observe_few(bytes_per_second, 10, link.now + second)
    assert link.concurrency.limit == limit


def test_throttling_halves_the_limit_once_for_each_second_and_is_soon_forgotten():
    link = Link(90 * MB, 10_000 * MB)
    link.limits(5)
    seen = []
    for _ in range(8):
        for _ in range(20):
            link.concurrency.throttled(link.now)
        seen += link.limits(0.8)[-1:]
        link.now += 0.3
    assert seen == [32, 16, 8, 4, 2, 1, 1, 1]
    assert link.limits(2)[-1] == REQUESTS_MAX


def test_a_fixed_number_is_never_exceeded():
    assert set(Link(90 * MB, 10_000 * MB, Concurrency(2, 2)).limits(60)) == {2}
