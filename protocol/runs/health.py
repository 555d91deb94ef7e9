"""Decides how a run is doing, from replicated rows. Every command, metric and alert about a run uses `health_of`."""

from dataclasses import dataclass, replace
from enum import StrEnum

from protocol.clock import stamp_ms
from protocol.errors import NO_REASON, Code, Reason
from protocol.gossip.removed_nodes import revoked_name
from protocol.holds import Cause, explanation
from protocol.run_states import FINISHED, INTERRUPTED, RUNNING, UNSAFE
from protocol.runs.progress import MOVING, Checkpoint, IsDurable, Progress, progress_of, why_waiting
from protocol.runs.reports import Point, Report, reports_of
from protocol.runs.texts import clipped
from protocol.runs.tracking import BEHIND_MS
from protocol.steps import is_behind, step_of
from protocol.streams.holding import PROTECTED_MS
from protocol.streams.lease_record import Lease, current_lease
from protocol.streams.order import checkpoint_in
from protocol.streams.summary import stream_of
from protocol.streams.view import StreamView
from protocol.values import NodeId

BLOCKED_MS = 30_000  # until an obstacle counts that the writer has not reported
SLOW_MS = 60_000  # a save may wait this long although the next one exists, because little is lost with it
UPLOAD_MS_MAX = 3_600_000  # no change should wait longer, however rarely the run saves
STALL_MS_MIN, STALL_INTERVALS = 600_000, 3  # an evaluation may delay a save
RECENT_MS = 24 * 3600 * 1000  # an ended run counts in `status` for this long
STARTED_OVER = "its training started over; `spore logs` has the reason"
REPEATS_WORK = "two attempts in a row read no save and got no further; make the command load its checkpoint"
UNSEEDED = (
    "will start over in a later attempt, unless its model and data have a fixed seed; "
    "set a seed at the start of the script (`spore logs` has the reason)"
)
LOST_COPIES = Reason(Code.UNDER_REPLICATED, "a node that stores it is down; see `spore risk --cluster`")
LOST_PARTS = Reason(
    Code.LOST, "some of its files are damaged, or on a disk that is gone; `spore restore` returns the intact ones"
)


class Protection(StrEnum):
    PROTECTED = "protected"  # the newest save has its copies, and so has all else but the last seconds of logs
    PENDING = "pending"  # a change waits for its copies, which is normal after a save
    AT_RISK = "at_risk"  # saves are not becoming durable, or the newest has lost a part


@dataclass(frozen=True, slots=True)
class Attempt:
    """One execution of a run's command. `lost_ms` is its time after the save that the run continues from."""

    number: int
    token: str
    node: NodeId
    user: int
    command: str
    state: str
    exit_code: int | None
    started_ms: int
    ended_ms: int  # 0 while it runs; if it was interrupted, when it was last known to run
    first_step: int | None
    last_step: int | None
    lost_ms: int
    saves: tuple[Point, ...]
    edited: str = ""
    started_over: bool = False


@dataclass(frozen=True, slots=True)
class RunHealth:
    name: str
    state: str
    node: NodeId
    token: str  # of the last attempt
    exit_code: int | None
    seen_ms: int  # when the run last gave a sign of life
    current: Checkpoint | None
    durable: Checkpoint | None
    protection: Protection
    behind_ms: int  # since when a change has waited for its copies, or 0
    why: Reason  # empty if the run is protected
    stopped_saving: bool
    went_backwards: str  # what happened, or ""
    interval_ms: int  # between saves; 0 if unknown
    hosts: int  # that write each save
    attempts: tuple[Attempt, ...]  # oldest first; empty if an older release ran it
    is_durable_behind: bool = False  # no durable save has reached the step from which the run went backwards
    unseeded: bool = False  # it runs, and a later attempt will start over for lack of a seed


def is_recent(view: StreamView, run: str) -> bool:
    """Whether a run is live, or was within a day. This is much cheaper than `health_of`."""
    lease = current_lease(view.ctx, run)
    if lease is None:
        return False
    if _state_of(view, lease) == RUNNING:
        return True
    return view.ctx.now_ms - _seen_ms(view, run, lease, reports_of(view.ctx, run)) < RECENT_MS


