"""Rules for when a node may drop a WAL entry or delete a file."""

from collections.abc import Iterable

from protocol.effects import Referenced
from protocol.names import is_composite
from protocol.retention.space.eviction import ASK_MS
from protocol.values import ROTATED_MARK, Digest, NodeId, Place, Record
from simulations.checks import retention
from simulations.checks.failures import Failure
from simulations.checks.oracle import DECIDED_MS, Oracle
from simulations.engine.disks import StoreDisk


def released(oracle: Oracle, node: NodeId, record: Record) -> None:
    """Check that a node drops a WAL entry only once the version is replicated, superseded or gone."""
    if record.key not in oracle.disks[node].wal or record.key in oracle.disks[node].released:
        return
    oracle.released_ms.setdefault(record.key, oracle.schedule.now_ms)
    if oracle.rests_in_bucket(record.digest) or _is_logged_again(oracle, node, record):
        return
    was_changed = record.digest in oracle.stores[node].by_user
    is_given_up = _may_release_for_space(oracle, node, record.digest)
    broken = _was_taken_by_user(oracle, node, record) or is_given_up or oracle.lost_with_root(node, record.digest)
    needed = retention.copies_kept(oracle, record) if was_changed else oracle.needed(record)
    if oracle.kept(record) < needed and not oracle.superseded(record) and not broken:
        have = f"{oracle.kept(record)} of {needed} required remote copies"
        oracle.violation(f"{node} released {record.name} from its WAL with {have}", Failure.WRONG_SAFE)


def _is_logged_again(oracle: Oracle, node: NodeId, record: Record) -> bool:
    """Whether the WAL keeps a later version with the same name and content. Its own release is checked in turn."""
    disk = oracle.disks[node]
    logged = (entry.record for key, entry in disk.wal.items() if key not in disk.released)
    return any((each.name, each.digest) == (record.name, record.digest) and each.hlc > record.hlc for each in logged)


def _was_taken_by_user(oracle: Oracle, node: NodeId, record: Record) -> bool:
    """Whether a user has changed or deleted the very file that a WAL entry refers to."""
    source = oracle.disks[node].wal[record.key].source
    store = oracle.stores[node]
    return isinstance(source, Referenced) and record.digest in store.by_user and not store.is_same(source.place)


def _may_release_for_space(oracle: Oracle, node: NodeId, digest: Digest) -> bool:
    """Whether a trainer has deleted this content and needs its space, or `_is_given_up` has checked its unlink."""
    trainer = oracle.trainers.get(node)
    if trainer is None or digest not in trainer.deleted:
        return False
    return trainer.needs_space_of(digest, _trainers_free_bytes(oracle, node)) or not oracle.stores[node].holds(digest)


def _trainers_free_bytes(oracle: Oracle, node: NodeId) -> int:
    return oracle.stores[node].free_bytes() - oracle.fleet.routing.min_free_bytes


def unlinking(oracle: Oracle, node: NodeId, places: Iterable[Place]) -> None:
    store = oracle.stores[node]
    for place in places:
        if not store.is_same(place):
            continue
        is_checked = oracle.deleted_originals[-1:] == [(node, place)]  # by `originals.deleting`
        if store.files[place.path].users and not (is_checked or _was_known(oracle, place.digest)):
            oracle.violation(
                f"{node} removed a user's file although no delete of the artifact covered its content", Failure.HARM
            )
        here = any(path != place.path for path in store.paths_of(place.digest))
        if not here:
            oracle.excuse_forgotten(place.digest, store)
        if not here and _is_left_to_bucket(oracle, store, place.digest):
            oracle.excuse_lost_backup(place.digest, store)
            continue
        if not here and (_is_given_up(oracle, node, place) or _has_just_lost_holders(oracle, node, place)):
            continue
        last = not here and not oracle.elsewhere(place.digest, store) and oracle.required(place.digest)
        if last and not any(place.digest in other.by_user for other in unnoticed_losses(oracle, node, place.digest)):
            oracle.violation(f"{node} removed the last copy of {place.digest.hex()[:12]} ({place.path})", Failure.LOSS)
        elif not here and not _was_spare(oracle, node, place):
            _check_eviction(oracle, node, store, place)


def _is_given_up(oracle: Oracle, node: NodeId, place: Place) -> bool:
    """Whether this is a node's own file of a save that was never replicated, and its trainer needs the space."""
    trainer = oracle.trainers.get(node)
    if trainer is None:
        return False
    records = oracle.required(place.digest)
    if any(record.origin != node or oracle.copies(record) >= oracle.needed(record) for record in records):
        return False
    return trainer.may_give_up(place, _trainers_free_bytes(oracle, node))


