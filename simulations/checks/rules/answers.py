"""Rules for what a node tells its user: an answer counts only copies that exist."""

from protocol.effects import Answer, Inline
from protocol.values import NodeId, Record
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle, Request

NOTICED_MS = 120_000  # a holder counts until it has been down for a minute, and detecting that takes time


def answered(oracle: Oracle, node: NodeId, answer: Answer) -> None:
    request = oracle.requests.pop(answer.request, None)
    if request is None:
        oracle.violation(f"{node} answered request {answer.request}, which nobody waits for")
        return
    outcome = f"{request.what}:{'error' if answer.error else 'ok'}"
    oracle.answers[outcome] = oracle.answers.get(outcome, 0) + 1
    if request.then is not None:
        request.then(answer)
    if answer.error or answer.record is None:
        return
    if request.what == "put":
        _put_answered(oracle, node, request, answer.record)
    if request.copies:
        _wait_answered(oracle, node, request, answer.record, answer.unasked)


def _put_answered(oracle: Oracle, node: NodeId, request: Request, record: Record) -> None:
    if request.digest is not None and record.digest != request.digest:
        oracle.violation(
            f"{node} answered a put of {request.name} with the digest of different content", Failure.WRONG_CONTENT
        )
    disk, store = oracle.disks[node], oracle.stores[node]
    logged = (entry.record for entry in disk.pending() if isinstance(entry.source, Inline))
    is_repeated = any((each.name, each.digest) == (record.name, record.digest) for each in logged)
    in_wal = record.key in disk.wal or is_repeated  # the answer may name another node's equal version
    safe = in_wal or store.holds(record.digest) or oracle.copies(record) >= oracle.needed(record)
    lost_ms = [at_ms for at_ms, where in oracle.destroyed.get(record.digest, ()) if where is store]
    if not safe and store.gone and oracle.schedule.now_ms in lost_ms:
        return  # the root vanished in the instant of the answer, which no node can know
    was_removed = store.by_user.get(record.digest, -1) >= request.asked_ms
    if not safe and not was_removed and not oracle.superseded(record):  # during the wait
        oracle.violation(
            f"{node} answered that {request.name} is accepted, and its disk does not have it", Failure.WRONG_SAFE
        )
    oracle.promise(node, record, False)


def _wait_answered(oracle: Oracle, node: NodeId, request: Request, record: Record, unasked: tuple[NodeId, ...]) -> None:
    own = oracle.stores[record.origin].store
    noticed = []
    for holder, at_ms in oracle.gone.items():
        was_asked = request.what == "check" and holder not in unasked
        if at_ms + (0 if was_asked else NOTICED_MS) < request.asked_ms:
            noticed.append(oracle.stores[holder])
    stores = oracle.countable(node, record.digest) - {store for store in noticed if store.gone}
    have = sum(store.store != own for store in stores)
    if have < request.copies:
        oracle.violation(
            f"{node} answered that {request.name} has {request.copies} remote copies, but only {have} exist",
            Failure.WRONG_SAFE,
        )


def left(oracle: Oracle, node: NodeId, unsafe: tuple[Record, ...]) -> None:
    """Check that an exiting node reports every under-replicated version, under its own or conflict name."""
    named = {record.key: None for record in unsafe}
    for key, entry in oracle.disks[node].wal.items():
        record, apart = entry.record, oracle.conflict_copies.get(key, entry.record)
        forgotten = named.keys().isdisjoint((key, apart.key)) and key not in oracle.disks[node].released
        is_safe = oracle.copies(record) >= oracle.needed(record) or oracle.rests_in_bucket(record.digest)
        if forgotten and not is_safe and not oracle.superseded(record):
            oracle.violation(
                f"{node} shut down without listing {record.name}, which is not durable", Failure.WRONG_SAFE
            )
