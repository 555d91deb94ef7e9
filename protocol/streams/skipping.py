"""Chooses the saves of a watched directory that its writer retires without sending them.

A slow uplink finishes the save that it has begun and then sends the newest (see `upload_order`). The saves in between
would only occupy the trainer's disk, count as unsafe, and displace durable ones from the last saves.
"""

from collections.abc import Sequence
from itertools import takewhile

from protocol.composites import position_of
from protocol.names import called
from protocol.streams import holding, upload_order
from protocol.streams.summary import Summary, progress_of
from protocol.streams.view import StreamView
from protocol.values import Record

SKIPPED = "it was not sent, because a newer save replaced it first"


def skipped_among(view: StreamView, history: Sequence[Record]) -> list[Record]:
    """Return the snapshots to skip in a history, which is newest first. Each needs a part that no holder has.

    The newest snapshot, the one whose upload has begun, and those that are held or protected are never skipped.
    """
    newest = Summary.of(history[0]) if history else Summary()
    if not newest.checkpoint or newest.partial:
        return []
    stream = called(history[0].name)
    holds = {hold.position for hold in holding.in_force(view, stream)}
    replaced = [i for i in history[1:] if position_of(i.name) not in holds and _is_replaced(i, history[0])]
    unreplicated = list(takewhile(lambda index: not view.was_replicated(index), replaced))
    lost = [] if view.has_backups() else upload_order.unfinishable(view, unreplicated)
    passed_over = _passed_over(view, history, replaced)
    return [index for index in replaced if index in lost or index in passed_over]


def _is_replaced(index: Record, newest: Record) -> bool:
    """Whether the newest snapshot has at least as much progress, and as many files beside its checkpoints."""
    return progress_of(index) <= progress_of(newest) and Summary.of(index).loose <= Summary.of(newest).loose


def _passed_over(view: StreamView, history: Sequence[Record], replaced: Sequence[Record]) -> list[Record]:
    """Return the snapshots with an unsent part of an earlier save, if the uplink is slow or the part finds no space."""
    stream, now_ms = called(history[0].name), view.ctx.now_ms
    parts = upload_order.unsent_of(view, stream)
    if not view.backlog.sending.is_slow(now_ms):
        parts = [pending for pending in parts if pending.short_of_space(now_ms)]
        if not parts or not view.is_durable(history[0]):
            return []
    begun = upload_order.uploading(view, stream) if parts else None
    leaving = [index for index in replaced if index != begun]
    needs = {index.key: {p.record.key for p in upload_order.needed_among(index, parts)} for index in history}
    wanted = {key for index in history if index not in leaving for key in needs[index.key]}
    earlier = [index for index in leaving if Summary.of(index).save < Summary.of(history[0]).save]
    unwanted = {key for index in earlier for key in needs[index.key]} - wanted
    return [index for index in leaving if needs[index.key] & unwanted]
