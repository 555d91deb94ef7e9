"""A guest that ignores the history rules. It writes every record that its scope allows, to end a run's history."""

from dataclasses import replace
from random import Random

from protocol.composites import Retirement, retirement_name
from protocol.events import Declare
from protocol.retention import deleting
from protocol.streams import holding
from protocol.streams.pruning import NUMBERS
from protocol.streams.summary import Summary
from protocol.streams.view import StreamView

CLAIMED_STEP = 1_000_000  # above every true step


def exaggerated(summary: Summary) -> Summary:
    """Return the summary of a worthless snapshot that claims more progress than any other."""
    step = CLAIMED_STEP - summary.save  # each one falls, so that their protections compete with the true ones
    return replace(summary, step=step, trained=step, keep_last=1)


def destructive_events(view: StreamView, stream: str, random: Random) -> list[Declare]:
    """Return events that end every hold and protection, retire every epoch, and perhaps delete the run."""
    events = deleting.delete(view, stream, ()) if random.random() < 0.3 else []
    for hold in view.retirements.holds(stream):
        shortened = holding.declared(replace(hold, until_ms=view.ctx.now_ms + 1_000))
        events.append(shortened if not hold.label and random.random() < 0.3 else holding.released(hold))
    for epoch in view.epochs(stream).values():
        through = random.choice((None, NUMBERS, max(epoch.indexes, default=0)))
        events.append(Declare(0, retirement_name(stream, epoch.name), Retirement(NUMBERS, through=through).meta()))
    return events
