"""The backup's retention rules choose the same objects as the released ones, which may prune the same bucket."""

import random
from collections.abc import Collection, Mapping
from dataclasses import replace

import pytest

from node.backup.streams.archive import Inventory, needed_by
from node.objectstore.values import Info
from node.reader.backups.layout import PARTS, REMOVED, Snapshot, part_key
from protocol.chunks import digest_of
from protocol.composites import Meta, Numbers, Position, Retirement, index_name, part_name, position_of
from protocol.retention import backup_retention
from protocol.retention.backup_retention import ORPHAN_SECONDS, Epochs, numbers_of
from protocol.shares.records import HOST_NUMBERS, Share, is_shared
from protocol.shares.saves import Save
from protocol.streams.view import Epoch
from protocol.values import LANE, Record

pytestmark = pytest.mark.system

STREAM, NOW = "watch/run7", 1_000_000

# --- the released rules ---


def _contains(outer: Record, inner: Record) -> bool:
    """Whether one snapshot has all the records of another, as the newest of a chain of segments does."""
    return position_of(outer.name).epoch == position_of(inner.name).epoch and numbers_of(inner) <= numbers_of(outer)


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


# --- random backups ---


def random_snapshots(rng: random.Random, epoch: str) -> list[Snapshot]:
    """Return the shares of a save of two hosts, or snapshots that have parts and earlier indexes in common."""

    def record(number: int, needs: list[int] | None = None, meta: Meta = ()) -> Record:
        name = (part_name if needs is None else index_name)(STREAM, Position(epoch, number))
        content = name.encode() if needs is not None else b"%d" % rng.randrange(12)
        meta += () if needs is None else (("needs", str(Numbers.of(needs))),)
        return Record(name, rng.randrange(1 << 30), "a", *digest_of(content), len(content), meta=meta)

    snapshots, known = [], list[Record]()
    if rng.random() < 0.3:
        for host in range(2):
            first, share = host * HOST_NUMBERS, Share("job", hosts=2, world=2, ranks=str(host))
            index = record(first + 1, [first], ((LANE, host), *share.meta()))
            snapshots.append(Snapshot((record(first, None, ((LANE, host),)), index)))
        return snapshots
    for number in range(0, 2 * rng.randint(1, 4), 2):
        share_kept = rng.choice([0.3, 1])
        parts = [*(each for each in known if rng.random() < share_kept), record(number)]
        index = record(number + 1, [position_of(part.name).number for part in parts])
        bundles = {parts[-1].digest: f"{PARTS}{number:032x}.tar"} if rng.random() < 0.3 else {}
        snapshots.append(Snapshot((*parts, index), bundles))
        known += [parts[-1], index]
    return snapshots


def random_backup(rng: random.Random) -> tuple[Epochs, Inventory]:
    epochs, stored = {}, {}
    for name in (f"{number:016x}" for number in range(rng.randint(1, 3))):
        snapshots = random_snapshots(rng, name)
        records = {position_of(r.name).number: r for each in snapshots if rng.random() < 0.3 for r in each.records}
        through = rng.choice([None, 3, 1 << 32])
        retirement = Retirement(rng.choice([4, 1 << 32]), Numbers.of(records), through, rng.random() < 0.5, author="a")
        epochs[name] = Epoch(name, records, rng.choice([None, retirement, retirement, replace(retirement, author="b")]))
        stored |= {each.encode()[0]: each for each in snapshots if rng.random() < 0.9}
    sizes = {each.key_of(r): r.size for each in stored.values() for r in each.records if rng.random() < 0.95}
    sizes |= {key + REMOVED: 0 for key in stored if rng.random() < 0.1}
    sizes |= {part_key(digest_of(b"%d" % number)[0]): len(b"%d" % number) for number in rng.sample(range(20), 3)}
    objects = {key: Info(key, size, "", rng.choice([0, NOW])) for key, size in sizes.items()}
    doomed = frozenset(key for key in objects if rng.random() < 0.03)
    unreadable = ("snapshots/later",) if rng.random() < 0.1 else ()
    return epochs, Inventory(objects, dict(sorted(stored.items(), reverse=True)), unreadable, doomed)


@pytest.mark.main
def test_the_rules_choose_the_same_objects_as_the_released_ones() -> None:
    deleting = 0
    for seed in range(600):
        rng = random.Random(seed)
        epochs, inventory = random_backup(rng)
        has_successor = rng.random() < 0.5
        uploaded = [key for key in inventory.objects if rng.random() < 0.2]
        documents = surplus_documents(epochs, inventory, has_successor)
        parts = surplus_parts(epochs, inventory, documents, uploaded, NOW)
        assert backup_retention.surplus_documents(epochs, inventory.backup, has_successor) == documents, seed
        deleted = backup_retention.surplus_parts(epochs, inventory.backup, documents, uploaded, NOW)
        assert deleted == surplus_parts(epochs, inventory, documents, uploaded, 0), seed  # none for its age alone
        assert {*deleted, *backup_retention.unmarked_orphans(epochs, inventory.backup, NOW)} == set(parts), seed
        deleting += bool(documents and parts)
    assert deleting > 100
