"""Holds the inputs of unfinished runs. Members place and release these holds, because a guest may only read an input.

They are users' holds with a reserved label, so every node keeps their snapshots. A version has one hold, however
many runs use it. A user's own hold replaces it, and it returns when the user releases theirs.
"""

from protocol.clock import age_ms
from protocol.composites import is_index
from protocol.events import Declare
from protocol.holds import HELD, HOLDS_MAX, INPUT_LABEL, Hold, hold_of, version_hold
from protocol.leases.quorum import Quorum
from protocol.retention import deleting
from protocol.run_states import FINISHED, RUNNING
from protocol.runs import inputs
from protocol.streams import holding
from protocol.streams.lease_record import LEASES, current_lease
from protocol.streams.summary import stream_of
from protocol.streams.view import StreamView
from protocol.values import Record

SETTLED_MS = 3_600_000  # a hold may reach a node before the records of its run
UNBEGUN_MS = 24 * 3_600_000  # a run without snapshots has its inputs held this long
RECORDS_MAX = 1 << 20  # of all runs; a run has a few dozen


def on_record(view: StreamView, record: Record) -> list[Declare]:
    """Return the holds that a new control record calls for. `review` places any that this misses."""
    ctx = view.ctx
    if not record.name.startswith((LEASES, HELD)) or ctx.scope is not None:
        return []
    if record.origin != ctx.node and view.members.is_ephemeral(ctx.node):
        return []  # there may be thousands of them
    hold = hold_of(record)
    if hold is not None:
        is_new_release = bool(hold.label) and hold.released and age_ms(record.hlc, ctx.now_ms) <= SETTLED_MS
        return _missing(view, _needed(view)) if is_new_release else []
    run = inputs.run_of(record.name) or record.name.removeprefix(LEASES)
    return [] if "/" in run else _missing(view, _holds_of(view, run))


def review(view: StreamView) -> list[Declare]:
    """Return the events that place the missing holds and release those that no run needs."""
    if view.ctx.scope is not None:
        return []
    needed = _needed(view)
    events = _missing(view, needed)
    quorum = Quorum.of(view)
    if not view.is_up_to_date() or len(quorum.absent) >= max(1, quorum.present):
        return events  # a run may have begun among the nodes that are out of reach
    names = {hold.name for hold in needed}
    for name in sorted({record.name for record in view.ctx.catalog.below(HELD, HOLDS_MAX)} - names):
        record = view.ctx.current(name)
        hold = hold_of(record)
        if record is None or hold is None or hold.label != INPUT_LABEL or hold.released:
            continue
        if age_ms(record.hlc, view.ctx.now_ms) > SETTLED_MS:
            events.append(holding.released(hold))
    return events


def runs_using(view: StreamView, hold: Hold) -> list[str]:
    """Return the unfinished runs that have a held version as an input."""
    return [run for run in _runs(view) if hold.name in [each.name for each in _holds_of(view, run)]]


def _runs(view: StreamView) -> list[str]:
    known = view.ctx.catalog.below(LEASES.rstrip("/"), RECORDS_MAX)
    return sorted({inputs.run_of(record.name) for record in known} - {""})


def _needed(view: StreamView) -> list[Hold]:
    return [hold for run in _runs(view) for hold in _holds_of(view, run)]


def _holds_of(view: StreamView, run: str) -> list[Hold]:
    record = inputs.recorded(view.ctx, run)
    if record is None or _has_ended(view, run, record):
        return []
    holds = []
    for used in inputs.inputs_of(record):
        version = inputs.version_of(view, used)
        if version is not None:
            holds.append(holding.user_hold(version, INPUT_LABEL) if is_index(version.name) else version_hold(version))
    return holds


def _has_ended(view: StreamView, run: str, record: Record) -> bool:
    """Whether a run has finished, has been deleted for good, or was given up before its first snapshot."""
    lease = current_lease(view.ctx, run)
    if lease is not None and lease.state == FINISHED:
        return True
    if lease is not None and lease.state == RUNNING and view.members.is_alive(lease.node):
        return False
    return age_ms(record.hlc, view.ctx.now_ms) > UNBEGUN_MS and not deleting.indexes_below(view, stream_of(run))


def _missing(view: StreamView, needed: list[Hold]) -> list[Declare]:
    events = {}
    for hold in needed:
        known = hold_of(view.ctx.current(hold.name))
        if known is None or known.released:
            events[hold.name] = holding.declared(hold)
    return list(events.values())
