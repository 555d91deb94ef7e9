"""Evaluates the events that `spore run --events` wrote during the attempts of a rehearsal. It performs no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from protocol.steps import series_key

Event = dict[str, Any]


class Result(StrEnum):
    RESUMED = "resumed"  # it read the checkpoint, and then saved again or succeeded
    NO_SAVE = "no_save"  # the first attempt saved no checkpoint
    NOT_RESTORED = "not_restored"  # the second attempt had no checkpoint to start with
    STARTED_OVER = "started_over"  # it saved or succeeded without having read the checkpoint
    NO_PROGRESS = "no_progress"  # the second attempt failed, or ran out of time, before it saved
    UNVERIFIED = "unverified"  # reads cannot be observed here
    INTERRUPTED = "interrupted"


class OnSignal(StrEnum):
    SAVED = "saved"
    NOT_SAVED = "not_saved"
    IGNORED = "ignored"  # it ran until it was killed
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class Findings:
    """The result of a rehearsal. The fields are those of the event `rehearsed`."""

    result: Result
    checkpoint: str | None = None  # the restored one
    step: int | None = None
    next_step: int | None = None  # of the first save after the restore
    save_bytes: int | None = None
    first_save_seconds: float | None = None  # from the first start
    save_interval_seconds: float | None = None
    on_signal: OnSignal = OnSignal.UNTESTED
    signal_save_seconds: float | None = None
    outside: dict[str, int] = field(default_factory=dict)  # sizes by path
    kept: str | None = None  # the directory that has the attempts' files


def named(events: Sequence[Event], name: str) -> list[Event]:
    """Return the events of one type, in their order."""
    return [event for event in events if event["event"] == name]


def has_verdict(second: Sequence[Event]) -> bool:
    """Whether the second attempt has shown if it resumes. A file that it saves first may be only a cache."""
    seen = {event["event"] for event in second}
    is_judged = not seen.isdisjoint(("resumed", "not_resumed", "unverified"))
    return "saved" in seen and (is_judged or not _is_restored(second))


def _is_restored(events: Sequence[Event]) -> bool:
    return any(event["checkpoint"] for event in named(events, "started"))


def result_of(second: Sequence[Event]) -> Result:
    """Judge the second attempt by its first failed stage: the restore, progress, and the read of the checkpoint.

    The result selects the advice that the user gets, and a later stage says nothing once an earlier one has failed.
    """
    if not _is_restored(second):
        return Result.NOT_RESTORED
    seen = {event["event"] for event in second}
    if "not_resumed" in seen:
        return Result.STARTED_OVER
    has_finished = any(event["state"] == "finished" for event in named(second, "ended"))
    if not ("saved" in seen or has_finished):
        return Result.NO_PROGRESS
    if "unverified" in seen:
        return Result.UNVERIFIED
    return Result.RESUMED if "resumed" in seen else Result.STARTED_OVER


def interval_of(events: Sequence[Event]) -> float | None:
    """Return the mean seconds between one attempt's regular saves, or None if it did not save twice.

    Each series is measured by itself, because `last.ckpt` and its twin are one save. The most frequent series counts.
    """
    stopped_at = min((event["time"] for event in named(events, "stopping")), default=float("inf"))
    times_by_series: dict[str, list[float]] = {}
    for save in named(events, "saved"):
        if save["saved_at"] <= stopped_at:  # a save on the notice signal is not regular
            times_by_series.setdefault(series_key(save["checkpoint"]), []).append(save["saved_at"])
    means = [(max(times) - min(times)) / (len(times) - 1) for times in times_by_series.values() if len(times) > 1]
    return min(means, default=None)


def reaction_of(events: Sequence[Event], patience_seconds: float) -> tuple[OnSignal, float | None]:
    """Return what the command did on the notice signal, and how many seconds later it saved.

    The report uses this to tell the user whether a preemption would lose the steps since the last regular save.
    """
    stopping = named(events, "stopping")
    ended = named(events, "ended")
    if not (stopping and ended):
        return OnSignal.UNTESTED, None
    stopped_at = stopping[0]["time"]
    if ended[0]["time"] - stopped_at > patience_seconds:
        return OnSignal.IGNORED, None
    delay = max((save["saved_at"] - stopped_at for save in named(events, "saved")), default=-1.0)
    return (OnSignal.SAVED, delay) if delay > 0 else (OnSignal.NOT_SAVED, None)


def evaluate(first: Sequence[Event], second: Sequence[Event], patience_seconds: float | None) -> Findings:
    """Evaluate both attempts. `patience_seconds` is how long the second had after its notice, if it got one.

    The findings become the rehearsal's report and its exit code.
    """
    saves = named(first, "saved")
    if not saves:
        return Findings(Result.NO_SAVE)
    started = next(iter(named(second, "started")), {})
    later_saves = named(second, "saved")
    steps = [save["step"] for save in later_saves if save["step"] is not None]
    on_signal, delay = reaction_of(second, patience_seconds) if patience_seconds else (OnSignal.UNTESTED, None)
    return Findings(
        result=result_of(second),
        checkpoint=started.get("checkpoint"),
        step=started.get("step"),
        next_step=steps[0] if steps else None,
        save_bytes=max(save["bytes"] for save in (*saves, *later_saves)),
        first_save_seconds=max(0.0, saves[0]["saved_at"] - named(first, "started")[0]["time"]),
        save_interval_seconds=interval_of(first) or interval_of(second),
        on_signal=on_signal,
        signal_save_seconds=delay,
    )
