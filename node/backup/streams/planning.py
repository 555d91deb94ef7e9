"""Decides which snapshots of a stream a backup lacks, and which of its objects are garbage. There is no I/O here."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping

from node.backup.streams.archive import Inventory, needed_by
from node.backup.streams.layout import PARTS, Snapshot, part_key
from protocol.composites import Numbers, needs_of, position_of, retirement_name
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams import pruning
from protocol.streams.view import Epoch, StreamView
from protocol.values import Record

ORPHAN_SECONDS = 3600  # a part that no document or known record needs may belong to another node's running upload

Epochs = Mapping[str, Epoch]


def numbers_of(index: Record) -> Numbers:
    """Return the numbers of an index and its parts."""
    return Numbers.union([needs_of(index) or Numbers(), Numbers.of([position_of(index.name).number])])


def _contains(outer: Record, inner: Record) -> bool:
    """Whether one snapshot has all the records of another, as the newest of a chain of segments does."""
    return position_of(outer.name).epoch == position_of(inner.name).epoch and numbers_of(inner) <= numbers_of(outer)


def lacking(epochs: Epochs, inventory: Inventory, is_reachable: Callable[[Record], bool]) -> Iterator[list[Record]]:
    """Yield the records of each snapshot that can be uploaded and is not contained in another, newest first."""
    usable = {
        name: Numbers.of(n for n, record in epoch.records.items() if inventory.locate(record) or is_reachable(record))
        for name, epoch in epochs.items()
    }
    covered: dict[str, list[Numbers]] = {}
    for key, each in inventory.verified.items():
        if not is_retired(epochs, inventory, key):
            covered.setdefault(position_of(each.index.name).epoch, []).append(numbers_of(each.index))
    indexes = (index for epoch in epochs.values() for index in epoch.indexes.values() if needs_of(index) is not None)
    for index in sorted(indexes, key=lambda record: record.order, reverse=True):
        name, numbers = position_of(index.name).epoch, numbers_of(index)
        if numbers <= usable[name] and not any(numbers <= other for other in covered.get(name, ())):
            covered.setdefault(name, []).append(numbers)
            yield [*(epochs[name].records[number] for number in needs_of(index) or ()), index]


def ancestry(view: StreamView, stream: str, epochs: Epochs, index: Record) -> tuple[Record, ...]:
    """Return the retirements that a new node needs to trace a snapshot back to all its ancestors that are kept."""
    chain = [name for name in pruning.ancestors(epochs, position_of(index.name)) if name in epochs]
    while chain and not epochs[chain[-1]].records:
        chain.pop()
    return tuple(filter(None, (view.ctx.current(retirement_name(stream, name)) for name in chain)))


def is_retired(epochs: Epochs, inventory: Inventory, key: str) -> bool:
    """Whether a retirement covers a document. A later index, also one that only the backup has, voids a condition."""
    index = inventory.snapshots[key].index
    name, number = position_of(index.name)
    epoch = epochs.get(name)
    if epoch is None or epoch.retirement is None or not epoch.retirement.lists(number) or number in epoch.records:
        return False
    if epoch.retirement.through is None:
        return epoch.retirement.author == index.origin
    stored = (position_of(each.index.name) for each in inventory.complete.values())
    last = max([-1, *epoch.indexes, *(position.number for position in stored if position.epoch == name)])
    return last <= epoch.retirement.through


def whole_save(documents: Mapping[str, Snapshot]) -> list[str]:
    """Return the documents of the newest multi-host checkpoint for which those of all hosts are among `documents`."""
    epochs: dict[str, list[str]] = {}
    for key, each in documents.items():
        if is_shared(each.index):
            epochs.setdefault(position_of(each.index.name).epoch, []).append(key)
    whole = (keys for keys in epochs.values() if Save.of(r for key in keys for r in documents[key].records).is_whole)
    return next(whole, [])


def is_replaced(epochs: Epochs, index: Record) -> bool:
    """Whether an index belongs to a save that retention has retired, and not a user."""
    epoch = epochs.get(position_of(index.name).epoch)
    return is_shared(index) and epoch is not None and epoch.retirement is not None and epoch.retirement.ended


def surplus_documents(epochs: Epochs, inventory: Inventory, has_successor: bool = False) -> list[str]:
    """Return the documents that are retired, or contained in a newer one.

    The newest complete one stays, unless retention has retired it and the backup `has_successor` under another name.
    So does a retired one that is the only description of a kept record.
    """
    newest = whole_save(inventory.complete) or [*inventory.complete][:1]
    newest = [key for key in newest if not (has_successor and is_replaced(epochs, inventory.complete[key].index))]
    staying, retired, surplus = dict[str, Snapshot](), [], []
    for key, each in inventory.snapshots.items():
        if key not in newest and (inventory.is_removed(key) or is_retired(epochs, inventory, key)):
            retired.append(key)
        elif any(_contains(other.index, each.index) for k, other in staying.items() if k in inventory.verified):
            surplus.append(key)
        else:
            staying[key] = each
    described = {record.digest for key in staying for record in staying[key].records if key in inventory.complete}
    alone = {record.digest for epoch in epochs.values() for record in epoch.records.values()} - described
    for key in retired:
        if needed := alone.intersection(record.digest for record in inventory.snapshots[key].records):
            alone -= needed
        else:
            surplus.append(key)
    return surplus


def surplus_parts(
    epochs: Epochs, inventory: Inventory, documents: Collection[str], uploaded: Collection[str], now: float
) -> list[str]:
    """Return the parts that nothing needs once `documents` are deleted. This node has `uploaded` some of them."""
    if inventory.unreadable:
        return []
    needed = needed_by(each for key, each in inventory.snapshots.items() if key not in documents)
    needed |= {part_key(record.digest) for epoch in epochs.values() for record in epoch.records.values()}
    freed = needed_by(inventory.snapshots[key] for key in documents).union(uploaded)
    parts = ((key, info) for key, info in inventory.objects.items() if key.startswith(PARTS) and key not in needed)
    return [key for key, info in parts if key in freed or now - info.modified > ORPHAN_SECONDS]
