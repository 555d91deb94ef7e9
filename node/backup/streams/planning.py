"""Decides which snapshots of a stream a backup lacks. There is no I/O here."""

from collections.abc import Callable, Hashable, Iterator, Mapping

from node.backup.streams.archive import BUNDLED_BYTES_MAX, Inventory
from protocol.composites import Numbers, needs_of, position_of, retirement_name
from protocol.replication.save_parts import is_save_part
from protocol.retention.backup_retention import Epochs, current_documents, numbers_of
from protocol.streams import pruning
from protocol.streams.output import is_output
from protocol.streams.summary import Summary
from protocol.streams.view import Epoch, StreamView
from protocol.values import Record


def lacking(epochs: Epochs, inventory: Inventory, is_reachable: Callable[[Record], bool]) -> Iterator[list[Record]]:
    """Yield the records of each snapshot that can be uploaded and is not contained in another, newest first."""
    usable = {
        name: Numbers.of(
            n for n, each in epoch.records.items() if inventory.locate_readable(each) or is_reachable(each)
        )
        for name, epoch in epochs.items()
    }
    covered: dict[str, list[Numbers]] = {}
    for each in current_documents(epochs, inventory.backup):
        if each.key in inventory.readable:
            covered.setdefault(position_of(each.index.name).epoch, []).append(numbers_of(each.index))
    indexes = (index for epoch in epochs.values() for index in epoch.indexes.values() if needs_of(index) is not None)
    for index in sorted(indexes, key=lambda record: record.order, reverse=True):
        name, numbers = position_of(index.name).epoch, numbers_of(index)
        if numbers <= usable[name] and not any(numbers <= other for other in covered.get(name, ())):
            covered.setdefault(name, []).append(numbers)
            yield [*(epochs[name].records[number] for number in needs_of(index) or ()), index]


def early_parts(epoch: Epoch) -> list[Record]:
    """Return the large parts whose snapshot is still to come, oldest first. Those of a save outlast other snapshots."""
    needed = pruning.needed_by(epoch.indexes)
    of_saves = (part for number, part in sorted(epoch.records.items()) if number not in needed and is_save_part(part))
    return [part for part in dict.fromkeys([*of_saves, *epoch.unreferenced()]) if part.size > BUNDLED_BYTES_MAX]


def state_of(index: Record) -> Hashable:
    """Return what the snapshots of a stream have in common if they differ only in logs or in a command's output."""
    summary = Summary.of(index)
    if is_output(index.name):
        return summary.line
    return summary.line, summary.generation, summary.save, summary.change or index.name


def retirements_of(view: StreamView, stream: str, epochs: Epochs) -> dict[str, Record]:
    """Return the present retirement record of each epoch that has one."""
    return {name: record for name in epochs if (record := view.ctx.current(retirement_name(stream, name)))}


def ancestry(retirements: Mapping[str, Record], epochs: Epochs, index: Record) -> tuple[Record, ...]:
    """Return the retirements that a new node needs to trace a snapshot back to all its ancestors that are kept."""
    chain = [name for name in pruning.ancestors(epochs, position_of(index.name)) if name in epochs]
    while chain and not epochs[chain[-1]].records:
        chain.pop()
    return tuple(retirements[name] for name in chain if name in retirements)