def _has_just_lost_holders(oracle: Oracle, node: NodeId, place: Place) -> bool:
    """Whether an origin drops its spooled file of a durable save, and a fault has just destroyed every replica."""
    records = oracle.required(place.digest)
    if not place.private or any(r.origin != node or ROTATED_MARK not in r.meta for r in records):
        return False
    since_ms = oracle.schedule.now_ms - DECIDED_MS
    just_lost = {store for at_ms, store in oracle.destroyed.get(place.digest, ()) if at_ms >= since_ms}
    counted = (just_lost & oracle.countable(node, place.digest)) - {oracle.stores[node]}
    return all(len(counted) >= oracle.needed(record) for record in records)


def _was_spare(oracle: Oracle, node: NodeId, place: Place) -> bool:
    """Whether a file was a second copy until a user changed the first, which the manifest still lists.

    A visible file is spare only if a version with its content may have lost its path.
    """
    store = oracle.stores[node]
    since_ms = max(0, oracle.schedule.now_ms - DECIDED_MS)
    if store.by_user.get(place.digest, -1) < since_ms:
        return False
    versions = (record for record in oracle.records.values() if record.digest == place.digest)
    if not place.private and not any(_may_lose_path(oracle, version) for version in versions):
        return False
    others = (other for other in oracle.disks[node].catalog.places(place.digest) if other.path != place.path)
    return any(store.removed_ms.get((other.path, other.digest), -1) >= since_ms for other in others)


def _may_lose_path(oracle: Oracle, version: Record) -> bool:
    kind = oracle.kind(version.name)
    return _is_old(oracle, version) or retention.has_expired(oracle, version) or bool(kind and kind.newest)


def _is_left_to_bucket(oracle: Oracle, store: StoreDisk, digest: Digest) -> bool:
    """Whether only the bucket need keep this content: it is a part, an older version, or its file was removed."""
    if not oracle.rests_in_bucket(digest):
        return False
    return digest in store.by_user or all(is_composite(r.name) or _is_old(oracle, r) for r in oracle.required(digest))


def _is_old(oracle: Oracle, record: Record) -> bool:
    return any(other.order > record.order for other in oracle.by_name[record.name].values())


def unnoticed_losses(oracle: Oracle, node: NodeId, digest: Digest) -> set[StoreDisk]:
    """The other stores whose copy is gone, and which a node may still count when it deletes its own.

    An evicting node has just asked the holders, so it may count only the copies that were destroyed since.
    """
    asked_ms = oracle.confirm_ms.get((node, digest))
    if asked_ms is None or oracle.schedule.now_ms - asked_ms > ASK_MS + DECIDED_MS:
        lost = {store for store in oracle.countable(node, digest) if not store.holds(digest)}
        return lost - {oracle.stores[node]} if oracle.was_destroyed(digest) else set()
    by_user = {store for store in oracle.distinct_stores() if store.by_user.get(digest, -1) >= asked_ms}
    by_fault = {store for at_ms, store in oracle.destroyed.get(digest, ()) if at_ms >= asked_ms}
    return (by_user | by_fault) - {oracle.stores[node]}


def _was_known(oracle: Oracle, digest: Digest) -> bool:
    """Whether this content was a version of a name when that name was deleted."""
    versions = [record for record in oracle.records.values() if record.digest == digest]
    return any(oracle.deleted(version, oracle.by_name[version.name].values()) for version in versions)


def _check_eviction(oracle: Oracle, node: NodeId, store: StoreDisk, place: Place) -> None:
    """A replica may be evicted only if enough other disks have one, or had one when the node asked them."""
    digest = place.digest
    for record in oracle.required(digest):
        has_asked = (node, digest) in oracle.confirm_ms
        if record.origin == node and ROTATED_MARK not in record.meta and not has_asked:
            continue
        if oracle.disks[node].catalog.record(record.key) is None:
            continue  # it was put again elsewhere, which this node does not know yet
        own = oracle.stores[record.origin].store
        left = [s for s in oracle.distinct_stores() if s is not store and s.store != own and s.holds(digest)]
        unnoticed = unnoticed_losses(oracle, node, digest)
        if len({*left, *unnoticed}) < retention.copies_kept(oracle, record):
            oracle.violation(
                f"{node} evicted its copy of {record.name} while only {len(left)} others have one", Failure.LOSS
            )
        if has_asked:
            oracle.evicted.add((node, digest))
