"""Tests the rules that bound a run's output, and what a member lets a guest retire of it."""

from dataclasses import replace

import pytest

from protocol.composites import Position, Retirement, index_name, part_name, position_of, retirement_name
from protocol.retention import deleting
from protocol.streams import output
from protocol.streams.output import SESSION_BYTES_MAX, SESSIONS_MAX, Facts
from protocol.streams.summary import output_stream
from protocol.values import Record
from tests.support.core.cores import record, takes
from tests.support.core.histories import Run

STREAM = output_stream("run7", 0)


def session(run: Run, number: int, origin: str = "gpu1", kept_bytes: int = 10) -> Record:
    facts = Facts(f"s{number}", "attempt", output.next_began_ms(run.view, STREAM), 10, kept_bytes, "0")
    return run.stored(index_name(STREAM, Position(f"{number:016x}", 0)), origin, (*facts.meta(), ("needs", "")))


def sessions(run: Run) -> list[str]:
    return [Facts.of(indexes[0]).session for indexes in output.sessions_of(run.view, STREAM)]


def test_the_oldest_sessions_beyond_the_bound_on_bytes_are_retired() -> None:
    run = Run()
    for number in range(6):
        session(run, number, "gamma", SESSION_BYTES_MAX)
    run.post(output.retire_old_sessions(run.view, STREAM, "s0"))
    assert sessions(run) == ["s0", "s2", "s3", "s4", "s5"]


def test_a_guest_retires_only_the_sessions_beyond_the_bound_and_nothing_is_protected() -> None:
    run = Run()
    for index in [session(run, number) for number in range(SESSIONS_MAX + 1)][:2]:
        run.says("gpu1", retirement_name(STREAM, position_of(index.name).epoch), Retirement(1).meta())
        run.settle()
    assert sessions(run) == [f"s{number}" for number in range(1, SESSIONS_MAX + 1)]
    assert run.view.retirements.holds(STREAM) == []


@pytest.mark.parametrize(("stream", "is_purged"), [(STREAM, False), ("watch/run7/dir-a", True)])
def test_a_deleted_run_is_purged_for_a_refused_save_but_not_for_refused_output(stream: str, is_purged: bool) -> None:
    run = Run()
    run.save(800)
    run.post(deleting.delete(run.view, "watch/run7", ()))
    run.settle()
    large = replace(record(part_name(stream, Position("f" * 16, 0)), 9_000, "gpu1"), size=10**12)
    for _ in range(2):  # the member counts the token's records again before it refuses
        answers = takes(run.scanned(run.alpha.offer("gpu1", large)))
    assert "quota" in answers[0].refused[0]
    run.settle()
    assert run.records() == (0 if is_purged else 2)