def health_of(view: StreamView, run: str, state: str = "", is_durable: IsDurable | None = None) -> RunHealth | None:
    """Describe a run, or return None if it is unknown or deleted.

    An agent passes the `state` of a run on its own node, and an `is_durable` that also knows its buckets.
    """
    lease = current_lease(view.ctx, run)
    if lease is None:
        return None
    progress = progress_of(view, run, is_durable or view.is_durable)
    reports = undeleted_reports(view, run)
    if not (progress.is_known or (reports and is_recent(view, run))):
        return None
    state = state or _state_of(view, lease)
    report = next((each for each in reversed(reports) if each.token == lease.token), None)
    durable = _dated(progress.durable, reports)
    is_believed = report is not None and _is_believed(view, state, report, progress)
    current = _reported(report, progress) if report is not None and is_believed else None
    current = current or _dated(progress.current, reports)
    verdict = _judge(view, lease, state, progress, report if is_believed else None, _mark(current) != _mark(durable))
    return RunHealth(
        name=run,
        state=clipped(state, 20),
        node=lease.node,
        token=lease.token,
        exit_code=lease.exit_code,
        seen_ms=_seen_ms(view, run, lease, reports),
        current=current,
        durable=durable,
        protection=verdict.protection,
        behind_ms=verdict.behind_ms,
        why=verdict.why,
        stopped_saving=state == RUNNING and report is not None and _has_stopped_saving(report, view.ctx.now_ms),
        went_backwards=_regression(view, run, current, report) or _repetition(reports, state, view.ctx.now_ms),
        interval_ms=report.interval_ms if report is not None else 0,
        hosts=progress.hosts,
        attempts=_attempts(reports, lease, state, durable),
        is_durable_behind=durable is None or bool(_regression(view, run, durable, report)),
        unseeded=state == RUNNING and report is not None and report.unseeded,
    )


def last_deletion_ms(view: StreamView, run: str) -> int:
    """Return the time of a run's last `spore rm` that was not undone, or 0."""
    deletions = view.trash.records(stream_of(run)).values()
    return max((each.at_ms for each in deletions if not each.undone and each.run == stream_of(run)), default=0)


def undeleted_reports(view: StreamView, run: str) -> list[Report]:
    """Return the reports of the attempts that began after the last `spore rm` of a run, oldest first."""
    deleted_ms = last_deletion_ms(view, run)
    return [report for report in reports_of(view.ctx, run) if report.started_ms > deleted_ms]


def _state_of(view: StreamView, lease: Lease) -> str:
    return INTERRUPTED if lease.state == RUNNING and not view.members.is_alive(lease.node) else lease.state


def _seen_ms(view: StreamView, run: str, lease: Lease, reports: list[Report]) -> int:
    """Return when a run was last known to run. A lease's timestamp is from the start of its attempt."""
    if reports and reports[-1].token == lease.token:
        return reports[-1].seen_ms
    newest = view.snapshots(stream_of(run))[:1]
    return stamp_ms(max([lease.stamp, *[index.hlc for index in newest]]))


def _is_believed(view: StreamView, state: str, report: Report, progress: Progress) -> bool:
    """Whether a report may know more than the snapshots here. An attempt that ended safely has uploaded them all."""
    if state == RUNNING:
        return True
    if state not in (INTERRUPTED, UNSAFE) or view.ctx.now_ms - report.seen_ms >= RECENT_MS:
        return False
    last = report.points[-1].mark if report.points else ""
    is_overtaken = progress.durable is not None and progress.durable.mark == last and not progress.waiting
    return not is_overtaken or view.members.is_alive(report.node) or report.why.code is Code.UNREADABLE


def _reported(report: Report, progress: Progress) -> Checkpoint | None:
    """Return the writer's newest save if this node has no snapshot with it or with a later one."""
    if not report.points:
        return None
    last, known = report.points[-1], progress.current
    if known is not None:
        is_earlier = known.mark == report.resumed or report.point(known.mark) is not None
        if known.mark == last.mark or not (is_earlier or known.saved_ms < last.saved_ms):
            return None
    return Checkpoint("", last.step, last.saved_ms, report.save_bytes, last.mark)


