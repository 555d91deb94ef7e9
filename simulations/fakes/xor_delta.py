"""Simulated delta transfers, as in `node.peers.content.puller` and `node.peers.content.range_reader`.

Chunks from a speculative upload are skipped. The others are sent as deltas if both ends have the base and that is
cheaper. Both ends read the base when the chunk arrives, by which time it may be corrupt or deleted.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from protocol.chunks import CHUNK_BYTES
from protocol.links.xor_delta import percent_worth
from protocol.replication.series import series_of
from protocol.values import ChunkRange, Digest, NodeId, Record
from simulations.engine.contents import ZEROS, packed_percent, xor
from simulations.fakes.node import SimNode


@dataclass(frozen=True, slots=True)
class Asked:
    """How a chunk range will be sent. `packed` lists the chunks sent as deltas against the version `older`."""

    size_bytes: int
    missing: tuple[ChunkRange, ...] | None = None  # the chunks still missing afterwards; set with the chunk list
    older: Digest = b""
    packed: tuple[int, ...] = ()


class DeltaTransfers:
    def __init__(self) -> None:
        self.on_asked: Callable[[SimNode, SimNode, Digest], None] = lambda node, source, older: None
        self._refused: dict[tuple[NodeId, NodeId, Digest], None] = {}  # transfers whose deltas produced wrong chunks

    def ask(self, node: SimNode, source: SimNode, record: Record, run: ChunkRange, bytes_per_second: int) -> Asked:
        chunks, staged = node.env.chunks.get(record.digest), node.blobstore.staged.get(record.digest)
        if chunks is None or staged is None or not staged.reserved or not (node.is_recent and source.up):
            return Asked(min(run.count * CHUNK_BYTES, record.size - run.first * CHUNK_BYTES))
        missing = None
        if not staged.listed:
            staged.listed = True
            node.speculative_receiver.fill(record, chunks)
            missing = staged.missing(but=run) or (ChunkRange(0, 0),)
        lacking = [index for index in range(run.first, run.first + run.count) if not staged.written >> index & 1]
        older = self.delta_base(node, record.name, but=record.digest)
        if not (older and source.is_recent) or (node.name, source.name, record.digest) in self._refused:
            return Asked(len(lacking) * CHUNK_BYTES, missing)
        percents = {index: packed_percent(xor(chunks[index], _read(source, older, index))) for index in lacking}
        packed = tuple(index for index in lacking if percents[index] <= percent_worth(bytes_per_second))
        if packed:
            self.on_asked(node, source, older)
        saved_bytes = sum(CHUNK_BYTES * (100 - percents[index]) // 100 for index in packed)
        return Asked(len(lacking) * CHUNK_BYTES - saved_bytes, missing, older, packed)

    def take(self, node: SimNode, source: SimNode, record: Record, asked: Asked) -> bool:
        """Apply received deltas. Return False if any gave a wrong chunk; the caller then refetches it whole."""
        staged = node.blobstore.staged.get(record.digest)
        if not asked.packed or staged is None or not staged.reserved:
            return True
        chunks, made = node.env.chunks[record.digest], dict[int, bytes]()
        for index in asked.packed:
            there, here = _read(source, asked.older, index), _read(node, asked.older, index)
            whole = there == ZEROS  # a source that lost the base sends the whole chunk
            made[index] = chunks[index] if whole else xor(xor(chunks[index], there), here)
        right = {index: chunk for index, chunk in made.items() if chunk == chunks[index]}
        staged.take(right)
        node.count_hit("difference_used" if right == made else "difference_wrong")
        if right != made:
            self._refused[node.name, source.name, record.digest] = None
        return right == made

    def delta_base(self, node: SimNode, name: str, but: Digest = b"") -> Digest:
        """Return a stored digest to diff against: a version of this name, else its run's latest step; or b""."""
        catalog, series = node.disk.catalog, series_of(name)
        numbered = [(series_of(other), other) for other in catalog.tables.names] if series else []
        steps = [(found[1], other) for found, other in numbered if found and series and found[0] == series[0]]
        for each in (name, *(other for _, other in sorted(steps, reverse=True))):
            for version in catalog.versions(each):
                if version.digest != but and version.digest in node.env.chunks and node.store.holds(version.digest):
                    return version.digest
        return b""


def _read(node: SimNode, digest: Digest, index: int) -> bytes:
    """Read a chunk of a delta's base version from the node's disk; zeros past its end or if it was deleted."""
    chunks, store = node.env.chunks[digest], node.store
    kept = store.holds(digest) or any(file.digest == digest for file in store.last_saves.values())
    return store.rotten.get(digest, {}).get(index, chunks[index]) if kept and index < len(chunks) else ZEROS
