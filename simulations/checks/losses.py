"""Lists the accepted artifacts that were lost to scripted faults or mass preemption, each with the reason."""

from collections.abc import Callable
from dataclasses import dataclass

from protocol.errors import Code, Reason
from protocol.values import NodeId, Record, State
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle


@dataclass(frozen=True, slots=True)
class Loss:
    """An accepted artifact that no disk has any more. `receipts` counts the remote copies that it once had."""

    name: str
    size: int
    origin: NodeId
    accepted_seconds: float
    receipts: int
    needed: int
    why: Reason


def losses(oracle: Oracle) -> tuple[Loss, ...]:
    """Return the accepted artifacts that no disk has any more, oldest first."""
    found = [_loss(oracle, record) for record in _lost(oracle)]
    return tuple(sorted(found, key=lambda loss: (loss.accepted_seconds, loss.name)))


def durable_losses(oracle: Oracle) -> tuple[Loss, ...]:
    return tuple(loss for loss in losses(oracle) if loss.receipts >= loss.needed)


def judge_storm(oracle: Oracle) -> None:
    """Losing ephemeral machines must not lose a replicated artifact, unless a holder was restored from an old image."""
    for record in _lost(oracle):
        holders = _holders(oracle, record)
        set_back = [node for node in oracle.were_set_back if record.digest in oracle.stores[node].held_since]
        copies = oracle.kept(record) - oracle.count_former_holders(record)
        if not set_back and copies >= oracle.needed(record) and _all_ephemeral(oracle, holders):
            oracle.violation(
                f"{record.name} was durable, and was lost with ephemeral machines: {', '.join(holders)}", Failure.LOSS
            )


def _lost(oracle: Oracle) -> list[Record]:
    """Return the accepted, retained versions that no disk has."""
    newest = [oracle.newest_with(promise) for promise in oracle.promises.values()]
    return [r for r in newest if not oracle.superseded(r) and not oracle.elsewhere(r.digest)]


def _loss(oracle: Oracle, record: Record) -> Loss:
    receipts = oracle.copies(record)
    needed = oracle.needed(record)
    accepted_ms = oracle.accepted_at_ms.get(record.key, 0)
    why = _why(oracle, record, receipts, needed, accepted_ms)
    return Loss(record.name, record.size, record.origin, accepted_ms / 1000, receipts, needed, why)


def _why(oracle: Oracle, record: Record, receipts: int, needed: int, accepted_ms: int) -> Reason:
    holders = _holders(oracle, record)
    gone = oracle.gone.get(record.origin)
    if receipts < needed and gone is not None:
        after = (gone - accepted_ms) / 1000
        text = f"{record.origin} was gone {after:.1f} s after accepting it, with {receipts} of {needed} receipts"
        return Reason(Code.UNDER_REPLICATED, text)
    if receipts < needed:
        return Reason(Code.UNDER_REPLICATED, f"it had only {receipts} of {needed} required remote copies")
    code, only = (Code.EPHEMERAL_ONLY, ", all ephemeral") if _all_ephemeral(oracle, holders) else (Code.LOST, "")
    return Reason(code, f"it was durable, and all {len(holders)} holders are gone{only}: {', '.join(holders)}")


def _all_ephemeral(oracle: Oracle, nodes: list[NodeId]) -> bool:
    return all(oracle.fleet.host(node).ephemeral for node in nodes)


def _holders(oracle: Oracle, record: Record) -> list[NodeId]:
    """Return one node for each destroyed store that had this content."""
    stores = [store for store in oracle.distinct_stores() if store.gone and record.digest in store.held_since]
    had = [(node, store) for node in sorted(oracle.stores) for store in oracle.stores_of(node)]
    return [next(node for node, its in had if its is store) for store in stores]


def at_risk(oracle: Oracle, needed: Callable[[Oracle, Record], int] = Oracle.needed) -> int:
    """Count the surviving artifacts that have fewer remote copies than their policy requires."""
    count = 0
    for promise in oracle.promises.values():
        record = oracle.newest_with(promise)
        if record.state is not State.LIVE or oracle.superseded(record) or not oracle.elsewhere(record.digest):
            continue
        own = oracle.stores[record.origin].store
        others = sum(store.holds(record.digest) for store in oracle.distinct_stores() if store.store != own)
        count += others < needed(oracle, record)
    return count
