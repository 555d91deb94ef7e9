"""Reads byte ranges of one artifact from other nodes in sequence, such as a damaged chunk or a file in a directory.

Each chunk is verified before any of it is returned, and none is stored locally.
"""

from collections.abc import Callable, Iterator, Sequence

from node.peers.content.client import Connections
from node.peers.content.holder_reads import HolderReads
from protocol.chunks import CHUNK_BYTES
from protocol.links.ranges import STEP_BYTES
from protocol.values import Digest, NodeId, Record


class RemoteReader:
    """Reads one artifact, from one thread at a time. `on_wrong_bytes(peer, digest, message)` reports bad sources."""

    def __init__(
        self,
        record: Record,
        sources: Sequence[NodeId],
        connections: Connections,
        on_wrong_bytes: Callable[[str, Digest, str], None],
    ) -> None:
        self._record, self._sources, self._reads = record, sources, HolderReads(connections, on_wrong_bytes)
        self._start, self._held = 0, bytearray()  # kept, because a listing and the small files before it share a chunk

    def read(self, size: int, offset: int) -> bytes:
        return b"".join(self.blocks(size, offset))

    def blocks(self, size: int, offset: int) -> Iterator[bytes]:
        """Yield a byte range in pieces. Raises SourceFailedError when no source is left."""
        end = min(offset + size, self._record.size)
        while offset < end:
            if not self._start <= offset < self._start + len(self._held):
                start = offset - offset % CHUNK_BYTES
                span = start, min(start + STEP_BYTES, end + -end % CHUNK_BYTES, self._record.size)
                self._start, self._held = start, self._reads.chunks(self._record, self._sources, span)
            piece = bytes(memoryview(self._held)[offset - self._start : end - self._start])
            offset += len(piece)
            yield piece
