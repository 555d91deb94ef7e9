"""Rules for messages: a node sends only what is committed and true."""

from protocol import messages as m
from protocol.messages import Message
from protocol.values import Digest, Holding, NodeId, Record, Rows
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle


def sending(oracle: Oracle, node: NodeId, peer: NodeId, message: Message) -> None:
    oracle.on_sending(node, peer, message)
    if isinstance(message, m.RowsMessage):
        _check_rows(oracle, node, peer, message.rows, message.routine)
    elif isinstance(message, m.Receipt):
        for holding in message.holdings:
            _check_holding(oracle, node, holding)
    elif isinstance(message, m.Confirm) and not message.audit:  # no deletion waits for the answer to an audit
        oracle.confirm_ms |= {(node, digest): oracle.schedule.now_ms for digest in message.digests}
    elif isinstance(message, m.Offer):
        for item in message.parcels:
            _check_record(oracle, node, peer, item.record)
        if oracle.fleet.host(peer).excluded and not message.answers:
            oracle.violation(f"{node} offered artifacts to {peer}, which is excluded from sync")


def _check_rows(oracle: Oracle, node: NodeId, peer: NodeId, rows: Rows, routine: bool) -> None:
    """Check that the rows that a node sends are committed and true, and count each record's gossip hops."""
    for record in rows.records:
        _check_record(oracle, node, peer, record, routine)
    said = oracle.last_checked
    if said is None or said[1] is not rows or said[0] != node or said[2] != oracle.schedule.now_ms:
        oracle.last_checked = (node, rows, oracle.schedule.now_ms)
        for holding in rows.holdings:
            _check_holding(oracle, node, holding)


def _check_record(oracle: Oracle, node: NodeId, peer: NodeId, record: Record, routine: bool = False) -> None:
    """A node may relay a routine record before its own commit, but only once another node has committed it."""
    is_relayed = routine and record.origin != node and record.key in oracle.sent
    if record.key not in oracle.committed_by(node) and not is_relayed:
        oracle.violation(f"{node} sent {record.name} to {peer} before committing it")
    oracle.sent.add(record.key)
    hops = oracle.hops_to.setdefault(record.key, {})
    if node in hops and peer not in hops:
        hops[peer] = hops[node] + 1


def _check_holding(oracle: Oracle, node: NodeId, holding: Holding) -> None:
    if (holding.key, holding.seq) not in oracle.authored:
        oracle.violation(
            f"{node} sent a replica announcement that its author {holding.node} never committed", Failure.WRONG_SAFE
        )
    if oracle.fleet.host(holding.node).excluded and holding.present:
        oracle.violation(f"{holding.node} is excluded from sync and announces that it holds a replica")
    store = oracle.stores[node]
    current = holding.node == node and holding.store == store.store and not store.gone
    is_missing = current and holding.present and not store.holds(holding.digest)
    if is_missing and _is_newest(oracle, node, holding) and not _is_unaware(oracle, node, holding.digest):
        oracle.violation(
            f"{node} stated that it holds {holding.digest.hex()[:12]}, and its disk does not", Failure.WRONG_SAFE
        )


def _is_unaware(oracle: Oracle, node: NodeId, digest: Digest) -> bool:
    """Whether a user or a root peer removed a file that the node's manifest still lists."""
    store = oracle.stores[node]
    by_peer = store.shared and store.by_root_peer.get(digest, node) != node
    is_listed = bool(oracle.disks[node].catalog.places(digest))
    return is_listed and (digest in store.by_user or by_peer)


def _is_newest(oracle: Oracle, node: NodeId, holding: Holding) -> bool:
    current = oracle.disks[node].catalog.holding(holding.key)
    return current is None or current.seq <= holding.seq
