"""The verdict of a rehearsal follows from the events of its two attempts."""

import pytest

from node.run.rehearsal import report
from node.run.rehearsal.findings import Event, OnSignal, Result, evaluate, has_verdict


def event(name: str, time: float = 0.0, **fields: object) -> Event:
    return {"event": name, "time": time, **fields}


def saved(name: str, time: float, step: int | None = None) -> Event:
    return event("saved", time, checkpoint=f"/out/{name}", step=step, bytes=100, saved_at=time)


FIRST = [event("started", checkpoint=None, step=None), saved("step-10.pt", 5.0, 10)]
RESTORED = event("started", checkpoint="/out/step-10.pt", step=10)
NEXT = saved("step-20.pt", 20.0, 20)


@pytest.mark.parametrize(
    ("second", "result"),
    [
        ([RESTORED, event("resumed"), NEXT], Result.RESUMED),
        ([RESTORED, event("resumed"), event("ended", state="finished")], Result.RESUMED),
        ([RESTORED, event("resumed"), event("ended", state="failed")], Result.NO_PROGRESS),
        ([RESTORED, event("not_resumed"), NEXT, event("resumed")], Result.STARTED_OVER),
        ([RESTORED, event("ended", state="finished")], Result.STARTED_OVER),
        ([RESTORED, event("unverified"), NEXT], Result.UNVERIFIED),
        ([event("started", checkpoint=None, step=None), NEXT], Result.NOT_RESTORED),
    ],
)
def test_a_command_has_resumed_only_if_it_read_its_checkpoint_and_went_on(second: list[Event], result: Result) -> None:
    findings = evaluate(FIRST, second, None)
    assert findings.result is result
    assert ("yes" in report.describe(findings)[0]) == (result is Result.RESUMED)
    assert evaluate(FIRST[:1], second, None).result is Result.NO_SAVE


@pytest.mark.parametrize(
    ("after", "reaction"),
    [
        ([saved("step-31.pt", 32.0), event("ended", 33.0, state="preempted")], OnSignal.SAVED),
        ([event("ended", 33.0, state="preempted")], OnSignal.NOT_SAVED),
        ([saved("step-40.pt", 40.0), event("ended", 56.0, state="preempted")], OnSignal.IGNORED),
    ],
)
def test_twins_and_the_save_on_the_signal_do_not_shorten_the_interval(after: list[Event], reaction: OnSignal) -> None:
    regular = [NEXT, saved("last.pt", 20.1), saved("step-30.pt", 30.0), saved("last.pt", 30.1)]
    findings = evaluate(FIRST, [RESTORED, event("resumed"), *regular, event("stopping", 31.0), *after], 23.0)
    assert findings.save_interval_seconds == pytest.approx(10.0)
    assert findings.on_signal is reaction


def test_the_report_warns_if_the_steps_repeat() -> None:
    def warns(save: Event) -> bool:
        return "warning" in "".join(report.describe(evaluate(FIRST, [RESTORED, event("resumed"), save], None)))

    assert warns(saved("step-10.pt", 20.0, 10))
    assert not warns(NEXT)


def test_a_save_that_the_signal_waited_for_is_no_save_on_the_signal() -> None:
    second = [RESTORED, event("resumed"), NEXT, event("stopping", 20.001), event("ended", 21.0, state="preempted")]
    assert evaluate(FIRST, second, 23.0).on_signal is OnSignal.NOT_SAVED


def test_a_save_before_the_read_is_no_verdict() -> None:
    events = [{"event": "started", "checkpoint": "step_5.pt"}, {"event": "saved", "checkpoint": "init.pt"}]
    assert not has_verdict(events)
    assert has_verdict([*events, {"event": "resumed"}])
