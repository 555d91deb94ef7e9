"""Prunes the snapshots of a watched directory that no writer will prune.

A writer prunes only the history that it continues, and only while it runs. That leaves two groups of snapshots:

- *Abandoned branches.* If a user rolls a run back from step 900 to step 500, the new attempt does not continue the
  snapshots of steps 600 to 900. The rollback may be a mistake, so the last replicated one is protected for some days.
- *The history of a finished run.* Its writer kept recent snapshots, and is not there to retire them once they are old.

Each `index` is the record that stands for one snapshot.
"""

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
    line = Summary.of(history[0]).line  # shared by all directories that descend from one watch
    continued = {index.key for index in history}
    others = [index for index in snapshots if index.key not in continued]
    attempts = [index for index in others if Summary.of(index).command and Summary.of(index).line == line]
    if not attempts:
        return []
    active = pruning.active_epochs(view, stream)
    return order.newest_first([index for index in attempts if position_of(index.name).epoch not in active])


def suspects_among(view: StreamView, branches: Sequence[Record]) -> list[Suspect]:
    """Return the snapshots that `WatchPolicy` should protect, because the run may have left them by mistake.

    They are the last replicated snapshot of each branch. The newest snapshot with a lost part is among them too,
    because that part's disk may return.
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
    """Return the unreplicated snapshots with more progress than `head` that stay until their upload finishes.

    An upload to full holders never finishes, so their number must be bounded. These stay:

    - the one with the most progress;
    - the one with the most progress that can be assembled;
    - each one that has more copies than all those with more progress.
    """
    ahead = [index for index in branches if not view.was_replicated(index) and progress_of(index) > progress_of(head)]
    ahead.sort(key=progress_of, reverse=True)
    available = list(filter(view.is_available, ahead))
    return [*ahead[:1], *available[:1], *(ahead[at] for at in view.best_replicated(ahead))]


def _settle_rollback(
    view: StreamView, stream: str, snapshots: Sequence[Record], epochs: Iterable[Epoch]
) -> list[Declare]:
    """Settle the case that a user rolled back to a snapshot while another node was retiring that snapshot.

    Only the rollback's protection (a `Hold`) then keeps the snapshot. If the run has no later durable snapshot, it
    still needs this one, so the retirement is corrected. Otherwise the protection is released once it has expired.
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

    It retires the snapshots that have become too old for the policy, and those whose protection or hold has ended.
    Call it again after posting its events, because it retires only once the protections are recorded.
    """
    snapshots = order.snapshots_of(view, stream)
    is_guest = view.ctx.scope is not None
    if not snapshots or is_guest or not view.is_up_to_date():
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
