"""Turns the health of a run into alerts."""

from protocol.alerts.outbox import KEPT_MAX
from protocol.alerts.values import (
    SUBJECT_BYTES_MAX,
    Alert,
    Event,
    Observation,
    Thresholds,
    duration,
    new_alert,
    printable,
)
from protocol.run_states import FAILED, FINISHED, INTERRUPTED, PREEMPTED, RUNNING, UNSAFE
from protocol.runs.health import STARTED_OVER, UNSEEDED, Protection, RunHealth
from protocol.values import NodeId

_ENDINGS = {FINISHED: Event.RUN_FINISHED, FAILED: Event.RUN_FAILED, UNSAFE: Event.RUN_UNSAFE}
# A run has recovered from these only if it runs or has finished, and not because something else went wrong.
_PROBLEMS = (
    Event.RUN_FAILED,
    Event.RUN_UNSAFE,
    Event.RUN_NOT_CONTINUED,
    Event.RUN_MACHINE_LOST,
    Event.RUN_NOT_DURABLE,
    Event.RUN_NOT_SAVING,
    Event.RUN_WENT_BACKWARDS,
    Event.RUN_UNSEEDED,
)


def subject_of(run: RunHealth) -> str:
    return printable(run.name, SUBJECT_BYTES_MAX)


def observe(run: RunHealth, thresholds: Thresholds, since_ms: int, now_ms: int, found: Observation) -> None:
    """Add a run's alerts. Attempts that ended before `since_ms` count only if their problem remains."""
    name = subject_of(run)
    if run.state not in (RUNNING, FINISHED):
        found.undecided |= {(event, name) for event in _PROBLEMS}
    _observe_endings(run, since_ms, found)
    restarts = [each for each in run.attempts if each.started_over and (each.ended_ms or now_ms) >= since_ms]
    for attempt in restarts[-KEPT_MAX:]:  # it may have caught up or ended since the last observation
        message = f"{name} went backwards, because {STARTED_OVER}"
        found.past.append(new_alert(Event.RUN_WENT_BACKWARDS, name, message, attempt.token))
    if run.went_backwards:
        found.add(Event.RUN_WENT_BACKWARDS, name, f"{name} went backwards, because {run.went_backwards}", run.token)
    elif run.is_durable_behind:
        found.undecided.add((Event.RUN_WENT_BACKWARDS, name))
    if run.unseeded:
        found.add(Event.RUN_UNSEEDED, name, f"{name} {UNSEEDED}")
    if run.state == PREEMPTED:
        message = f"{name} was preempted on {run.node}, and no machine has continued it; {_restorable(run)}"
        found.add(Event.RUN_NOT_CONTINUED, name, message, run.token, thresholds.not_continued_ms)
    elif run.state == INTERRUPTED:
        message = f"{name} has lost its machine {run.node}, or its `spore run` there; {_restorable(run)}"
        found.add(Event.RUN_MACHINE_LOST, name, message, run.token, thresholds.machine_lost_ms)
    elif run.state == RUNNING:
        _observe_saves(run, thresholds, now_ms, found)


def _observe_endings(run: RunHealth, since_ms: int, found: Observation) -> None:
    earlier = [each for each in run.attempts if each.token != run.token and each.ended_ms >= since_ms]
    for state in _ENDINGS:
        for attempt in [each for each in earlier if each.state == state][-KEPT_MAX:]:
            found.past.append(_ending(run, state, attempt.node, attempt.exit_code, attempt.token))
    if run.state in _ENDINGS and (run.state != FINISHED or run.seen_ms >= since_ms):
        found.alerts.append(_ending(run, run.state, run.node, run.exit_code, run.token))


def _ending(run: RunHealth, state: str, node: NodeId, exit_code: int | None, token: str) -> Alert:
    name = subject_of(run)
    if state == FINISHED:
        message = f"{name} has finished on {node}, and its files are safe"
    elif state == FAILED:
        message = f"{name} has failed on {node} with exit code {exit_code}; {_restorable(run)}"
    else:
        message = f"{name} has ended on {node}, but its last writes are not safe; keep that disk, and see `spore risk`"
    return new_alert(_ENDINGS[state], name, message, token)


def _observe_saves(run: RunHealth, thresholds: Thresholds, now_ms: int, found: Observation) -> None:
    name = subject_of(run)
    if run.protection is Protection.AT_RISK:
        message = f"the saves of {name} are not becoming durable, and {_restorable(run)}: {run.why}"
        found.add(Event.RUN_NOT_DURABLE, name, message, wait_ms=thresholds.not_durable_ms)
    elif run.protection is Protection.PENDING:
        found.undecided.add((Event.RUN_NOT_DURABLE, name))
    attempt = next((each for each in run.attempts if each.token == run.token), None)
    if attempt is None:
        return  # its first report has not arrived
    if not attempt.saves:  # the attempts of a crash loop start, but do not save
        found.undecided |= {(Event.RUN_FAILED, name), (Event.RUN_NOT_SAVING, name), (Event.RUN_UNSEEDED, name)}
    silent_ms = now_ms - (attempt.saves[-1].saved_ms if attempt.saves else attempt.started_ms)
    if silent_ms >= thresholds.not_saving_ms if thresholds.not_saving_ms else run.stopped_saving:
        message = f"{name} has not saved for {duration(silent_ms)}, although it is running on {run.node}"
        found.add(Event.RUN_NOT_SAVING, name, f"{message}; {_restorable(run)}")


def _restorable(run: RunHealth) -> str:
    if run.durable is None:
        return "it has no durable checkpoint"
    what = f"step {run.durable.step}" if run.durable.step is not None else run.durable.name
    return f"its newest durable checkpoint is {what}"
