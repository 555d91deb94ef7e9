"""Builds the events with which a user holds a run's multi-host save, or goes back to an earlier checkpoint."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.events import Declare
from protocol.holds import Cause
from protocol.shares.saves import Save
from protocol.streams import holding, save_order
from protocol.streams.save_history import checkpoint_of
from protocol.streams.save_order import ROLLBACK_SAVES_MAX, Rollback
from protocol.streams.view import StreamView


def saves_with_id(view: StreamView, run: str, save_id: str) -> list[Save]:
    """Return the whole save with an id, followed by the other directories of its checkpoint, or nothing."""
    whole = [save for save in view.saves_below(run) if save.is_whole]
    meant = next((save for save in whole if save.id == save_id), None)
    if meant is None:
        return []
    by_name = {meant.name: meant}
    for save in whole:
        if checkpoint_of(save) == checkpoint_of(meant):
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


def to_snapshot(view: StreamView, run: str) -> list[Declare]:
    """Return the events that make a run resume from its snapshot's plain checkpoint, and from none of its saves."""
    whole = [save for save in view.saves_below(run) if save.is_whole]
    if not whole:
        return []
    protection = holding.protection(whole[0].records[-1], Cause.ABANDONED, view.ctx.now_ms)
    return [holding.declared(protection), *to_saves(view, run, ())]
