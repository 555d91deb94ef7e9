"""Chooses the snapshots of a run or a watched directory to keep. It reads only their records, and no file names.

Each rule is one function. A history is one snapshot followed by its ancestors, newest first.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice, pairwise
from typing import NamedTuple

from protocol.clock import stamp_ms
from protocol.composites import Position, position_of
from protocol.events import Declare
from protocol.holds import Cause, Hold
from protocol.multimap import grouped
from protocol.retention import keeping
from protocol.retention.keeping import HOUR_MS, Authorship, Kept, Point, Protected, Rule, Start, is_regression, kept_by
from protocol.retention.regressions import regressions_in
from protocol.retention.starts import starts_in
from protocol.streams import holding, order
from protocol.streams.summary import Summary, progress_of
from protocol.streams.view import StreamView
from protocol.values import Record

KEEP_LAST = 3
KEEP_LAST_MAX = 1_000  # each kept snapshot is a row on every node, and pruning reads them all
HOURS = 6  # hourly snapshots by default; they share their checkpoints with the last saves
_ABOUT_FILES = (Cause.SHRANK, Cause.MOUNT_CHANGED)  # the other causes are about a save


@dataclass(frozen=True, slots=True)
class Suspect:
    """A regression that the records do not show. `history` begins with the snapshot before it."""

    history: Sequence[Record]
    cause: Cause


class _Found(NamedTuple):
    history: Sequence[Record]  # begins with the snapshot before the regression
    cause: Cause
    since_ms: int
    is_time_exact: bool  # False if the snapshot that began the regression is pruned, and a later one gives the time


class WatchPolicy:
    """The retention of one stream at one moment. Calling it with a history returns the snapshots to keep.

    `keep_last` is 0 for the default. `history` is the current one, in which it looks for regressions.
    """

    def __init__(
        self, view: StreamView, stream: str, history: Sequence[Record], keep_last: int, suspects: Iterable[Suspect] = ()
    ) -> None:
        self._view, self._stream, self._keep_last = view, stream, keep_last
        self._now_ms = view.ctx.now_ms
        self._history = history
        self._holds = view.retirements.holds(stream)
        self._is_durable = cache(view.was_replicated)
        self._current = order.snapshots_of(view, stream)[:1]
        self.protected = self._protected(suspects)
        self._starts = [*starts_in(view, resumable_points(history)), *self._abandoned_starts()]

    def __call__(self, history: Sequence[Record]) -> list[Record]:
        return [kept.index for kept in self.explain(history)]

    def explain(self, history: Sequence[Record]) -> list[Kept]:
        """Return the snapshots to keep with their rules, the strongest rule first. A snapshot may appear twice."""
        count = self._keep_last or KEEP_LAST
        saves = last_saves(history, count)
        recent = {content_of(index) for index in (*history[:1], *saves)}
        aged = [*history[:1], *(index for index in history[1:] if keeps_by_age(index, history[0]))]
        points = list(map(point_of, aged))
        extra = keeping.choose(self.protected, points, recent, self._now_ms, self._is_durable, self._starts)
        return [
            *kept_by(Rule.CURRENT, self._current),
            *self._held(),
            *(kept for kept in extra if kept.rule is Rule.PROTECTED),
            *self._handed_over(),
            *(Kept(index, Rule.LAST_SAVES) for index in saves if Summary.of(index).checkpoint),
            *kept_by(Rule.LAST_CHANGES, (*saves, *last_changes(history, count), *history[:count])),
            *(kept for kept in extra if kept.rule is not Rule.PROTECTED),
            *(() if self._keep_last else hourly(history, saves, self._now_ms)),
            *kept_by(Rule.LAST_COMPLETE, last_complete(history, self._is_durable)),
            *kept_by(Rule.BEFORE_DELETION, before_deletion(history)),
        ]

    def kept_against_guests(self, kept: list[Kept]) -> list[Kept]:
        """Return the protected snapshots that `explain` omits in favor of a guest's. Members do not release them."""
        kept_keys = {each.index.key for each in kept}
        may_end = releasable(self._view, self.protected, kept)
        staying = [each for each in self.protected if each not in may_end]
        return [keeping.kept_by_protection(each) for each in staying if each.point.index.key not in kept_keys]

    def decisions(self) -> list[Declare]:
        """Return the events that record new protections and release surplus ones. Post them before pruning."""
        kept = self.explain(self._history)
        protected = [each for each in self.protected if not self._saves_current(each)]
        return keeping.changes(releasable(self._view, protected, kept), kept)

    def _abandoned_starts(self) -> Iterator[Start]:
        """Yield the starts before each protected end of a branch, to which a user may return. They rank last."""
        continued = {index.key for index in self._history}
        ends = [each.point.index for each in self.protected if each.point.index.key not in continued]
        for end in ends:
            branch = [index for index in order.history_of(self._view, end) if index.key not in continued]
            for start in starts_in(self._view, resumable_points(branch)):
                if self._is_durable(start.point.index):
                    yield replace(start, is_preferred=False)

    def _saves_current(self, protected: Protected) -> bool:
        return protected.point.index in self._current and self._view.retirements.saves_result(protected.hold)

    def _snapshots(self, is_meant: Callable[[Hold], bool]) -> Iterator[tuple[Record, Hold]]:
        for hold in filter(is_meant, self._holds):
            index = self._view.at(self._stream, hold.position)
            if self._view.retirements.is_in_force(hold) and index is not None:
                yield index, hold

    def _held(self) -> list[Kept]:
        return [Kept(index, Rule.HELD, 0, hold) for index, hold in self._snapshots(lambda hold: bool(hold.label))]

    def _handed_over(self) -> list[Kept]:
        """Return the snapshots that members protect against a guest. `protocol.guests.guard` bounds them."""
        found = self._snapshots(lambda hold: hold.cause == Cause.HANDED_OVER)
        return [Kept(index, Rule.PROTECTED, hold.until_ms, hold) for index, hold in found]

    def _protected(self, suspects: Iterable[Suspect]) -> list[Protected]:
        """Return the recorded protections, and those that nobody has decided on yet."""
        protected = [self._with_hold(index, hold, recorded=True) for index, hold in self._snapshots(is_regression)]
        decided: set[Position] = {hold.position for hold in self._holds if is_regression(hold)}
        for history, cause, since_ms, is_time_exact in self._regressions(suspects):
            equal = next((at for at, each in enumerate(protected) if _same_step(each, history[0])), None)
            if cause in (Cause.STEP_FELL, Cause.NEWEST_DELETED) and equal is not None:
                # The trainer has deleted the checkpoint that it ignored earlier, and the seven days begin again.
                if is_time_exact:
                    protected[equal] = self._extended(protected[equal], since_ms)
                continue
            for index in self._with_durable_ancestor(history):
                hold = holding.protection(index, cause, max(since_ms, stamp_ms(index.hlc)))
                if hold.position not in decided and hold.is_active(self._now_ms):
                    decided.add(hold.position)
                    protected.append(self._with_hold(index, hold, recorded=False))
        return protected

    def _extended(self, protected: Protected, since_ms: int) -> Protected:
        """Members extend the protections of a guest, and by their own clocks, which may be behind the guest's."""
        until_ms = since_ms + holding.PROTECTED_MS
        due_ms = until_ms if since_ms <= self._now_ms else self._now_ms + holding.PROTECTED_MS - HOUR_MS
        if self._view.ctx.scope is not None or due_ms <= protected.hold.until_ms:
            return protected
        return replace(protected, hold=replace(protected.hold, until_ms=until_ms), is_extended=True)

    def _regressions(self, suspects: Iterable[Suspect]) -> Iterator[_Found]:
        for suspect in suspects:
            yield _Found(suspect.history, suspect.cause, self._now_ms, True)
        for found in regressions_in(self._history):
            before = self._history[self._history.index(found.before) :]
            yield _Found(before, found.cause, stamp_ms(found.after.hlc), Summary.of(found.after).trained <= 1)

    def _with_durable_ancestor(self, history: Sequence[Record]) -> list[Record]:
        """Return a history's first snapshot. It may never get its copies, so also return the first that has them."""
        durable = next(filter(self._is_durable, history), None)
        return list(dict.fromkeys(filter(None, (*history[:1], durable))))

    def _with_hold(self, index: Record, hold: Hold, recorded: bool) -> Protected:
        """Two snapshots with the same checkpoint differ in the files that were deleted after each."""
        point = point_of(index)
        if hold.cause in _ABOUT_FILES:
            point = replace(point, content=(point.content, Summary.of(index).change))
        return Protected(point, hold, recorded, self._is_durable(index))


