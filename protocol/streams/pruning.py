"""Builds the retirements of a stream's epochs.

A writer retires only its own snapshots and those that it descends from. The snapshots of any other writer stay, except
unfinished uploads that a durable snapshot has replaced. Missing content alone never retires a snapshot.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from protocol.clock import stamp_ms
from protocol.composites import (
    EPOCH_RECORDS_MAX,
    INHERITED_MARK,
    KEPT_CHARACTERS_MAX,
    RETIRED,
    Numbers,
    Position,
    Retirement,
    needs_of,
    position_of,
    retirement_name,
)
from protocol.events import Declare
from protocol.streams import holding
from protocol.streams.view import Epoch, StreamView
from protocol.values import DELETED_BEFORE, Digest, Record, RecordKey

GRACE_MS = 24 * 3600 * 1000  # a stopped machine that returns within a day still finds the parts that it had sent
NUMBERS = 1 << 32  # above every number in a name
EXPIRED = "expired"  # in the retirements that delete a stream: 1 if `expire_after` is the cause, else 0


def ancestors(epochs: Mapping[str, Epoch], parent: Position | None) -> dict[str, int]:
    """Return, for each epoch that a writer descends from, the number of the index that was continued."""
    continued: dict[str, int] = {}
    while parent is not None and parent.epoch not in continued:
        continued[parent.epoch] = parent.number
        parent = epochs[parent.epoch].after if parent.epoch in epochs else None
    return continued


def records_in(epochs: Mapping[str, Epoch]) -> list[Record]:
    """Return the parts and indexes of all epochs of a stream."""
    return [record for epoch in epochs.values() for record in epoch.records.values()]


def records_of_all(view: StreamView, indexes: Iterable[Record]) -> list[Record]:
    """Return the parts and indexes of those snapshots that are whole."""
    return [record for index in indexes for record in view.content_records(index)]


def complete_indexes(epoch: Epoch) -> dict[int, Record]:
    """Return the indexes whose parts all have records."""
    known = Numbers.of(epoch.records)
    return {n: index for n, index in epoch.indexes.items() if (needs := needs_of(index)) is not None and needs <= known}


def needed_by(indexes: Mapping[int, Record], more: Iterable[int] = ()) -> Numbers:
    """Return the numbers of these indexes and their parts, and the numbers in `more`."""
    needs = filter(None, map(needs_of, indexes.values()))
    return Numbers.union([Numbers.of([*indexes, *more]), *needs])


def inherited_by(epoch: Epoch, continued: int, kept: Collection[RecordKey]) -> set[Digest]:
    """Return the inherited parts of the snapshots that `retire_foreign` leaves in an epoch.

    Their writer may have stopped before the holders acknowledged them, so those may know only the source's record.
    """
    needed = needed_by(_staying(epoch, continued, kept))
    return {record.digest for n, record in epoch.records.items() if n in needed and INHERITED_MARK in record.meta}


def held_numbers(epoch: Epoch) -> Numbers:
    """Return the numbers that an epoch's holds and protections keep."""
    indexes = Numbers.of(hold.position.number for hold in epoch.holds)
    everything = Numbers(((0, NUMBERS - 1),))
    return Numbers.union([indexes, *(everything if hold.needs is None else hold.needs for hold in epoch.holds)])


def _kept_or_held(epoch: Epoch, retirement: Retirement) -> Numbers:
    """Return the numbers that a retirement must leave out, in a form that fits into its record."""
    numbers = Numbers.union([retirement.kept, held_numbers(epoch)])
    return numbers.below(retirement.below).widened(KEPT_CHARACTERS_MAX)


def _staying(epoch: Epoch, continued: int, kept: Collection[RecordKey]) -> dict[int, Record]:
    """Return the indexes of another writer's epoch that follow the number `continued`, or are in `kept`."""
    return {number: index for number, index in epoch.indexes.items() if number > continued or index.key in kept}


def declaration(stream: str, epoch: Epoch, retirement: Retirement) -> list[Declare]:
    """Return the event that records a retirement, or none if that would change nothing. Held snapshots stay."""
    retirement = replace(retirement, kept=_kept_or_held(epoch, retirement), after=retirement.after or epoch.after)
    has_ended = epoch.retirement is not None and epoch.retirement.ended
    if any(map(retirement.lists, epoch.records)) or (retirement.ended and not has_ended):
        return [Declare(0, retirement_name(stream, epoch.name), retirement.meta())]
    return []


