"""Prunes what a writer's own pruning leaves: the abandoned attempts of a run, and the history of an idle stream."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile

from protocol.composites import Position, position_of
from protocol.events import Declare
from protocol.holds import Cause
from protocol.retention.watch_retention import Suspect, WatchPolicy
from protocol.streams import holding, order, pruning
from protocol.streams.summary import Summary, progress_of
from protocol.streams.view import Epoch, StreamView
from protocol.values import Record


def abandoned(view: StreamView, stream: str, history: Sequence[Record]) -> list[Record]:
    """Return the snapshots of earlier attempts that a run's current history does not continue, newest first.

    A rollback leaves them, and so does a machine that returns after its run has moved on. Nothing is abandoned until
    the history's newest snapshot is durable and current. The snapshots of a plain watch are never abandoned.
    """
    snapshots = order.snapshots_of(view, stream)
    if not history or snapshots[:1] != [history[0]] or not view.is_durable(history[0]):
        return []
    line = Summary.of(history[0]).line
    continued = {index.key for index in history}
    others = [index for index in snapshots if index.key not in continued]
    attempts = [index for index in others if Summary.of(index).command and Summary.of(index).line == line]
    if not attempts:
        return []
    epochs = view.epochs(stream)
    is_idle = {name: not pruning.is_active(view, epoch) for name, epoch in epochs.items()}
    return order.newest_first([index for index in attempts if is_idle[position_of(index.name).epoch]])


def suspects_among(view: StreamView, branches: Sequence[Record]) -> list[Suspect]:
    """Return the last durable snapshot of each abandoned branch. Somebody may have relied on it.

    The newest one with a lost part counts too, because that part's disk may return.
    """
    suspects = [Suspect([index], Cause.ABANDONED) for index in branches if view.has_lost_part(index)][:1]
    seen: set[str] = set()
    for index in branches:
        if index.name not in seen and view.was_replicated(index):
            seen.update(each.name for each in order.history_of(view, index))
            suspects.append(Suspect([index], Cause.ABANDONED))
    return suspects


def surplus_among(view: StreamView, head: Record, branches: Sequence[Record], kept: Collection[Record]) -> list[Record]:
    """Return the abandoned snapshots to retire."""
    awaited = _awaited_among(view, head, branches)
    return [index for index in branches if index not in kept and index not in awaited]


def _awaited_among(view: StreamView, head: Record, branches: Sequence[Record]) -> list[Record]:
    """Return the snapshots that are ahead of `head` and stay because their copies may yet arrive.

    On full holders they never do, so only these stay: the furthest, the furthest that can be assembled, and each that
    has more copies than all further ones.
    """
    ahead = [index for index in branches if not view.was_replicated(index) and progress_of(index) > progress_of(head)]
    ahead.sort(key=progress_of, reverse=True)
    available = list(filter(view.is_available, ahead))
    return [*ahead[:1], *available[:1], *(ahead[at] for at in view.best_replicated(ahead))]


def _settle_rollback(
    view: StreamView, stream: str, snapshots: Sequence[Record], epochs: Iterable[Epoch]
) -> list[Declare]:
    """Resolve the conflict between a rollback and a retirement that lists its target.

    The protection ends if the run has a durable snapshot that outranks the target. Otherwise the retirement yields.
    """
    for epoch in epochs:
        for hold in filter(view.retirements.saves_result, epoch.holds):
            if not _has_durable_successor(view, snapshots, hold.position):
                return pruning.reinstate_result(view, stream, epoch)
            if not hold.is_active(view.ctx.now_ms):
                return [holding.released(hold)]
    return []


def _has_durable_successor(view: StreamView, snapshots: Sequence[Record], position: Position) -> bool:
    later = takewhile(lambda index: position_of(index.name) != position, snapshots)
    return any(map(view.is_durable, later))


def tidy(view: StreamView, stream: str) -> list[Declare]:
    """Apply the retention policy to a watched directory that nobody has written for a day. Any member may do this.

    It ends the history that a finished run kept for its age, and snapshots whose protection or hold has ended.
    Call it again after posting its events, because it retires only once the protections are recorded.
    """
    snapshots = order.snapshots_of(view, stream)
    if not snapshots or view.ctx.scope is not None or not view.is_up_to_date():
        return []
    head = snapshots[0]
    epochs = view.epochs(stream).values()
    if any(epoch.records and pruning.idle_ms(view, epoch) <= pruning.GRACE_MS for epoch in epochs):
        return []
    if settlements := _settle_rollback(view, stream, snapshots, epochs):
        return settlements
    if not view.is_durable(head):
        return []
    history = order.history_of(view, head)
    branches = abandoned(view, stream, history)
    policy = WatchPolicy(view, stream, history, Summary.of(head).keep_last, suspects_among(view, branches))
    if decisions := policy.decisions():
        return decisions
    kept = policy(history)
    surplus = [index for index in history if index not in kept]
    surplus += surplus_among(view, head, branches, kept)
    return pruning.retire_snapshots(view, stream, surplus)
