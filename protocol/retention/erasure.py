"""The record with which `spore rm --purge` erases a deleted name from every trash and backup.

    spore/erased/NAME    covers the versions and snapshots of NAME up to the record's own timestamp

An erasure deletes nothing that the manifest keeps. That of a run also covers the streams below the run's name.
"""

from protocol.composites import EPOCH_RECORDS_MAX, RETIRED, retired_epoch
from protocol.context import Context
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import called, kind_in
from protocol.replication.lookups import whole_versions
from protocol.streams.pruning import records_in
from protocol.streams.trash import top_of
from protocol.streams.view import StreamView
from protocol.values import Hlc, Record, State

ERASED = f"{RESERVED_KIND}/erased"


def declared(view: StreamView, name: str) -> Declare:
    """Return the event that erases a deleted name, including the versions of a writer whose clock is ahead."""
    stamps = [record.hlc for record in _records_of(view, name)]
    stamps += [deletion.until for deletion in view.trash.records(name).values()]
    latest = max([erased_until(view.ctx, name) + 1, *stamps])
    return Declare(0, f"{ERASED}/{name}", (), hlc=latest if latest > view.ctx.clock.last else 0)


def name_in(erasure: Record) -> str:
    return erasure.name.removeprefix(f"{ERASED}/")


def erased_until(ctx: Context, name: str) -> Hlc:
    """Return the timestamp up to which a name is erased, or -1."""
    names = (name, top_of(name)) if kind_in(name) == WATCH_KIND else (name,)
    records = (ctx.current(f"{ERASED}/{each}") for each in names)
    return max((record.hlc for record in records if record is not None), default=-1)


def is_erased(view: StreamView, record: Record) -> bool:
    """Whether a backup must delete a version or a snapshot."""
    if record.hlc > erased_until(view.ctx, called(record.name)):
        return False
    return not view.ctx.knows_record(record) or view.retirements.covers(record)


def streams_of(ctx: Context, name: str) -> list[str]:
    """Return a name and, for a run, the streams below it that have a retirement, the most recently retired first."""
    records = ctx.catalog.below(f"{RETIRED}/{name}", EPOCH_RECORDS_MAX) if kind_in(name) == WATCH_KIND else ()
    epochs = (retired_epoch(record.name) for record in sorted(records, key=lambda record: -record.hlc))
    return list(dict.fromkeys([name, *(stream for stream, _ in filter(None, epochs))]))


def is_dropped(view: StreamView, name: str, until: Hlc) -> bool:
    """Whether this node knows an erasure, and its manifest keeps nothing that the erasure covers."""
    covered = (record for record in _records_of(view, name) if record.hlc <= until)
    return erased_until(view.ctx, name) >= until and not any(record.state is State.LIVE for record in covered)


def _records_of(view: StreamView, name: str) -> list[Record]:
    records = whole_versions(view.ctx, name)
    for stream in streams_of(view.ctx, name):
        records += records_in(view.epochs(stream))
    return records
