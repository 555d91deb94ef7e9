"""Simulated delta transfers, as in `node.peers.content.puller` and `node.peers.content.range_reader`.

Chunks from a speculative upload are skipped. The others are sent as deltas if both ends have the base and that is
cheaper. Both ends read the base when the chunk arrives, by which time it may be corrupt or deleted.
"""

from collections.abc import Callable
from dataclasses import dataclass

from protocol.chunks import CHUNK_BYTES
from protocol.links.xor_delta import percent_worth
from protocol.values import ChunkRange, Digest, NodeId, Record
from simulations.engine.contents import ZEROS, packed_percent, xor
from simulations.fakes.process import SimProcess
from simulations.fakes.speculative_receiver import SimSpeculativeReceiver, delta_base


@dataclass(frozen=True, slots=True)
class Asked:
    """How a chunk range will be sent. `packed` lists the chunks sent as deltas against the version `older`."""

    size_bytes: int
    missing: tuple[ChunkRange, ...] | None = None  # the chunks still missing afterwards; set with the chunk list
    older: Digest = b""
    packed: tuple[int, ...] = ()


class DeltaTransfers:
    def __init__(self) -> None:
        self.on_asked: Callable[[SimProcess, SimProcess, Digest], None] = lambda node, source, older: None
        self.receivers: dict[NodeId, SimSpeculativeReceiver] = {}  # of each node's last start
        self._refused: dict[tuple[NodeId, NodeId, Digest], None] = {}  # transfers whose deltas produced wrong chunks

    def ask(
        self, node: SimProcess, source: SimProcess, record: Record, run: ChunkRange, bytes_per_second: int
    ) -> Asked:
        chunks, staged = node.env.chunks.get(record.digest), node.blobstore.staged.get(record.digest)
        if chunks is None or staged is None or not staged.reserved or not source.up:
            return Asked(min(run.count * CHUNK_BYTES, record.size - run.first * CHUNK_BYTES))
        missing = None
        if not staged.listed:
            staged.listed = True
            self.receivers[node.name].fill(record, chunks)
            missing = staged.missing(but=run) or (ChunkRange(0, 0),)
        lacking = [index for index in range(run.first, run.first + run.count) if not staged.written >> index & 1]
        older = delta_base(node, record.name, but=record.digest)
        if not older or (node.name, source.name, record.digest) in self._refused:
            return Asked(len(lacking) * CHUNK_BYTES, missing)
        percents = {index: packed_percent(xor(chunks[index], _read(source, older, index))) for index in lacking}
        packed = tuple(index for index in lacking if percents[index] <= percent_worth(bytes_per_second))
        if packed:
            self.on_asked(node, source, older)
        saved_bytes = sum(CHUNK_BYTES * (100 - percents[index]) // 100 for index in packed)
        return Asked(len(lacking) * CHUNK_BYTES - saved_bytes, missing, older, packed)

    def take(self, node: SimProcess, source: SimProcess, record: Record, asked: Asked) -> bool:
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


def _read(node: SimProcess, digest: Digest, index: int) -> bytes:
    """Read a chunk of a delta's base version from the node's disk; zeros past its end or if it was deleted."""
    chunks, store = node.env.chunks[digest], node.store
    kept = store.holds(digest) or any(file.digest == digest for file in store.last_saves.values())
    return store.rotten.get(digest, {}).get(index, chunks[index]) if kept and index < len(chunks) else ZEROS
