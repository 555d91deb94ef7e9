"""Exponential backoff."""

from protocol.backoff import backoff


def test_the_delay_doubles_up_to_the_cap() -> None:
    assert [backoff(500, 3_000, doublings) for doublings in range(5)] == [500, 1_000, 2_000, 3_000, 3_000]


def test_many_failures_do_not_overflow_a_float() -> None:
    assert backoff(0.25, 30.0, 10_000) == 30.0
