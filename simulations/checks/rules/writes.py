"""Rules for what a node may accept and write to its root."""

from protocol.effects import Publish, Reserve
from protocol.names import is_composite
from protocol.values import Digest, NodeId, Place, Record, State
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle
from simulations.engine.disks import SimFile


def replacing(oracle: Oracle, node: NodeId, path: str, there: SimFile, record: Record) -> None:
    """Check that writing a replica does not overwrite a file that a user wrote and that must be kept."""
    if not _may_replace(oracle, node, there, record):
        oracle.violation(
            f"{node} replaced its user's own file {path} with {record.name} of {record.origin}", Failure.HARM
        )


def _may_replace(oracle: Oracle, node: NodeId, there: SimFile, record: Record) -> bool:
    """Whether a file is a replica, was deleted, or is recorded under this name and is no conflicting write.

    A node outside a kind's `publishers` may also move its user's file aside, once it has committed a conflict copy.
    With `handover`, any node may do so once it has committed that file as a version.
    """
    kind = oracle.kind(record.name)
    if kind is not None and kind.publishers and oracle.fleet.host(node).role not in kind.publishers:
        copies = (copy for copy in oracle.conflict_copies.values() if copy.conflict_of == record.name)
        if any(copy.digest == there.digest and copy.key in oracle.committed_by(node) for copy in copies):
            return True
    named = oracle.by_name.get(record.name, {}).values()
    if kind is not None and kind.handover:
        recorded = (version for version in named if version.digest == there.digest)
        if any(version.key in oracle.committed_by(node) for version in recorded):
            return True
    tombstones = (version for version in named if version.state is State.DELETED and version.deletes(there.digest))
    if any(tombstone.key in oracle.committed_by(node) for tombstone in tombstones):
        return True  # the node may still have the file, because a conflict copy has the same content
    own = oracle.stores[node].store
    ours = oracle.stores[record.origin].store == own
    given = (version for version in named if ours or oracle.stores[version.origin].store != own)
    return not there.users or record.deletes(there.digest) or any(version.digest == there.digest for version in given)


def reserving(
    oracle: Oracle, node: NodeId, effect: Reserve, space: tuple[bool, bool] | None, only_copies: set[Digest]
) -> None:
    peer = effect.peer
    fetching = [r.digest for r in oracle.requests.values() if r.node == node and r.what == "get"]
    replicas = {item.record.digest for item in effect.parcels if peer != node}.difference(fetching)
    is_replication = bool(replicas)
    routing = oracle.fleet.routing_for(node)
    has_built_in_cap = routing.only_copy_cap_percent > routing.disk_cap_percent
    exempt = only_copies if has_built_in_cap else set()
    if replicas - exempt and not (space and space[0]):
        oracle.violation(f"{node} accepts data from {peer} although its disk is at its cap", Failure.HARM)
    for reason in oracle.closed.get(node, ()) if peer != node else ():
        oracle.violation(f"{node} {reason} and accepts data from {peer}")
    if is_replication and oracle.fleet.host(node).excluded:
        oracle.violation(f"{node} is excluded from sync and accepts data from {peer}")


def reserved(oracle: Oracle, node: NodeId, used_bytes: int, cap_bytes: int, refused: tuple[str, ...]) -> None:
    if not all(refused) and used_bytes > cap_bytes:
        oracle.violation(f"{node} reserved space up to {used_bytes} bytes, over its cap of {cap_bytes}", Failure.HARM)


def publishing(oracle: Oracle, node: NodeId, effect: Publish) -> None:
    for item in effect.items:
        is_own = item.record.origin == node or item.record.key in oracle.disks[node].wal
        is_own |= _is_users_file(oracle, node, item.source)
        is_own_private_file = is_own and not (item.path or item.beside)
        if oracle.fleet.host(node).excluded and not is_own_private_file:
            oracle.violation(f"{node} is excluded from sync and publishes {item.record.name}")
        if is_composite(item.record.name) and (item.path or item.beside):
            oracle.violation(f"{node} publishes {item.record.name} at {item.path or item.beside}")


def _is_users_file(oracle: Oracle, node: NodeId, source: Place | None) -> bool:
    """Whether the source of a copy has content that a user wrote or put on this root."""
    if source is None or source.published:
        return False
    store = oracle.stores[node]
    if source.digest in store.by_user or any(store.files[path].users for path in store.paths_of(source.digest)):
        return True
    return any(each.digest == source.digest and oracle.written_on(each) is store for each in oracle.records.values())