def is_active(view: StreamView, epoch: Epoch) -> bool:
    """Whether another node may still be writing an epoch. Such a writer prunes the epoch itself."""
    if epoch.is_shared or epoch.origin == view.ctx.node or (epoch.retirement is not None and epoch.retirement.ended):
        return False
    return view.members.is_alive(epoch.origin)


def active_epochs(view: StreamView, stream: str) -> set[str]:
    return {name for name, epoch in view.epochs(stream).items() if is_active(view, epoch)}


def retire_foreign(
    view: StreamView,
    stream: str,
    epoch: Epoch,
    continued: int = -1,
    kept: Collection[RecordKey] = (),
    spared: Collection[Digest] = (),
) -> list[Declare]:
    """Prune an epoch of another writer, or an earlier one of this node, which this also ends.

    The caller descends from its indexes up to the number `continued`, and needs those of them that are in `kept`.
    Records with a digest in `spared` stay too.
    """
    if not epoch.records or epoch.is_shared or is_active(view, epoch):
        return []
    staying = _staying(epoch, continued, kept)
    below = continued + 1
    if idle_ms(view, epoch) > GRACE_MS and view.is_up_to_date() and not _may_resume(view, epoch, continued):
        staying = {n: i for n, i in staying.items() if n <= continued or not _is_replaced_upload(view, stream, i)}
        if not _may_be_partly_adopted(view, staying):
            below = max(epoch.records) + 1
    sources = (number for number, record in epoch.records.items() if record.digest in spared)
    return _conditional(stream, epoch, below, needed_by(staying, sources), ended=epoch.origin == view.ctx.node)


def _is_replaced_upload(view: StreamView, stream: str, index: Record) -> bool:
    """Whether a snapshot was never stored, cannot be completed, and has a durable successor."""
    if view.has_backups() or view.was_stored(index) or view.is_recoverable(index):
        return False
    return any(view.is_durable(other) for other in view.snapshots(stream) if other.order > index.order)


def _may_be_partly_adopted(view: StreamView, indexes: Mapping[int, Record]) -> bool:
    """Whether an epoch's last index lacks records that a backup may have, along with snapshots that are unknown here.

    A node without peers evicts the parts that its bucket has, so `spore adopt` finds only the others on its disk.
    """
    return bool(indexes) and view.has_backups() and view.whole(indexes[max(indexes)]) is None


def _may_resume(view: StreamView, epoch: Epoch, continued: int) -> bool:
    """Whether nobody has continued an epoch, and its writer is a persistent node that may return with unsent parts."""
    members, origin = view.members, epoch.origin
    return continued < 0 and not (members.is_alive(origin) or members.is_ephemeral(origin) or origin in members.removed)


def idle_ms(view: StreamView, epoch: Epoch) -> int:
    return view.ctx.now_ms - max(stamp_ms(record.hlc) for record in epoch.records.values())


def _conditional(stream: str, epoch: Epoch, below: int, kept: Numbers, ended: bool = False) -> list[Declare]:
    """Retire on the condition that the epoch has no later index. Numbers that were retired before stay retired."""
    before = epoch.retirement or Retirement()
    if before.below > below:
        later = [(max(first, below), last) for first, last in before.kept.ranges if last >= below]
        later += [(number, number) for number in epoch.records if number >= below]
        below, kept = before.below, Numbers.merged([*kept.ranges, *later])
    through = max([-1 if before.through is None else before.through, *epoch.indexes])
    return declaration(stream, epoch, Retirement(below, kept, through, ended or before.ended))


def reinstate_result(view: StreamView, stream: str, epoch: Epoch) -> list[Declare]:
    """Correct a retirement that lists the target of a rollback, which then no longer depends on its protection."""
    before = epoch.retirement
    if before is None or not epoch.indexes or not any(map(view.retirements.saves_result, epoch.holds)):
        return []
    kept = _kept_or_held(epoch, before)
    through = max([before.through or 0, *epoch.indexes])
    return [Declare(0, retirement_name(stream, epoch.name), replace(before, kept=kept, through=through).meta())]


def retire_save(stream: str, epoch: str, is_replaced: bool = False) -> Declare:
    """Retire all shares of a save, including those that are still to come. `ended` says that newer saves exist."""
    return Declare(0, retirement_name(stream, epoch), Retirement(NUMBERS, through=NUMBERS, ended=is_replaced).meta())


