"""Describes the protections of a run, which `spore run` prints, and why each of its snapshots is kept."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypedDict

from protocol.holds import PRECAUTIONS, Cause, Hold, explanation
from protocol.retention.keeping import Kept, Rule
from protocol.shares.records import is_shared
from protocol.steps import step_of
from protocol.streams.order import checkpoint_in, snapshots_of
from protocol.streams.summary import progress_of, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import Retention


class ProtectionRow(TypedDict):
    snapshot: str
    checkpoint: str
    step: int | None
    cause: str
    why: str
    until: float


def protections_of(view: StreamView, run: str) -> list[ProtectionRow]:
    """List the protections that deserve a warning, oldest first. The other hosts' own snapshots are left out."""
    stream, rows = stream_of(run), list[ProtectionRow]()
    for hold in view.retirements.holds_below(stream):
        is_meant = not hold.label and hold.is_active(view.ctx.now_ms) and hold.cause != Cause.HANDED_OVER
        index = view.at(hold.stream, hold.position) if is_meant and hold.cause not in PRECAUTIONS else None
        if index is None or view.trash.hides(index) or not (hold.stream == stream or is_shared(index)):
            continue
        checkpoint = checkpoint_in(stream, index)
        if hold.cause == Cause.ABANDONED and _is_behind(view, run, index):
            continue
        is_new_start = hold.cause == Cause.STARTED_AGAIN
        if is_new_start and not checkpoint and view.names(stream) != view.names(stream, shared=False):
            continue  # the run's checkpoints are saves, and going back to this snapshot would restore none
        rows.append(
            {
                "snapshot": id_of(view, hold),
                "checkpoint": checkpoint,
                "step": step_of(checkpoint),
                "cause": hold.cause,
                "why": explanation(hold.cause),
                "until": hold.until_ms / 1000,
            }
        )
    return rows


def id_of(view: StreamView, hold: Hold) -> str:
    """Return the id that users see of a held snapshot or multi-host save."""
    save = view.save(hold.stream, hold.position.epoch) if hold.needs is None else None
    return save.id if save else str(hold.position)


def _is_behind(view: StreamView, run: str, index: Record) -> bool:
    """Whether a snapshot has less progress than the current one, so that nobody need be advised to go back to it."""
    current = [] if is_shared(index) else snapshots_of(view, run)[:1]
    return any(progress_of(index) < progress_of(each) for each in current)


def kept_facts(reasons: Sequence[Kept]) -> Retention:
    """Return the fields of a snapshot's row that say why it is kept, and until when at least."""
    shown = [kept for kept in reasons if kept.hold is not None or kept is reasons[0]]
    label = next((kept.hold.label for kept in reasons if kept.hold and kept.rule is Rule.HELD), "")
    is_open_ended = reasons[0].rule in (Rule.CURRENT, Rule.HELD)
    return {
        "rule": str(reasons[0].rule),
        "kept": "; ".join(dict.fromkeys(kept.reason for kept in shown)),
        "kept_until": None if is_open_ended or not reasons[0].until_ms else reasons[0].until_ms / 1000,
        "hold": label,
    }
