"""Describes the findings of a rehearsal."""

import os
from typing import Any

from node.base.render.text import counted, in_bytes, in_time
from node.run.command.remedies import WAYS_TO_RESUME
from node.run.rehearsal.findings import Findings, OnSignal, Result

OUTSIDE_MAX = 10  # files that are named; `--events` has more

FAILURES = {
    Result.NO_SAVE: (
        "the command saved no checkpoint in --dir; make it save there, select its files with --checkpoints, "
        "or allow more time with --wait"
    ),
    Result.NOT_RESTORED: (
        "the second attempt had no checkpoint to start with; if the command deletes its checkpoints when it ends, "
        "let it train for longer"
    ),
    Result.STARTED_OVER: f"the command did not read the restored checkpoint; {WAYS_TO_RESUME}",
    Result.NO_PROGRESS: "the command saved nothing after the restore; see its output, or allow more time with --wait",
    Result.UNVERIFIED: "this machine cannot observe whether the command read the checkpoint; see the command's output",
    Result.INTERRUPTED: "the rehearsal was interrupted",
}
REACTIONS = {
    OnSignal.NOT_SAVED: "exited without saving, so a preemption loses the steps since the last save",
    OnSignal.IGNORED: "did not exit in time, and was killed",
    OnSignal.UNTESTED: "not tested",
}


def describe(findings: Findings, fit: dict[str, Any] | None = None) -> list[str]:
    """Return the report's lines. `fit` is the response of this machine's agent to `run_fit`."""
    rows = [("resumed", _describe_resumption(findings))]
    if findings.save_bytes is not None:
        rows.append(("saves", _describe_saves(findings, findings.save_bytes)))
        if fit is not None:
            rows += _fit_rows(fit)
    if findings.signal_save_seconds is not None:
        rows.append(("on a notice", f"saved {in_time(findings.signal_save_seconds)} after the signal"))
    else:
        rows.append(("on a notice", REACTIONS[findings.on_signal]))
    rows += _outside_rows(findings.outside)
    if findings.kept:
        rows.append(("its files", f"are in {_relative_if_below_cwd(findings.kept)}, which you can delete"))
    if _repeats_steps(findings):
        rows.append(("warning", f"after step {findings.step}, the next save was step {findings.next_step}"))
        rows.append(("", "check that the command restores its step and optimizer, and not only the weights"))
    return [f"{label:15}{text}" for label, text in rows]


def _describe_resumption(findings: Findings) -> str:
    """Answer the report's first question: whether the command resumed, and from which checkpoint."""
    if findings.result in (Result.UNVERIFIED, Result.INTERRUPTED):
        return "unknown"
    if findings.checkpoint is None:
        return "no"
    checkpoint = _relative_if_below_cwd(findings.checkpoint)
    if findings.step is not None:
        checkpoint += f" (step {findings.step})"
    if findings.result is Result.RESUMED:
        return f"yes, from {checkpoint}"
    return f"no, although {checkpoint} was restored"


def _repeats_steps(findings: Findings) -> bool:
    """Whether the command read its checkpoint but then saved no later step, as when it loads only the weights."""
    if findings.result is not Result.RESUMED or findings.step is None or findings.next_step is None:
        return False
    return findings.next_step <= findings.step


def _describe_saves(findings: Findings, size: int) -> str:
    """State the size and frequency of the saves, and the uplink that they need if that is at least 1 MB/s."""
    text = f"{in_bytes(size)}, the first after {in_time(findings.first_save_seconds or 0)}"
    if interval := findings.save_interval_seconds:
        text += f", then every {in_time(interval)}"
        if (megabytes_per_second := size / interval / 1e6) >= 1:
            text += f"; that needs an uplink of {megabytes_per_second:,.0f} MB/s"
    return text


def _fit_rows(fit: dict[str, Any]) -> list[tuple[str, str]]:
    """Return a warning and a remedy for each shortage of the user's cluster, or else how much space it has."""
    rows = []
    for shortage in fit["shortages"]:
        rows += [("warning", shortage["message"]), ("", shortage["remedy"])]
    sizes = [size for size in (fit["space_bytes"], fit["quota_bytes"]) if size is not None]
    if sizes and not rows:
        rows.append(("this cluster", f"has space for {in_bytes(min(sizes))} of saves"))
    return rows


def _outside_rows(sizes: dict[str, int]) -> list[tuple[str, str]]:
    """Return the rows that name the largest files that the command changed outside the run's directories."""
    if not sizes:
        return [("outside --dir", "no changed file was found")]
    rows = [("outside --dir", f"{counted(len(sizes), 'file')} changed, which a new machine would lack:")]
    rows += [
        ("", f"{_relative_if_below_cwd(path)} ({in_bytes(size)})") for path, size in list(sizes.items())[:OUTSIDE_MAX]
    ]
    return rows


def _relative_if_below_cwd(path: str) -> str:
    """Shorten a path for the report, if it is below the current directory."""
    return path.removeprefix(os.path.join(os.path.realpath("."), ""))
