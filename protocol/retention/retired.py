"""Assembles a run's retired snapshots and multi-host saves from the records that the trash and the backups have."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from protocol.composites import Retirement, is_index, needed_numbers, position_of, retirement_name
from protocol.events import Declare
from protocol.names import called
from protocol.retention.erasure import is_erased
from protocol.retention.save_history import checkpoint_of
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.summary import Summary, snapshot_id
from protocol.streams.trash import deletion_name
from protocol.streams.view import StreamView
from protocol.values import Record


@dataclass(frozen=True, slots=True)
class Recoverable:
    """A retired snapshot or save. `records` has its known parts, followed by its index."""

    id: str
    records: list[Record]
    is_whole: bool = True
    save: Save | None = None

    @property
    def index(self) -> Record:
        return self.records[-1]

    @property
    def checkpoint(self) -> object:
        """A key that is equal for the saves of one step."""
        return checkpoint_of(self.save) if self.save else self.id

    def allows(self, user: int) -> bool:
        return all(Summary.of(record).allows(user) for record in self.records if is_index(record.name))


def recoverable(view: StreamView, stream: str, records: Iterable[Record]) -> list[Recoverable]:
    """Return those that the manifest does not keep and no user has deleted, newest first."""
    epochs: dict[tuple[str, str], dict[int, Record]] = {}
    for record in records:
        name = called(record.name)
        if name == stream or (is_shared(record) and name.startswith(f"{stream}/")):
            epoch, number = position_of(record.name)
            epochs.setdefault((name, epoch), {})[number] = record
    found = [each for known in epochs.values() for each in _assembled(known) if is_retired(view, each.index)]
    return sorted(found, key=lambda each: each.index.order, reverse=True)


def _assembled(known: dict[int, Record]) -> Iterable[Recoverable]:
    if any(map(is_shared, known.values())):
        save = Save.of(known.values())
        if save.is_whole:
            yield Recoverable(save.id, save.records, save=save)
        return
    for index in known.values():
        if is_index(index.name):
            needs = needed_numbers(index)
            parts = [known[number] for number in needs if number in known]
            yield Recoverable(snapshot_id(index), [*parts, index], len(parts) == len(needs))


def is_retired(view: StreamView, index: Record) -> bool:
    is_kept = view.whole(index) and not view.trash.hides(index)
    return not (is_kept or view.trash.bars_recovery(index) or is_erased(view, index))


def undeleted(view: StreamView, index: Record) -> list[Declare]:
    """Undo the deletion of a retired snapshot's line, so that a hold or a rollback can keep the snapshot."""
    deletion = view.trash.deletion_of(index)
    return [Declare(0, deletion_name(index), replace(deletion, undone=1).meta())] if deletion else []


def kept_ids(view: StreamView, stream: str) -> list[str]:
    """Return the ids of a run's whole snapshots and saves."""
    saves = [save.id for save in view.saves_below(stream) if save.is_whole]
    return [*saves, *map(snapshot_id, filter(view.whole, view.snapshots(stream)))]


def reinstated(view: StreamView, saves: Iterable[Save]) -> list[Declare]:
    """Withdraw the retirements of the saves that a run goes back to. They must outlast their protections."""
    names = (retirement_name(*save.key) for save in saves)
    return [Declare(0, name, Retirement().meta()) for name in names if view.ctx.current(name)]