def _dated(checkpoint: Checkpoint | None, reports: list[Report]) -> Checkpoint | None:
    """Take a save's time from its report, because the first snapshot that had the save may be retired."""
    if checkpoint is None:
        return None
    for report in reversed(reports):
        point = report.point(checkpoint.mark)
        if point is not None:
            return replace(checkpoint, saved_ms=point.saved_ms)
    return checkpoint


@dataclass(frozen=True, slots=True)
class _Verdict:
    protection: Protection
    behind_ms: int = 0
    why: Reason = NO_REASON


def _judge(
    view: StreamView, lease: Lease, state: str, progress: Progress, report: Report | None, lacks_save: bool
) -> _Verdict:
    now_ms = view.ctx.now_ms
    if any(map(view.has_lost_part, progress.waiting)):
        return _Verdict(Protection.AT_RISK, progress.behind_ms, LOST_PARTS)
    stated = report if report is not None and report.behind_ms and report.why else None
    behind_ms = stated.behind_ms if stated is not None else progress.behind_ms
    if not behind_ms and lacks_save and report is not None and report.points:
        behind_ms = report.points[-1].saved_ms
    if not view.members.is_alive(lease.node) and state in (INTERRUPTED, UNSAFE):
        if why := _why_cut_off(view, lease, stated, bool(behind_ms) and (lacks_save or progress.current is None)):
            return _Verdict(Protection.AT_RISK, behind_ms or now_ms, why)
        if behind_ms:
            return _Verdict(Protection.PENDING, behind_ms, _down(lease.node, "the last changes to its other files"))
    if not behind_ms:
        return _Verdict(Protection.PENDING, 0, LOST_COPIES) if progress.waiting else _Verdict(Protection.PROTECTED)
    waited_ms = now_ms - behind_ms
    if stated is not None:
        why = stated.why
        is_blocked = why.code not in MOVING
        is_outrun = stated.waiting > 1 and waited_ms >= SLOW_MS
    else:
        why = why_waiting(view, progress.waiting) or Reason(Code.IN_PROGRESS, f"{lease.node} is uploading it")
        is_blocked = why.code not in MOVING and waited_ms >= BLOCKED_MS
        is_outrun = False
        if why.code in MOVING and waited_ms < BEHIND_MS and not lacks_save and state == RUNNING:
            return _Verdict(Protection.PROTECTED)
    if is_outrun and why.code in (Code.IN_PROGRESS, Code.QUEUED):
        why = Reason(Code.IN_PROGRESS, f"the run saves faster than {lease.node} uploads: {why}")
    is_at_risk = is_blocked or is_outrun or waited_ms >= UPLOAD_MS_MAX or state == UNSAFE
    return _Verdict(Protection.AT_RISK if is_at_risk else Protection.PENDING, behind_ms, why)


def _why_cut_off(view: StreamView, lease: Lease, stated: Report | None, has_loss: bool) -> Reason:
    """Return what is wrong with a run whose node is not alive, or nothing if its last known save is durable."""
    revocation = view.ctx.current(revoked_name(lease.node))
    if revocation is not None and lease.state == RUNNING and stamp_ms(revocation.hlc) >= stamp_ms(lease.stamp):
        return Reason(Code.REVOKED, f"{lease.node} was revoked, so no later save gets a copy")
    was_unreadable = stated is not None and stated.why.code is Code.UNREADABLE
    if not (has_loss or was_unreadable):
        return NO_REASON
    why = _down(lease.node, "the newest save")
    if stated is not None and stated.why.code not in MOVING:
        return Reason(why.code, f"{why}; before that: {stated.why}")
    return why


def _down(node: NodeId, what: str) -> Reason:
    return Reason(Code.PEER_UNREACHABLE, f"{node} is down, and had not finished uploading {what}")