def releasable(view: StreamView, protected: Sequence[Protected], kept: Iterable[Kept]) -> Sequence[Protected]:
    """Leave out the recorded protections if a member would release them in favor of steps that a guest has stated."""
    rivals = (each.index.origin for each in kept if each.rule in (Rule.PROTECTED, Rule.HOUR_OLDER, Rule.DAY_OLDER))
    if view.ctx.scope is None and any(origin in view.members.guests for origin in rivals):
        return [each for each in protected if not each.recorded]
    return protected


def _same_step(protected: Protected, index: Record) -> bool:
    """Whether a durable snapshot with more saves behind it has the same newest checkpoint as a later one."""
    earlier, later = Summary.of(protected.point.index), Summary.of(index)
    return protected.durable and earlier.checkpoint == later.checkpoint and earlier.trained > later.trained


def point_of(index: Record) -> Point:
    """Describe a snapshot. A release that states no attempts counts as one attempt with all the saves."""
    summary = Summary.of(index)
    saves = summary.attempt_saves if summary.attempt_ms else summary.trained
    attempt = Authorship(summary.attempt_ms, summary.attempt_ms, saves)
    return Point(index, content_of(index), stamp_ms(index.hlc), progress_of(index), attempt)


def resumable_points(history: Sequence[Record]) -> list[Point]:
    """Return each attempt's snapshots with a checkpoint. If spore has recognized none, any file may be one."""
    described = [(index, Summary.of(index)) for index in history]
    saving = {summary.attempt_ms for _, summary in described if summary.checkpoint}
    points = []
    for index, summary in described:
        if summary.checkpoint or (summary.files and summary.attempt_ms not in saving):
            points.append(point_of(index))
    return points