def delete_snapshot(stream: str, epoch: Epoch, number: int) -> list[Declare]:
    """Retire one snapshot of an epoch. Returns no event if another snapshot needs its index as a part."""
    others = {n: index for n, index in complete_indexes(epoch).items() if n != number}
    kept = needed_by(others, (n for n in epoch.records if n > max(epoch.indexes)))
    return [] if number in kept else _conditional(stream, epoch, max(epoch.records) + 1, kept)


def retire_snapshots(
    view: StreamView,
    stream: str,
    surplus: Collection[Record],
    durable: Record | None = None,
    epochs: Mapping[str, Epoch] | None = None,
) -> list[Declare]:
    """Retire some snapshots of epochs that nobody writes. The holders have acknowledged the parts of `durable`.

    A caller that also ends protections passes the `epochs` without them.
    """
    if not surplus:
        return []
    epochs = epochs or view.epochs(stream)
    leaving = {index.key for index in surplus}
    kept = {index.key for epoch in epochs.values() for index in epoch.indexes.values()} - leaving
    spared = {digest for epoch in epochs.values() for digest in inherited_by(epoch, NUMBERS, kept)}
    if durable:
        spared -= {record.digest for record in view.content_records(durable)}
    events = []
    for name in sorted({position_of(index.name).epoch for index in surplus} & epochs.keys()):
        if epochs[name].indexes:
            events += retire_foreign(view, stream, epochs[name], max(epochs[name].indexes), kept, spared)
    return events


def collect_abandoned(view: StreamView, stream: str, writing: str = "") -> list[Declare]:
    """Retire the parts whose snapshot never came. `writing` is the epoch of this node's own writer, if any."""
    epochs = (epoch for epoch in view.epochs(stream).values() if epoch.name != writing)
    return [event for epoch in epochs for event in retire_foreign(view, stream, epoch)]


def delete_stream(view: StreamView, stream: str, before_ms: int = 0, is_expired: bool = False) -> list[Declare]:
    """Retire every known snapshot of a stream but the held ones. A writer that adds a later one keeps that one.

    Like a tombstone, the retirements also cover a found file that was written by `before_ms`, which defaults to now.
    """
    fields = ((DELETED_BEFORE, before_ms or view.ctx.now_ms), (EXPIRED, int(is_expired)))
    events = []
    for epoch in view.epochs(stream).values():
        events += holding.end_protections(epoch, range(NUMBERS))
        events += [replace(event, meta=(*event.meta, *fields)) for event in delete_epoch(stream, epoch)]
    return events


def deletion_of(view: StreamView, stream: str) -> Record | None:
    """Return the last retirement from `delete_stream`, if a stream has no snapshot left. 0.7.0 wrote none."""
    folder = f"{RETIRED}/{stream}"
    below = view.ctx.catalog.below(folder, EPOCH_RECORDS_MAX)
    deletions = [each for each in below if each.name.rpartition("/")[0] == folder and EXPIRED in dict(each.meta)]
    if not deletions or view.snapshots(stream):
        return None
    return max(deletions, key=lambda each: each.order)


def was_expired(view: StreamView, stream: str) -> bool:
    """Whether `expire_after` has deleted a stream, and not a user."""
    deletion = deletion_of(view, stream)
    return deletion is not None and (EXPIRED, 1) in deletion.meta


def delete_epoch(stream: str, epoch: Epoch, staying: Mapping[int, Record] | None = None) -> list[Declare]:
    """Retire the known records of an epoch, except its held snapshots and the indexes in `staying`."""
    if epoch.is_shared:
        return [] if epoch.holds else [retire_save(stream, epoch.name)]
    if not epoch.records:
        return []
    last = max(epoch.indexes) if staying else max(epoch.records)
    return _conditional(stream, epoch, last + 1, needed_by(staying or {}))


def amend(stream: str, epoch: Epoch, stated: Retirement, spared: Collection[int]) -> list[Declare]:
    """Retire what a refused retirement lists, except the indexes in `spared` and what its author did not know."""
    last = NUMBERS if stated.through is None else stated.through
    staying = {n: index for n, index in epoch.indexes.items() if n in spared or n > last or not stated.lists(n)}
    below = min(stated.below, max(epoch.records) + 1)
    return _conditional(stream, epoch, below, Numbers.union([stated.kept, needed_by(staying)]), stated.ended)
