"""Makes a guest send every byte of an upload, even if this node has the content.

A guest may read the content of its own records. If staged or reused chunks could complete its upload, knowing a digest
would be enough to read any artifact. The chunks that it has sent are remembered, so an interrupted upload resumes.
"""

import threading
from itertools import groupby

from protocol.chunks import chunk_count
from protocol.links.tables import forget_oldest
from protocol.values import ChunkRange, Digest, NodeId, Record
from protocol.wire.codec import STRIPES_MAX

REMEMBERED_MAX = 256  # interrupted uploads; a forgotten one starts over


class Possession:
    """The chunks that each guest has sent and this node has verified. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sent: dict[tuple[NodeId, Digest], set[int]] = {}

    def note(self, guest: NodeId, record: Record, index: int) -> None:
        with self._lock:
            self._sent.setdefault((guest, record.digest), set()).add(index)
            forget_oldest(self._sent, REMEMBERED_MAX)

    def is_proven(self, guest: NodeId, record: Record) -> bool:
        with self._lock:
            return len(self._sent.get((guest, record.digest), ())) >= max(1, chunk_count(record.size))

    def widened(self, guest: NodeId, record: Record, missing: tuple[ChunkRange, ...]) -> tuple[ChunkRange, ...]:
        """Add the chunks that a guest has not sent to those that staging lacks. No ranges means all chunks."""
        total = chunk_count(record.size)
        with self._lock:
            sent = set(self._sent.get((guest, record.digest), ()))
        if not (sent and missing) or total <= 1:
            return ()
        sent.difference_update(*(range(run.first, run.first + run.count) for run in missing))
        runs = [list(run) for is_sent, run in groupby(range(total), sent.__contains__) if not is_sent]
        ranges = tuple(ChunkRange(run[0], len(run)) for run in runs)
        return () if len(ranges) > STRIPES_MAX else ranges or (ChunkRange(0, 0),)