def content_of(index: Record) -> Hashable:
    """Return what the snapshots of one save have in common, or without checkpoints, those that differ only in logs."""
    summary = Summary.of(index)
    if summary.checkpoint:
        return summary.line, summary.save
    return summary.line, summary.save, _change_of(index)


def _change_of(index: Record) -> Hashable:
    """An older release does not tell changes of logs from others, so each of its snapshots counts."""
    return Summary.of(index).change or position_of(index.name)


# --- the rules ---


def last_saves(history: Sequence[Record], count: int) -> list[Record]:
    """Return the last snapshot of each of the last saves."""
    return _last_of_each(history, lambda index: Summary.of(index).save, count)


def last_changes(history: Sequence[Record], count: int) -> list[Record]:
    """Return the last snapshot of each of the last changes to files other than logs."""
    return _last_of_each(history, _change_of, count)


def _last_of_each(history: Sequence[Record], key: Callable[[Record], Hashable], count: int) -> list[Record]:
    return [newest for newest, *_ in grouped(history, key).values()][:count]


def hourly(history: Sequence[Record], saves: Sequence[Record], now_ms: int) -> list[Kept]:
    """Return the last snapshot of each recent hour, among those of the last saves."""
    recent_saves = {Summary.of(index).save for index in saves}
    hours: dict[int, Kept] = {}
    for index in history:
        taken_ms = stamp_ms(index.hlc)
        until_ms = taken_ms + HOURS * HOUR_MS
        if now_ms < until_ms and Summary.of(index).save in recent_saves:
            hours.setdefault(taken_ms // HOUR_MS, Kept(index, Rule.HOURLY, until_ms))
    return list(hours.values())


def keeps_by_age(index: Record, newest: Record) -> bool:
    """Whether age may keep a snapshot. One from before the first save would take the place of a save."""
    summary = Summary.of(index)
    if Summary.of(newest).checkpoint and not summary.checkpoint:
        return False
    return wants_age_rule(summary.keep_last)


def wants_age_rule(keep_last: int) -> bool:
    """A user who asked for fewer saves than the default wants to save space. Each snapshot states that for itself."""
    return (keep_last or KEEP_LAST) >= KEEP_LAST


def last_complete(history: Sequence[Record], is_durable: Callable[[Record], bool]) -> list[Record]:
    """A partial snapshot does not replace the last complete one, and its copies do not replace that one's copies."""
    complete = order.complete_among(history)
    durable = next(filter(is_durable, history), None)
    if durable is None or not Summary.of(durable).partial:
        return complete[:1]
    return [*complete[:1], *islice(filter(is_durable, complete), 1)]


def before_deletion(history: Sequence[Record]) -> list[Record]:
    """While files are being deleted, return the fullest snapshot: the deletion may yet reach half of them."""
    recent = [Summary.of(index).loose for index in history[:KEEP_LAST]]
    if not any(newer < older for newer, older in pairwise(recent)):
        return []
    return [max(history, key=lambda index: Summary.of(index).loose)]
