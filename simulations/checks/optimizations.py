"""The oracle's rules for speculative uploads and delta transfers, which may save time but must change no outcome.

1. A wrong speculative chunk or a wrong delta base never leads to a publication or a receipt.
2. A file that is never finished leaves nothing behind. The final checks enforce this rule.
3. Neither optimization takes disk space or bandwidth from regular transfers.
4. Speculative uploads go only to nodes that support them and may store replicas.
"""

from collections.abc import Iterable, Mapping

from protocol.effects import Publication
from protocol.values import Digest, NodeId
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle
from simulations.engine.contents import Chunks


class OptimizationRules:
    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle

    def publishing(self, node: NodeId, items: Iterable[Publication], contents: Mapping[Digest, Chunks]) -> None:
        staging = self.oracle.stores[node].staging.get(node, {})
        for record in (item.record for item in items):
            staged, chunks = staging.get(record.digest), contents.get(record.digest, ())
            if staged is not None and staged.complete and any(chunks[at] != made for at, made in staged.made.items()):
                self.oracle.violation(
                    f"{node} publishes {record.name} with wrong bytes, and sends a receipt", Failure.WRONG_CONTENT
                )

    def short_of_space(self, node: NodeId) -> None:
        """Check that a node that is short of disk space keeps no speculative uploads or cached delta bases."""
        if spare_bytes := self.oracle.stores[node].spare_bytes():
            self.oracle.violation(
                f"{node} is short of space, and keeps {spare_bytes} bytes of optional data", Failure.HARM
            )

    def sending(self, node: NodeId, busy: bool) -> None:
        """Check that a node sends chunks of a still-growing file only while it has no regular transfer to send."""
        if busy:
            self.oracle.violation(
                f"{node} sends a speculative chunk while regular transfers wait for its uplink", Failure.WASTE
            )

    def uploading(self, node: NodeId, peer: NodeId) -> None:
        if self.oracle.fleet.host(peer).excluded:
            self.oracle.violation(f"{node} uploads speculatively to {peer}, which is excluded", Failure.INCOMPATIBILITY)
