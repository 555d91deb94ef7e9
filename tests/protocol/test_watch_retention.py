"""Tests which snapshots of a watched directory are kept, and who may read them."""

from __future__ import annotations

from protocol.clock import COUNTER_BITS
from protocol.streams.order import newest_first
from protocol.streams.summary import Summary, owners_text, shortened
from protocol.streams.watch_retention import DELETED_SECONDS, HOURS, KEEP_LAST, kept
from protocol.values import Record

START = 1_800_000_000


def record(seconds: int, summary: Summary) -> Record:
    return Record(str(seconds), (START + seconds) * 1000 << COUNTER_BITS, "a", b"", b"", 1, meta=summary.meta())


def after(summaries: list[Summary], keep_last: int = 0, seconds: int = 1) -> list[Record]:
    """Commit and prune one snapshot after another, and return what is left, newest first."""
    history: list[Record] = []
    for number, summary in enumerate(summaries):
        history.insert(0, record(number * seconds, summary))
        staying = kept(history, keep_last, START + number * seconds)
        history = [index for index in history if index in staying]
    return history


def test_the_last_saves_stay_however_many_snapshots_are_between_them() -> None:
    run = [Summary(save=number // 10, checkpoint="c") for number in range(1_000)]
    assert {Summary.of(index).save for index in after(run, seconds=60)} == {97, 98, 99}
    assert {Summary.of(index).save for index in after(run, keep_last=5)} == {95, 96, 97, 98, 99}
    assert len(after(run, keep_last=1)) == 1
    assert HOURS <= len(after([Summary()] * 1_000, seconds=600)) <= KEEP_LAST + HOURS + 1


def test_the_state_before_a_slow_mass_deletion_stays_for_a_week() -> None:
    deletion = [Summary(loose=files) for files in (*range(100, 0, -5), *[1] * 20)]
    assert max(Summary.of(index).loose for index in after(deletion, keep_last=1)) == 100
    assert len(kept(after(deletion, keep_last=1), 1, START + DELETED_SECONDS + 60)) == len(
        kept(after(deletion[-1:]), 1, 0)
    )
    assert any(Summary.of(index).checkpoint for index in after([Summary(checkpoint="c"), *[Summary()] * 9], 1))


def test_a_partial_snapshot_does_not_replace_the_last_complete_one() -> None:
    assert [Summary.of(index).partial for index in after([Summary(), *[Summary(partial=1)] * 5], 1)] == [1, 0]


def test_a_machine_that_returns_does_not_overtake_the_one_that_continued() -> None:
    continued, stale = record(1, Summary(generation=1)), record(2, Summary())
    assert newest_first([stale, continued]) == [continued, stale]


def test_only_the_owner_of_all_private_content_may_restore() -> None:
    assert Summary(private_to="").allows(7)
    assert Summary(private_to=owners_text("", {7})).allows(7)
    assert not Summary(private_to=owners_text("0", {7})).allows(7)
    assert not Summary(private_to=owners_text("", set(range(20)))).allows(7)
    assert not Summary().allows(7)
    assert Summary().allows(0)


def test_the_largest_summary_fits_into_a_record() -> None:
    path, number = shortened("é\udcff" * 2_000), 2**63 - 1
    owners = owners_text("", set(range(4 * 10**9, 4 * 10**9 + 8)))
    summary = Summary("0" * 16, "0" * 16, 10**6, 10**9, path, 10**9, number, 10**9, path, 10**18, 1, 1_000, owners)
    assert sum(len(f"{key}{value}".encode()) for key, value in summary.meta()) <= 700
