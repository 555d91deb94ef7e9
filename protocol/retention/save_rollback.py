"""Finds the multi-host save that a user means, and builds the events that take a run back to a checkpoint."""

from collections.abc import Sequence

from protocol.events import Declare
from protocol.holds import Cause
from protocol.retention.save_history import checkpoint_of, path_of, step_in
from protocol.shares.saves import Save
from protocol.steps import has_advanced, is_same_step, series_key
from protocol.streams import holding, order, save_order
from protocol.streams.save_order import ROLLBACK_SAVES_MAX, Rollback
from protocol.streams.summary import Summary
from protocol.streams.view import StreamView
from protocol.values import Record


def current_save(view: StreamView, run: str) -> Save | None:
    """Return a run's newest whole save, unless the run has gone on without it."""
    save = next((save for save in view.saves_below(run) if save.is_whole), None)
    return None if save is None or is_replaced(view, save) else save


def is_replaced(view: StreamView, save: Save) -> bool:
    """Whether a rollback, or a later attempt's plain checkpoint in the current snapshot, replaces a save."""
    run = save_order.run_of(save.name)
    rollback = save_order.rollback_of(view.ctx, run)
    if save_order.is_abandoned(save, rollback):
        return True
    snapshot = next(filter(view.is_available, order.snapshots_of(view, run)), None)
    if snapshot is None or not save_order.is_continued(save, rollback, [snapshot]):
        return False
    return has_advanced(Summary.of(snapshot).checkpoint, save.name.removeprefix(f"{run}/"))


def saves_with_id(view: StreamView, run: str, save_id: str) -> list[Save]:
    """Return the whole save with an id, followed by the other directories of its checkpoint, or nothing."""
    whole = [save for save in view.saves_below(run) if save.is_whole]
    meant = next((save for save in whole if save.id == save_id), None)
    if meant is None:
        return []
    by_name = {meant.name: meant}
    for save in whole:
        is_same_epoch = step_in(meant) is None or is_same_step(path_of(save), path_of(meant))
        if checkpoint_of(save) == checkpoint_of(meant) and is_same_epoch:
            by_name.setdefault(save.name, save)
    return list(by_name.values())


def to_saves(view: StreamView, run: str, saves: Sequence[Save]) -> list[Declare]:
    """Return the event that ranks one checkpoint's saves above all others. The next pruning protects the newest."""
    known = view.saves_below(run)
    rollback = Rollback(
        tuple(save.id for save in saves[:ROLLBACK_SAVES_MAX]),
        save_order.generation_above(view.ctx, run, known),
        save_order.watch_generation(view.snapshots(run)),
        view.ctx.now_ms,
    )
    return [Declare(0, save_order.rollback_name(run), rollback.meta())]


def to_snapshot(view: StreamView, run: str, index: Record) -> list[Declare]:
    """Return the events that make a run resume from a snapshot, if that has a plain checkpoint of its saves' series."""
    series = series_key(f"{run}/{Summary.of(index).checkpoint}")
    return abandon(view, run, [save for save in view.saves_below(run) if series_key(save.name) == series])


def abandon(view: StreamView, run: str, saves: Sequence[Save]) -> list[Declare]:
    """If one of these saves is whole, return the events that protect it and keep attempts from resuming any save."""
    whole = [save for save in saves if save.is_whole]
    if not whole:
        return []
    protection = holding.protect(whole[0].records[-1], Cause.ABANDONED, view.ctx.now_ms)
    return [protection, *to_saves(view, run, ())]
