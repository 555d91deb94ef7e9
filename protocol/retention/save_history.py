"""Chooses the multi-host saves that a run keeps besides its last ones: by hold, regression, start and age.

The saves of one step, such as `model/step-6` and `optimizer/step-6`, are one checkpoint, and stay together.
"""

from collections.abc import Hashable, Iterator, Sequence
from functools import cache
from itertools import pairwise

from protocol.clock import stamp_ms
from protocol.events import Declare
from protocol.holds import Cause, Hold
from protocol.retention import keeping
from protocol.retention.keeping import Authorship, Kept, Point, Protected, Rule, is_regression
from protocol.retention.starts import starts_among, starts_in
from protocol.retention.watch_retention import wants_age_rule
from protocol.shares.saves import Save
from protocol.steps import are_one_series, is_behind, step_of
from protocol.streams import holding
from protocol.streams.save_order import by_series, is_run, run_of
from protocol.streams.view import StreamView
from protocol.values import Record


def path_of(save: Save) -> str:
    return save.name.removeprefix(f"{run_of(save.name)}/")


def step_in(save: Save) -> int | None:
    return step_of(path_of(save))


def checkpoint_of(save: Save) -> Hashable:
    """Return what the saves of one checkpoint have in common. A watch gives equal counts the same epoch."""
    step = step_in(save)
    return save.epoch if step is None else (save.terms.job, step)


def progress_of(save: Save) -> tuple[int, int]:
    step = step_in(save)
    return -1 if step is None else step, save.trained


def point_of(save: Save, head: Record) -> Point:
    attempt = Authorship(save.terms.job, save.job_ms, save.job_saves)
    return Point(head, checkpoint_of(save), save.time_ms, progress_of(save), attempt)


def cause_between(before: Save, after: Save) -> Cause | None:
    """Return the regression from one whole save of a series to the next, if there is one."""
    if after.rolled_back_ms:
        return Cause.ABANDONED
    if _step_fell(before, after):
        return Cause.STEP_FELL
    stated_causes = (Cause.NOT_RESUMED, Cause.STARTED_AGAIN)
    if after.terms.job != before.terms.job and after.stated_cause in stated_causes:
        return Cause(after.stated_cause)
    if 2 * after.size <= before.size and before.size:
        return Cause.SHRANK
    return None


def _step_fell(before: Save, after: Save) -> bool:
    if are_one_series(path_of(after), path_of(before)):
        return is_behind(path_of(after), path_of(before))
    return (step_in(after) or 0) < (step_in(before) or 0)  # retention also groups names that differ in a hash


