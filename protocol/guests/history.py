"""Presents every sort of stream alike, as the retention policy sees it in this member's records."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from protocol.composites import position_of
from protocol.events import Declare
from protocol.fleet import WATCH_KIND
from protocol.holds import Hold
from protocol.names import called, kind_in
from protocol.retention import keeping, shrinking, upkeep, watch_retention
from protocol.retention.keeping import Point, Rule
from protocol.retention.save_history import SaveHistory
from protocol.retention.watch_retention import WatchPolicy
from protocol.shares.records import is_shared
from protocol.streams import order, output
from protocol.streams.save_order import run_of
from protocol.streams.summary import Summary
from protocol.streams.view import StreamView
from protocol.values import Record, number_in


@dataclass(frozen=True, slots=True)
class History:
    """The complete snapshots of a stream, or the whole saves of a run. A save is the index of its first host."""

    points: Sequence[Point]  # the current one first
    holds: Sequence[Hold]  # including those that have ended
    kept: Collection[Record] = ()  # by the policy, for their age or after a regression
    decisions: Sequence[Declare] = ()  # the protections that the policy would record or release
    is_run: bool = True  # the rules for age and for the current snapshot apply
    starts: Collection[Record] = ()  # those of `kept` that an attempt started from

    def point_of(self, hold: Hold) -> Point | None:
        return next((point for point in self.points if is_about(hold, point.index)), None)


def is_about(hold: Hold, index: Record) -> bool:
    """Whether a hold names a snapshot, or any index of a save."""
    position = position_of(index.name)
    is_same_epoch = (hold.stream, hold.position.epoch) == (called(index.name), position.epoch)
    return is_same_epoch and (is_shared(index) or hold.position == position)


def keeps_by_age(index: Record, newest: Record) -> bool:
    """Each snapshot states this for itself, so a later one cannot end the history of earlier ones.

    The exception is a run's snapshot from before its first save, which its writer does not keep either.
    """
    if Summary.of(index).command and not watch_retention.keeps_by_age(index, newest):
        return False
    return watch_retention.wants_age_rule(number_in(index.meta, "keep_last", 0))


def history_of(view: StreamView, stream: str, shared: bool, leaving: Collection[Record] = ()) -> History:
    """Return the history around a stream's saves if `shared`, or its other snapshots. A guest gives up `leaving`."""
    if kind_in(stream) != WATCH_KIND:
        return _of_artifact(view, stream)
    if output.is_output(stream):
        return History((), view.retirements.holds(stream), output.kept_snapshots(view, stream))
    return _of_saves(view, run_of(stream)) if shared else _of_watch(view, stream, leaving)


def _of_watch(view: StreamView, stream: str, leaving: Collection[Record]) -> History:
    """A snapshot that the current one does not continue counts as abandoned when a guest wants to retire it."""
    snapshots = [index for index in order.snapshots_of(view, stream) if view.whole(index) is not None]
    holds = view.retirements.holds(stream)
    if not snapshots:
        return History((), holds)
    line = order.history_of(view, snapshots[0])
    branches = [index for index in snapshots if index in leaving and index not in line]
    policy = WatchPolicy(view, stream, line, 0, upkeep.suspects_among(view, branches))
    explained = policy.explain(line)
    kept = [each.index for each in explained if each.rule is Rule.PROTECTED]
    points = list(map(watch_retention.point_of, snapshots))
    starts = [each.index for each in explained if each.start]
    return History(points, holds, kept, keeping.changes(policy.protected, explained), starts=starts)


def _of_saves(view: StreamView, run: str) -> History:
    history = SaveHistory(view, run, view.saves_below(run))
    kept = [history.points[key].index for key in sorted(history.kept_keys())]
    holds = [hold for hold in view.retirements.holds_below(run) if hold.needs is None]
    starts = [each.index for each in history.kept().values() if each.start]
    return History(list(history.points.values()), holds, kept, history.decisions(), starts=starts)


def _of_artifact(view: StreamView, stream: str) -> History:
    """A database or a directory artifact has only protections, and those with the most data stay."""
    points = list(map(shrinking.point_of, view.snapshots(stream)))
    writers = dict.fromkeys(point.index.origin for point in points)
    found = (each for writer in writers for each in shrinking.protected_in(view, stream, writer))
    protected = list(dict.fromkeys(found))
    decisions = keeping.changes(protected, shrinking.kept(view, protected))
    return History(points, view.retirements.holds(stream), (), decisions, is_run=False)
