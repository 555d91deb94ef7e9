"""Builds the events that hold, protect and release snapshots. `protocol.holds` has the records."""

from collections.abc import Container
from dataclasses import replace

from protocol.composites import needs_of, position_of
from protocol.events import Declare
from protocol.holds import Cause, Hold
from protocol.names import called
from protocol.shares.records import is_shared
from protocol.streams.view import Epoch, StreamView
from protocol.values import Record

PROTECTED_MS = 7 * 24 * 3600 * 1000  # long enough to notice a mistake after a holiday


def user_hold(index: Record, label: str) -> Hold:
    return replace(_of(index), label=label)


def protection(index: Record, cause: Cause, since_ms: int) -> Hold:
    """Return the protection of the snapshot before a regression that happened at `since_ms`."""
    return replace(_of(index), cause=cause, until_ms=since_ms + PROTECTED_MS)


def protect(index: Record, cause: Cause, now_ms: int) -> Declare:
    """Return the event that protects a snapshot from now on."""
    return declared(protection(index, cause, now_ms))


def _of(index: Record) -> Hold:
    needs = None if is_shared(index) else needs_of(index)
    return Hold(called(index.name), position_of(index.name), needs)


def in_force(view: StreamView, stream: str) -> list[Hold]:
    """Return the holds and protections that keep snapshots of a stream."""
    return list(filter(view.retirements.is_in_force, view.retirements.holds(stream)))


def end_protections(epoch: Epoch, numbers: Container[int]) -> list[Declare]:
    """Remove the protections of some snapshots from an epoch, and return the events that release them."""
    ended = [hold for hold in epoch.holds if not hold.label and hold.position.number in numbers]
    epoch.holds = [hold for hold in epoch.holds if hold not in ended]
    return list(map(released, ended))


def declared(hold: Hold) -> Declare:
    return Declare(0, hold.name, hold.meta())


def released(hold: Hold) -> Declare:
    return declared(replace(hold, released=True))
