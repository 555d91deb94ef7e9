"""Makes a guest retire its history, or exceed its quota."""

from dataclasses import replace

from protocol.composites import Position, part_name
from protocol.holds import Hold
from protocol.streams import holding
from protocol.values import Record
from tests.support.core.cores import record, takes
from tests.support.core.histories import STREAM, Run


def active(run: Run) -> list[Hold]:
    return [hold for hold in run.view.retirements.holds(STREAM) if hold.is_active(run.alpha.now_ms)]


def keep_only(run: Run, newest: Record) -> None:
    """Have gpu1 release every hold, and retire all of its epoch but one snapshot."""
    run.relays("gpu1", map(holding.released, active(run)))
    run.retires(newest, [newest])
    run.settle()


def exceed_quota(run: Run) -> None:
    large = replace(record(part_name(STREAM, Position("f" * 16, 0)), 9_000, "gpu1"), size=10**12)
    for _ in range(2):
        answers = takes(run.scanned(run.alpha.offer("gpu1", large)))
    assert "quota" in answers[0].refused[0]
    run.wait()