class SaveHistory:
    """The history of one run at one moment. `saves` are all that it has, newest first."""

    def __init__(self, view: StreamView, run: str, saves: Sequence[Save]) -> None:
        self._now_ms = view.ctx.now_ms
        self.is_durable = cache(view.was_replicated)
        self.whole = [save for save in saves if save.is_whole]
        self._series = by_series(self.whole)
        self.points = {save.key: point_of(save, save.records[-1]) for save in self.whole}
        self._holds = [hold for hold in view.retirements.holds_below(run) if _key_of(hold) in self.points]
        self._protected = self._protections()
        self._aged, self._last = self._aged_points(), self._last_checkpoints()
        starts = []
        for series in sorted(self._series, key=lambda series: -series[0].trained):  # `last` comes before `best`
            starts += starts_in(view, [self.points[save.key] for save in series])
        self._extra = keeping.choose(self._protected, self._aged, self._last, self._now_ms, self.is_durable, starts)

    def kept(self) -> dict[tuple[str, str], Kept]:
        """Return the strongest rule for each save that a hold, a protection or its age keeps, by the save's key."""
        contents = {point.index.key: point.content for point in self.points.values()}
        extra = {contents[each.index.key]: each for each in reversed(self._extra)}
        kept = {}
        for key, point in self.points.items():
            if (each := extra.get(point.content)) is not None:
                kept[key] = Kept(point.index, each.rule, each.until_ms, each.hold, each.start)
        for hold in self._holds:
            if not hold.is_active(self._now_ms):
                continue
            key = _key_of(hold)
            index = self.points[key].index
            if hold.label:
                kept[key] = Kept(index, Rule.HELD, 0, hold)
            elif hold.cause == Cause.HANDED_OVER and (key not in kept or kept[key].start):
                kept[key] = Kept(index, Rule.PROTECTED, hold.until_ms, hold)
        return kept

    def kept_keys(self) -> set[tuple[str, str]]:
        """Return the keys of `kept`, and of the last checkpoints that their age will keep once later ones exist."""
        aged = {each.index.key for each in keeping.choose((), self._aged, (), self._now_ms, self.is_durable)}
        contents = {point.content for point in self.points.values() if point.index.key in aged}
        contents &= self._last
        last = (save for save in self.whole if checkpoint_of(save) in contents)
        aging = [save for save in last if wants_age_rule(save.terms.keep_last)]
        return {*self.kept(), *(save.key for save in aging)}

    def decisions(self) -> list[Declare]:
        """Return the events that record new protections and release surplus ones."""
        return keeping.changes(self._protected, self._extra)

    def _last_checkpoints(self) -> set[Hashable]:
        return {checkpoint_of(save) for saves in self._series for save in saves[: saves[0].terms.keep_last]}

    def _aged_points(self) -> list[Point]:
        """Return the saves that age may keep. Beside numbered saves, one such as `best` does not count."""
        numbered = [save for save in self.whole if step_in(save) is not None]
        saves = numbered or self.whole
        older = [save for save in saves[1:] if wants_age_rule(save.terms.keep_last)]
        return [self.points[save.key] for save in (*saves[:1], *older)]

    def _protections(self) -> list[Protected]:
        """Return the recorded protections, and those that nobody has decided on yet."""
        recorded = [hold for hold in self._holds if is_regression(hold)]
        protected = []
        for hold in recorded:
            if hold.is_active(self._now_ms):
                point = self.points[_key_of(hold)]
                protected.append(Protected(point, hold, recorded=True, durable=self.is_durable(point.index)))
        decided = {self.points[_key_of(hold)].content for hold in recorded}
        for save, cause, since_ms in self._regressions():
            point = self.points[save.key]
            hold = holding.protection(point.index, cause, since_ms)
            if point.content not in decided and hold.is_active(self._now_ms):
                decided.add(point.content)
                protected.append(Protected(point, hold, recorded=False, durable=self.is_durable(point.index)))
        return protected

    def _regressions(self) -> Iterator[tuple[Save, Cause, int]]:
        """Yield the save before each regression. It may never get its copies, so also yield the last that has them."""
        for saves in self._series:
            for at, (after, before) in enumerate(pairwise(saves), 1):
                cause = cause_between(before, after)
                if cause is None:
                    continue
                since_ms = after.rolled_back_ms or stamp_ms(max(after.first_stamp, before.first_stamp))
                durable = [save for save in saves[at:] if self.is_durable(save.records[-1])]
                for save in (before, *durable[:1]):
                    yield save, cause, since_ms


def kept_for_adoption(view: StreamView, series: Sequence[Save]) -> set[tuple[str, str]]:
    """Return the keys of a run's incomplete saves that its history would keep if a backup has the rest of them.

    `spore adopt` may have found only some of a save's records, and a retirement would also delete it from the backup.
    """
    whole = [save for save in series if save.is_whole]
    if not whole or not is_run(whole[0].name) or not view.has_backups():
        return set()
    now_ms = view.ctx.now_ms
    saves = {next(iter(save.known.values())): save for save in series}
    points = [point_of(save, record) for record, save in saves.items()]
    # Most preempted jobs leave a torn save, from which no attempt has started.
    starts = starts_among(points, lambda record: saves[record].is_announced, now_ms)
    aged = points if wants_age_rule(whole[0].terms.keep_last) else ()
    kept = [saves[each.index] for each in keeping.choose((), aged, (), now_ms, lambda _: True, starts)]
    best = max(series, key=progress_of)
    later_ms = min((save.time_ms for save in whole if save.order > best.order), default=now_ms)
    if now_ms < later_ms + holding.PROTECTED_MS:
        kept.append(best)
    return {save.key for save in kept if not save.is_whole}


def _key_of(hold: Hold) -> tuple[str, str]:
    return hold.stream, hold.position.epoch
