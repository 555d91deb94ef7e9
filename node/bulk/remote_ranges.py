"""Reads byte ranges of an artifact from other nodes, such as a directory artifact's listing or one of its files.

The holders are tried in order. Each chunk is verified before any of it is returned, and none is stored locally.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from node.bulk.client import CircuitOpenError, Connection, Connections, Job
from node.bulk.range_reader import RUN_CHUNKS, BadDataError, SourceFailedError, get_leaves, request_run
from node.bulk.stream import StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES, chunk_digest, chunk_length, list_matches
from protocol.values import ChunkRange, Digest, NodeId, Record
from storage.errors import WrongBytesError


class RemoteReader:
    """Reads one artifact, from one thread at a time. `on_wrong_bytes(peer, digest, message)` reports bad sources."""

    def __init__(
        self,
        record: Record,
        sources: Sequence[NodeId],
        connections: Connections,
        on_wrong_bytes: Callable[[str, Digest, str], None],
    ) -> None:
        self._record = record
        self._sources = deque(sources)
        self._connections = connections
        self._on_wrong_bytes = on_wrong_bytes
        self._job = Job()
        self._fresh = False  # the first source had closed the idle connection
        self._leaves: tuple[Digest, ...] = ()
        self._last = (-1, b"")  # cached, because a listing and the small files before it share a chunk
        self._why = f"no node that holds {record.name} is online"

    def read(self, size: int, offset: int) -> bytes:
        return b"".join(self.blocks(size, offset))

    def blocks(self, size: int, offset: int) -> Iterator[bytes]:
        """Yield a byte range in pieces. Raises SourceFailedError when no source is left."""
        end = min(offset + size, self._record.size)
        while offset < end:
            first = offset // CHUNK_BYTES
            count = min(RUN_CHUNKS, (end - 1) // CHUNK_BYTES + 1 - first)
            for chunk in self._chunks(first, count):
                at = offset % CHUNK_BYTES
                piece = chunk[at : at + end - offset]
                offset += len(piece)
                yield piece

    def _chunks(self, first: int, count: int) -> Iterator[bytes]:
        """Yield consecutive chunks from the first source until it fails. A failed source is not used again."""
        if self._last[0] == first:
            yield self._last[1]
            return
        if not self._sources:
            raise SourceFailedError(self._why)
        source, connection, whole = self._sources[0], None, False
        try:
            connection = self._connections.take(source, self._job, self._fresh)
            yield from self._get(connection, first, count)
            whole = True
            self._connections.succeeded(source)
        except (StreamBrokenError, SourceFailedError, WrongBytesError) as error:
            self._failed(source, error, kept=connection is not None and connection.reused and not self._fresh)
        finally:
            if connection is not None:
                (self._connections.give_back if whole else self._connections.drop)(connection, self._job)

    def _get(self, connection: Connection, first: int, count: int) -> Iterator[bytes]:
        record = self._record
        if not self._leaves:
            leaves = get_leaves(connection, record)
            if not list_matches(record.digest, record.size, leaves):
                raise WrongBytesError(f"{connection.peer} sent a wrong chunk list for {record.name}")
            self._leaves = leaves
        request_run(connection, record, ChunkRange(first, count), {})
        for index in range(first, first + count):
            chunk = bytearray(chunk_length(record.size, index))
            connection.stream.read_into(memoryview(chunk))
            if chunk_digest(chunk) != self._leaves[index]:
                raise WrongBytesError(f"{connection.peer} sent wrong bytes for {record.name}; they were dropped")
            self._last = (index, bytes(chunk))
            yield self._last[1]

    def _failed(self, source: NodeId, problem: Exception, kept: bool) -> None:
        self._why = sentence_of(problem)
        if kept and isinstance(problem, StreamBrokenError):
            self._fresh = True
            return
        if isinstance(problem, WrongBytesError | BadDataError):
            self._on_wrong_bytes(source, self._record.digest, self._why)
        if isinstance(problem, SourceFailedError) and not isinstance(problem, BadDataError):
            self._connections.succeeded(source)
        elif not isinstance(problem, CircuitOpenError):
            self._connections.failed(source, problem)
        self._sources.popleft()
        self._fresh = False
