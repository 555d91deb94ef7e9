"""Keeps the report of one attempt up to date on its writer's node, and decides when to replicate it."""

from dataclasses import replace

from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Declare
from protocol.run_states import RUNNING
from protocol.runs import reports as run_reports
from protocol.runs.progress import MOVING, Progress
from protocol.runs.reports import Point, Report
from protocol.runs.texts import POINTS_BYTES_MAX
from protocol.steps import step_of

BEHIND_MS = 5_000  # a shorter wait for copies is not reported; a growing log nearly always has one
BLOCKED_MS = 10_000  # an obstacle must last this long, because a full holder first deletes old history
CHANGE_MS_MIN = 2_000  # between two reports, each of which reaches every node
HEARTBEAT_MS = 60_000  # bounds the error of the time that a lost machine has cost
GAPS_KEPT = 4  # times between saves; a trainer may write `best` right after `last`
RECENT_POINTS = 6  # the newest saves are never left out of a report


class Tracker:
    """Call `observe` about once per second, and post the event that `due` returns."""

    def __init__(self, run: str, report: Report) -> None:
        self.run = run
        self.report = report
        self._sent: Report | None = None
        self._sent_ms = 0
        self._gaps: list[int] = [report.interval_ms] if report.interval_ms else []
        self._behind_ms = report.behind_ms
        self._unsent: list[int] = []  # the times of the saves after the durable one
        self._unfinished = ""  # the id of the last multi-host save that was not whole
        self._durable = ""  # the mark of the durable checkpoint
        self._awaits_resumed = False  # the command began with a checkpoint that is in no snapshot yet
        self._obstacle = NO_REASON
        self._obstacle_since_ms = 0
        self._obstacle_seen_ms = 0

    @staticmethod
    def begin(run: str, earlier: list[Report], progress: Progress, attempt: Report, checkpoint: str = "") -> Tracker:
        """Start the report of an attempt whose command starts now, with `checkpoint` if that is set.

        `attempt` has its token, command line and time.
        """
        number = min(earlier[-1].number + 1, run_reports.NUMBER_MAX) if earlier else 1
        report = replace(attempt, number=number, state=RUNNING, seen_ms=attempt.started_ms)
        if progress.current is not None:
            report = replace(report, resumed=progress.current.mark, resumed_step=progress.current.step)
        if step_of(checkpoint) is not None:
            report = replace(report, resumed_step=step_of(checkpoint))
        tracker = Tracker(run, report)
        tracker._awaits_resumed = bool(checkpoint) and progress.current is None
        return tracker

    @property
    def is_behind(self) -> bool:
        return bool(self._behind_ms)

    def observe(self, progress: Progress, why: Reason, now_ms: int) -> None:
        """Note the run's progress. `why` says why a change lacks its copies, and is empty if none does."""
        self._note_save(progress, now_ms)
        self._note_durable(progress, now_ms)
        incomplete = self._note_unfinished(progress, now_ms)
        why = why or incomplete
        if not why:
            self._behind_ms, self._unsent, self._obstacle = 0, [], NO_REASON
        elif not self._behind_ms:
            self._behind_ms = now_ms
        elif why.code in MOVING and not (self._unsent or self._obstacle):
            self._behind_ms = max(self._behind_ms, progress.kept_ms)  # a busy log always has a change on its way
        is_unreadable = why.code is Code.UNREADABLE  # waiting cannot help, so it is reported at once
        if not is_unreadable:
            why = self._steady(why, now_ms)
        if is_unreadable or (self._behind_ms and now_ms - self._behind_ms >= BEHIND_MS):
            self.report = replace(self.report, behind_ms=self._behind_ms, waiting=len(self._unsent), why=why)
        else:
            self.report = replace(self.report, behind_ms=0, waiting=0, why=NO_REASON)

    def _note_save(self, progress: Progress, now_ms: int) -> None:
        report, current = self.report, progress.current
        if current is None or current.mark == report.resumed or report.point(current.mark) is not None:
            return
        is_resumed = self._awaits_resumed and current.step == report.resumed_step
        self._awaits_resumed = False
        if is_resumed:
            self.report = replace(report, resumed=current.mark)
            return
        saved_ms = min(now_ms, max(current.saved_ms, report.started_ms))
        if report.points:
            self._gaps = [*self._gaps, max(0, saved_ms - report.points[-1].saved_ms)][-GAPS_KEPT:]
        points = _sampled((*report.points, Point(current.mark, current.step, saved_ms)), report.started_ms)
        interval_ms = max(self._gaps, default=0)
        self.report = replace(report, points=points, interval_ms=interval_ms, save_bytes=current.size_bytes)
        self._unsent.append(saved_ms)

    def _note_durable(self, progress: Progress, now_ms: int) -> None:
        durable = progress.durable
        if durable is None or durable.mark == self._durable:
            return
        self._durable = durable.mark
        point = self.report.point(durable.mark)
        saved_ms = durable.saved_ms if point is None else point.saved_ms
        self._unsent = [each for each in self._unsent if each > saved_ms]
        self._behind_ms = self._unsent[0] if self._unsent else 0
        if point is not None and not point.durable_ms:
            points = [replace(each, durable_ms=now_ms) if each is point else each for each in self.report.points]
            self.report = replace(self.report, points=_sampled(tuple(points), self.report.started_ms))

    def _note_unfinished(self, progress: Progress, now_ms: int) -> Reason:
        """Count a save that waits for other hosts. Their shares are unknown here until a member has accepted them."""
        save = progress.unfinished
        if save is None or save.time_ms < self.report.started_ms or self.report.state != RUNNING:
            return NO_REASON
        if save.id != self._unfinished:
            self._unfinished = save.id
            self._unsent.append(min(now_ms, save.time_ms))
        advice = "; `spore risk` on their hosts shows whether their upload is refused" if save.missing_ranks else ""
        return Reason(Code.CHECKPOINT_INCOMPLETE, f"the newest save is incomplete: {save.lacks}{advice}")

    def _steady(self, why: Reason, now_ms: int) -> Reason:
        """Return the reason to report. An obstacle counts once it has lasted, and between two refused offers too."""
        if now_ms - self._obstacle_seen_ms > BLOCKED_MS:
            self._obstacle = NO_REASON
        if why and why.code not in MOVING:
            if not self._obstacle:
                self._obstacle_since_ms = now_ms
            self._obstacle, self._obstacle_seen_ms = why, now_ms
        if self._obstacle and self._obstacle_seen_ms - self._obstacle_since_ms >= BLOCKED_MS:
            return self._obstacle
        return why if why.code in MOVING else Reason(Code.IN_PROGRESS, str(why))

    def note_resumption(self, edited: str, started_over: bool, unseeded: bool = False) -> None:
        """Note how the command has continued. A run's first attempt loses nothing by passing over a checkpoint."""
        started_over = started_over and self.report.number > 1
        unseeded = unseeded or self.report.unseeded
        self.report = replace(self.report, edited=edited, started_over=started_over, unseeded=unseeded)

    def note_repetition(self, repeats_work: bool) -> None:
        self.report = replace(self.report, repeats_work=repeats_work)

    def end(self, state: str, exit_code: int | None, now_ms: int) -> None:
        self.report = replace(self.report, state=state, exit_code=exit_code, seen_ms=now_ms)

    def resume(self) -> None:
        """Note that the command still runs, although its `spore run` was silent for a while."""
        self.report = replace(self.report, state=RUNNING, exit_code=None)

    def due(self, now_ms: int) -> Declare | None:
        """Return the event that replicates the report, if it has changed or is old."""
        report, sent = self.report, self._sent
        is_running = report.state == RUNNING
        if sent is not None and sent.state == report.state:
            is_same = self.is_sent
            if is_same and not is_running:
                return None
            if now_ms - self._sent_ms < (HEARTBEAT_MS if is_same else CHANGE_MS_MIN):
                return None
        if is_running:
            self.report = replace(report, seen_ms=now_ms)
        self._sent, self._sent_ms = self.report, now_ms
        return run_reports.declared(self.run, self.report)

    @property
    def is_sent(self) -> bool:
        """Whether the report is replicated, apart from the text of its reason, whose figures change all the time."""
        report, sent = self.report, self._sent
        return sent is not None and replace(report, why=sent.why) == sent and report.why.code is sent.why.code


def _sampled(points: tuple[Point, ...], started_ms: int) -> tuple[Point, ...]:
    """Leave out earlier saves until the rest fits into a report, first where they are closest together."""
    kept = list(points)
    while len(run_reports.points_text(tuple(kept), started_ms)) > POINTS_BYTES_MAX:
        durable = [at for at, point in enumerate(kept) if point.durable_ms]
        spans = [
            (kept[at + 1].saved_ms - kept[at - 1].saved_ms, at)
            for at in range(1, len(kept) - RECENT_POINTS)
            if at not in durable[-1:]
        ]
        del kept[min(spans)[1]]
    return tuple(kept)
