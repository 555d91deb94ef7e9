"""Applies the control records that revoke or remove nodes.

Every node must reject a compromised or retired machine, including the nodes that were down when the operator said so.
The decision is therefore a replicated record.

`spore/revoked/NODE` has up to three Unix times in its metadata:

- `since`: the node's earlier certificates are rejected.
- `exposed`, by default `since`: the tokens that the node had used by then are ended.
- `final`, by default `exposed`: the value to which `exposed` returns if a repeated removal keeps the token.

`spore/removed/NODE` has `removed=1` if the node is permanently removed, and `removed=0` if it has rejoined.

Revocation affects only certificates, and the handshake enforces it. A removed node is not alive, is not dialled, and
its messages are ignored. Its copies stop counting, so repair begins at once.

Only persistent nodes may create these records (see `node.peers.pki.administration`).

A removal is a value and not a time, because the timestamps of a node that still runs would overtake any time.
"""

from protocol.context import Context
from protocol.effects import Hangup
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.values import NodeId, Record, State, number_in

_REVOKED = f"{RESERVED_KIND}/revoked/"
_REMOVED = f"{RESERVED_KIND}/removed/"
RECORDS_MAX = 1_000_000  # read at a start; an operator has asked for each
SIGNATURE = "signature"  # the metadata field that proves who created such a record


def is_administrative(name: str) -> bool:
    """Whether a record with this name revokes or removes a node."""
    return name.startswith((_REVOKED, _REMOVED))


def removed_name(node: NodeId) -> str:
    return f"{_REMOVED}{node}"


def revoked_name(node: NodeId) -> str:
    return f"{_REVOKED}{node}"


def exposed_until(revocation: Record) -> int:
    """Return the Unix time up to which the tokens that a revoked node has seen are ended, or 0."""
    since = number_in(revocation.meta, "since", 0)
    return number_in(revocation.meta, "exposed", since)


def removal_meta(earlier: Record | None, since: int, *, again: bool, keep_token: bool) -> tuple[tuple[str, int], ...]:
    """Return the metadata of the revocation that goes with a removal. `again` means that the node is removed already.

    A repeated removal can restore a token that the first one ended, but never one that `spore revoke` ended.
    """
    final = number_in(earlier.meta, "final") if earlier and again else None
    if final is None:
        final = exposed_until(earlier) if earlier else 0
    exposed = final if keep_token else since
    return ("since", since), ("exposed", exposed), ("final", final)


class RemovedNodes:
    """Keeps `Membership.removed` equal to the records, and disconnects revoked nodes."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members

    def boot(self) -> None:
        """Load the removals from the manifest. Call this before any peer is dialled."""
        records = self.ctx.catalog.below(_REMOVED.removesuffix("/"), RECORDS_MAX)
        newest = {record.name: record for record in records}  # a name's versions are in ascending order
        for record in filter(_removes, newest.values()):
            self.members.removed[record.name.removeprefix(_REMOVED)] = None

    def on_record(self, record: Record) -> bool:
        """Apply a committed record. Returns whether it changes which copies count."""
        if record.name.startswith(_REVOKED) and record.state is State.LIVE:
            self._on_revocation(record.name.removeprefix(_REVOKED), record)
        elif record.name.startswith(_REMOVED):
            return self._on_removal(record.name.removeprefix(_REMOVED), record)
        return False

    def _on_revocation(self, node: NodeId, record: Record) -> None:
        self.ctx.report("warning", "revoked", f"the certificate of {node} is revoked by {record.origin}")
        if self.members.is_connected(node):
            self.ctx.emit(Hangup(node, "its certificate is revoked"))

    def _on_removal(self, node: NodeId, record: Record) -> bool:
        """Remove or readmit a node, as its newest record says. Returns whether that is a change."""
        current = self.ctx.current(removed_name(node))
        removed = current is not None and _removes(current)
        if removed == (node in self.members.removed):
            return False
        if removed:
            self.ctx.report("warning", "removed", f"{node} was permanently removed by {record.origin}")
            self.members.remove(node)
        else:
            self.ctx.report("info", "readmitted", f"{node} has rejoined")
            self.members.readmit(node)
        return True


def _removes(current: Record) -> bool:
    return current.state is State.LIVE and dict(current.meta).get("removed") == 1
