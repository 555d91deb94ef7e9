"""Tests the description of a watched directory's snapshots, and who may read them."""

from dataclasses import fields

from protocol.clock import COUNTER_BITS
from protocol.streams.order import newest_first
from protocol.streams.summary import Summary, command_of, owners_text, shortened
from protocol.values import Record

START = 1_800_000_000


def record(seconds: int, summary: Summary) -> Record:
    return Record(str(seconds), (START + seconds) * 1000 << COUNTER_BITS, "a", b"", b"", 1, meta=summary.meta())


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
    summary = Summary(
        *("0" * 16, "0" * 16, number, command_of(["x" * 99] * 2), 10**9, 10**9, 10**9, path, 10**9, 10**15, 10**9),
        *(path, 10**18, 10**15, 1, 1_000, owners, 10**13, 10**9),
    )
    assert len(summary.meta()) == len(fields(Summary))
    assert sum(len(f"{key}{value}".encode()) for key, value in summary.meta()) <= 780


def test_a_command_is_named_without_its_options_which_may_be_secret() -> None:
    named = command_of(["/usr/bin/python", "src/train.py", "--token", "secret"])
    assert named.partition(" ")[2] == "python train.py"
    assert named != command_of(["/usr/bin/python", "src/train.py", "--token", "other"])
    assert command_of(["env", "TOKEN=secret", "train"]).partition(" ")[2] == "env"
