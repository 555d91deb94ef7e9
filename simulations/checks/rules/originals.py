"""The manual's conditions for `delete_originals_after`, checked against the disks when a node deletes a user's file."""

from protocol.retention.space.eviction import ASK_MS
from protocol.values import NodeId, Place
from simulations.checks.failures import Failure
from simulations.checks.oracle import DECIDED_MS, Oracle
from simulations.checks.rules.deletions import unnoticed_losses


def deleting(oracle: Oracle, node: NodeId, place: Place, clock_ms: int) -> None:
    """Check and record the deletion of an unchanged, closed file. `clock_ms` is the time on that node."""
    oracle.deleted_originals.append((node, place))
    if problem := _obstacle(oracle, node, place, clock_ms):
        oracle.violation(f"{node} deleted its original {place.path}, although {problem}", Failure.HARM)


def _obstacle(oracle: Oracle, node: NodeId, place: Place, clock_ms: int) -> str:
    store = oracle.stores[node]
    kind = oracle.fleet.kind_of_path(place.path)
    if kind is None or kind.delete_originals_after_seconds is None:
        return "its kind does not ask for that"
    if store.shared or oracle.fleet.host(node).role in kind.roles:
        return "other programs may read it there"
    if place.path.endswith(".log"):
        return "it is a log"
    if clock_ms - place.mtime_ns // 1_000_000 < kind.delete_originals_after_seconds * 1000:
        return "it is too young"
    asked_ms = oracle.confirm_ms.get((node, place.digest))
    if asked_ms is None or oracle.schedule.now_ms - asked_ms > ASK_MS + DECIDED_MS:
        return "it has not just asked the holders"
    holders = {each for each in oracle.distinct_stores() if each is not store and each.holds(place.digest)}
    lasting = [each for each in holders | unnoticed_losses(oracle, node, place.digest) if not each.ephemeral]
    if len(lasting) < oracle.fleet.min_copies(kind, node):
        return f"only {len(lasting)} persistent stores have it"
    return ""
