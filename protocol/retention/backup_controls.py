"""Decides which control records a backup stores beside a stream's snapshots: its holds, and the lease of its run.

With them, a node that has only the backup keeps the same snapshots, and chooses the same current one.
`spore rm --to` adds the deletion of the run, for the machines that still have its records.

The names of the records that describe a stream have these forms:

    spore/held/STREAM/EPOCH/NUMBER…  a hold, which protects one snapshot
    spore/deleted/STREAM…            a deletion
    spore/retired/STREAM/EPOCH       a retirement, which lists the pruned snapshots
    spore/runs/watch/RUN             the lease of a run
    spore/runs/watch/RUN/dir-NAME    the lease of a further directory of that run
    spore/runs/watch/RUN/…           other records of the run, such as the reports of its attempts
"""

from collections.abc import Iterable

from protocol.composites import position_of, retired_epoch
from protocol.holds import HELD, HOLDS_MAX, Hold, held_snapshot, hold_of
from protocol.retention.backup_retention import Backup, Document
from protocol.run_states import DIRECTORY
from protocol.streams.lease_record import LEASES, lease_of
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.streams.trash import deleted_stream
from protocol.streams.view import StreamView
from protocol.values import NO_DIGEST, Record, State


def leased_run(name: str) -> str | None:
    """Return the run in the name of its lease, or None for any other name, also for other records of the run.

    A further `--dir` of the run has a lease too, once an attempt's files in it were reverted.
    """
    run = name.removeprefix(LEASES)
    is_lease = "/" not in run or DIRECTORY in run
    return run if name.startswith(LEASES) and is_lease else None


def controlled_stream(name: str) -> str | None:
    """Return the stream in the name of a hold, a deletion or a run's lease, or None for any other name."""
    if (held := held_snapshot(name)) is not None:
        return held[0]
    if (run := leased_run(name)) is not None:
        return stream_of(run)
    return deleted_stream(name) or None


def stream_described_by(name: str) -> str | None:
    """Return the stream in the name of a retirement, a deletion, a hold or a run's lease, or None for any other."""
    retired = retired_epoch(name)
    return retired[0] if retired else controlled_stream(name)


def stream_or_run_of(name: str) -> str | None:
    """Like `stream_described_by`, but also for the records below a run's lease, such as the reports of its attempts."""
    if name.startswith(LEASES):
        return stream_of(name.removeprefix(LEASES).partition("/")[0])
    return stream_described_by(name)


def is_committing(view: StreamView, stream: str) -> bool:
    """Whether a record that describes a stream is not on disk yet. Its commit may fail, so pruning must wait."""
    return any(stream_described_by(name) == stream for name in view.ctx.names_being_committed())


def is_control_of(stream: str, record: Record) -> bool:
    return record.state is State.LIVE and record.digest == NO_DIGEST and controlled_stream(record.name) == stream


def known_controls(view: StreamView, stream: str) -> list[Record]:
    """Return a stream's current control records that are on this node's disk. A commit in flight may yet fail."""
    names = [record.name for record in view.ctx.catalog.below(f"{HELD}/{stream}", HOLDS_MAX)]
    names.append(LEASES + short_name(stream))
    names += [name for name, deletion in view.trash.records(stream).items() if deletion.undone]
    versions = map(view.ctx.catalog.versions, dict.fromkeys(names))
    current = [newest_first[0] for newest_first in versions if newest_first]
    return [record for record in current if is_control_of(stream, record)]


def newest_controls(records: Iterable[Record]) -> list[Record]:
    """Return the newest record of each name."""
    return list({record.name: record for record in sorted(records, key=lambda record: record.order)}.values())


def documents_of(backup: Backup, hold: Hold) -> list[Document]:
    """Return the documents that keep a held snapshot: the oldest complete one that has it, or all of a save."""
    in_epoch = [each for each in backup.documents if each.position.epoch == hold.position.epoch]
    holds_whole_save = hold.needs is None  # a save of several hosts has an epoch of its own
    if holds_whole_save:
        return in_epoch
    having = [each for each in in_epoch if hold.position in (position_of(record.name) for record in each.records)]
    complete = [each for each in having if each.is_complete]
    return [complete[-1]] if complete else having  # the documents are ordered newest first


def held_documents(backup: Backup, known: Iterable[Record], now_ms: int) -> set[str]:
    """Return the keys of the documents that a hold keeps, be it `known` to this node or only in the backup."""
    if backup.has_unreadable_control:
        return {document.key for document in backup.documents}
    holds = filter(None, map(hold_of, newest_controls([*backup.controls, *known])))
    return {document.key for hold in holds if hold.is_active(now_ms) for document in documents_of(backup, hold)}


def result_documents(backup: Backup) -> set[str]:
    """Return the key of the document that the stored lease makes the current one, until a later one outranks it.

    After a rollback it is not the newest document, and a node that has missed the rollback may retire it.
    """
    stored = [record for record in newest_controls(backup.controls) if leased_run(record.name)]
    lease = lease_of(stored[0]) if stored else None
    if lease is None or lease.result is None:
        return set()
    if any(Summary.of(document.index).generation > lease.result.generation for document in backup.verified):
        return set()
    return {each.key for each in backup.verified if each.position == lease.result.position}


def lacking_controls(backup: Backup, known: Iterable[Record]) -> list[Record]:
    """Return the `known` records to upload."""
    wanted = _wanted(backup, [*backup.controls, *known])
    return [record for record in wanted if record not in backup.controls]


def surplus_controls(backup: Backup) -> list[Record]:
    """Return the stored records to delete."""
    wanted = _wanted(backup, backup.controls)
    return [record for record in backup.controls if record not in wanted]


def _wanted(backup: Backup, records: Iterable[Record]) -> list[Record]:
    """Return the records that belong in a backup: the newest of each name, except the holds of absent snapshots.

    A released hold stays too while its snapshot exists, so that an older record cannot make it active again.
    """
    wanted = []
    for record in newest_controls(records):
        hold = hold_of(record)
        if hold is None or backup.has_unreadable or documents_of(backup, hold):
            wanted.append(record)
    return wanted