def _has_stopped_saving(report: Report, now_ms: int) -> bool:
    """Whether a run is overdue by its own rhythm. One that has not saved twice has none."""
    if not (report.points and report.interval_ms):
        return False
    if report.why.code in (Code.DISK_FULL, Code.CHECKPOINT_INCOMPLETE, Code.UNREADABLE):
        return False  # it may have a later save that is in no snapshot
    return now_ms - report.points[-1].saved_ms >= max(STALL_MS_MIN, STALL_INTERVALS * report.interval_ms)


def _regression(view: StreamView, run: str, current: Checkpoint | None, report: Report | None) -> str:
    """Describe a protected snapshot or a declined checkpoint that the run has not caught up with, or return ""."""
    stream = stream_of(run)
    for hold in view.retirements.holds_below(stream):
        if hold.cause not in (Cause.STEP_FELL, Cause.NOT_RESUMED) or not hold.is_active(view.ctx.now_ms):
            continue
        index = view.at(hold.stream, hold.position)
        if index is None or current is None or view.trash.hides(index):
            continue
        name = checkpoint_in(stream, index)
        step = step_of(name)
        cause = explanation(hold.cause)
        is_recent_hold = report is not None and hold.until_ms - PROTECTED_MS >= report.started_ms
        if step is not None and current.step is not None:
            if report is not None and is_recent_hold and current.name == name and not _has_climbed_to(report, step):
                return f"{cause}: it saves beside step {step}, which is protected"
            if current.step < step or is_behind(current.name, name):
                return f"{cause}: it is at step {current.step}, and step {step} is protected"
        elif is_recent_hold:
            return f"{cause}; the snapshot before that is protected"
    if report is None or not report.started_over or report.state == FINISHED:
        return ""
    has_caught_up = current is not None and (current.step or 0) > (report.resumed_step or 0)
    is_old = view.ctx.now_ms - report.started_ms >= PROTECTED_MS
    return "" if has_caught_up or is_old else STARTED_OVER


def _repetition(reports: list[Report], state: str, now_ms: int) -> str:
    """Describe a run whose last two ended attempts have only repeated work, until a later one gets further."""
    ended = reports[:-1] if state == RUNNING else reports
    if state == FINISHED or [report.repeats_work for report in ended[-2:]] != [True, True]:
        return ""
    last = reports[-1]
    has_got_further = bool(last.points) and not last.repeats_work
    return "" if has_got_further or now_ms - last.seen_ms >= PROTECTED_MS else REPEATS_WORK


def _has_climbed_to(report: Report, step: int) -> bool:
    """Whether the last save reached a step from below. An old checkpoint that stays hides the saves of lower steps."""
    before = report.points[-2].step if len(report.points) > 1 else None
    return before is not None and before < step


def _attempts(reports: list[Report], lease: Lease, state: str, durable: Checkpoint | None) -> tuple[Attempt, ...]:
    attempts = []
    continued = [*[report.resumed for report in reports[1:]], _mark(durable)]
    for report, kept in zip(reports, continued, strict=False):
        if report.token == lease.token:
            ending, exit_code = state, lease.exit_code
        else:
            ending, exit_code = INTERRUPTED if report.state == RUNNING else report.state, report.exit_code
        attempts.append(
            Attempt(
                number=report.number,
                token=report.token,
                node=report.node,
                user=report.user,
                command=report.command,
                state=clipped(ending, 20),
                exit_code=exit_code,
                started_ms=report.started_ms,
                ended_ms=0 if ending == RUNNING else report.seen_ms,
                first_step=report.resumed_step,
                last_step=report.points[-1].step if report.points else report.resumed_step,
                lost_ms=0 if ending in (RUNNING, FINISHED) else _lost_ms(report, kept),
                saves=report.points,
                edited=report.edited,
                started_over=report.started_over,
            )
        )
    return tuple(attempts)


def _mark(checkpoint: Checkpoint | None) -> str:
    return checkpoint.mark if checkpoint is not None else ""


def _lost_ms(report: Report, kept: str) -> int:
    """Return an attempt's time after the save with the mark `kept`."""
    point = report.point(kept)
    if point is not None:
        return max(0, report.seen_ms - point.saved_ms)
    if kept and kept != report.resumed:
        return 0  # the save came after the last report
    return max(0, report.seen_ms - report.started_ms)
