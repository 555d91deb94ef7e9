"""The oracle's rules for speculative uploads and delta transfers, which may save time but must change no outcome.

1. A wrong speculative chunk or a wrong delta base never leads to a publication or a receipt.
2. A file that is never finished leaves nothing behind.
3. Neither optimization takes disk space or bandwidth from regular transfers.
4. Speculative uploads go only to nodes that support them and may store replicas.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from protocol.effects import Publication
from simulations.checks.oracle import Oracle

if TYPE_CHECKING:
    from simulations.fakes.node import SimNode


class Shortcuts:
    """Checks the rules and reports violations to the oracle."""

    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle

    def publishing(self, node: SimNode, items: Iterable[Publication]) -> None:
        for record in (item.record for item in items):
            staged, chunks = node.blobstore.staged.get(record.digest), node.around.chunks.get(record.digest, ())
            if staged is not None and staged.complete and any(chunks[at] != made for at, made in staged.made.items()):
                self.oracle.violation(f"{node.name} publishes {record.name} with wrong bytes, and sends a receipt")

    def left_behind(self, node: SimNode) -> list[str]:
        """Describe the uploads that remain after their writers ended. A finished file's upload may await
        replication.
        """
        nodes, left = node.around.streams.nodes, []
        for (origin, number), guess in node.store.guesses.items():
            file = nodes[origin].guessing.files.get(number) if nodes[origin].up else None
            if file is None or not file.became:
                left.append(f"{node.name} still keeps a guess of {guess.name}, which {origin} never finished")
        return left

    def short_of_space(self, node: SimNode) -> None:
        """Called when a node rejects data for lack of space, stops accepting replicas, or evicts."""
        if spare_bytes := node.store.spare_bytes():
            self.oracle.violation(f"{node.name} is short of room, and keeps {spare_bytes} bytes that nobody needs")

    def sending(self, node: SimNode, busy: bool) -> None:
        """Called when a node starts sending a speculative chunk."""
        if busy:
            self.oracle.violation(f"{node.name} sends a guess while real bytes wait for its uplink")

    def guessing(self, node: SimNode, peer: SimNode) -> None:
        if peer.name in self.oracle.old_nodes or self.oracle.fleet.host(peer.name).excluded:
            self.oracle.violation(f"{node.name} guesses at {peer.name}, which knows no guesses or holds nothing")
