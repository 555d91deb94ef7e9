"""Downloads ranges of chunks from a peer, either whole or as a delta against a local older version.

If the peer also has that version, it sends an `xor_delta`. Otherwise the two sides use a `block_delta`.

Each chunk is received, verified and written by one thread, while it is in that core's cache. Other connections use the
link meanwhile. If a chunk built from a delta fails verification, it is fetched whole before the peer is
blamed, because the older version may be damaged on either side.
"""

import time
from collections.abc import Callable, Sequence

from node.peers.content.block_delta import Delta, NoDeltaError
from node.peers.content.client import Connection, Connections, Job
from node.peers.content.compression import ACCEPTED
from node.peers.content.http1 import BadHeadError, Body, ChunkedBody, Head, body_of
from node.peers.content.progress import DISK, NETWORK, Meter
from node.peers.content.speeds import Speeds
from node.peers.content.store import BulkBlobStore
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.content.xor_delta import Refusal, XorDeltaReader, request_xor_delta
from protocol.chunks import CHUNK_BYTES, LIST_PAGE_CHUNKS, chunk_count, chunk_length, list_matches, split_leaves
from protocol.errors import Code, SporeError
from protocol.links.block_delta import COMPARED_BYTES_MIN, HINTS_CHUNKS_MAX, SAVED_SHARE_MIN, worth_comparing
from protocol.links.ranges import Span
from protocol.links.xor_delta import percent_worth
from protocol.values import DIGEST_BYTES, ChunkRange, Digest, NodeId, Record
from storage.blobstore.blobs import Blob
from storage.blobstore.direct_writes import chunk_buffer
from storage.blobstore.partials import Partial
from storage.errors import StoreError, WrongBytesError

WAITED_SHARE_MAX = 0.7  # a run that spent more of its time verifying and writing is no valid sample of the link's speed
RUN_CHUNKS = HINTS_CHUNKS_MAX  # per request: one round trip per 64 MiB costs little

Fill = Callable[[int, memoryview], bool | None]  # reads a chunk into a view; returns true if it used a delta


class SourceFailedError(SporeError):
    """This source cannot serve the artifact, but another may."""

    code = Code.TRANSFER_FAILED


class BadDataError(SourceFailedError):
    """The source announced a size or range that does not match the record."""

    code = Code.CHECKSUM_MISMATCH


SOURCE_ERRORS = (StreamBrokenError, SourceFailedError, WrongBytesError)  # after these, another source may succeed


def report_failure(
    connections: Connections,
    on_wrong_bytes: Callable[[NodeId, Digest, str], None],
    source: NodeId,
    record: Record,
    error: Exception,
) -> bool:
    """Record one of SOURCE_ERRORS in the source's circuit breaker. Return whether the source sent wrong bytes."""
    is_wrong = isinstance(error, WrongBytesError | BadDataError)
    if is_wrong:
        on_wrong_bytes(source, record.digest, sentence_of(error))
    if isinstance(error, SourceFailedError) and not is_wrong:
        connections.succeeded(source)  # a refusal shows that the connection works
    else:
        connections.failed(source, error)
    return is_wrong


def buffer_for(size_bytes: int) -> memoryview:
    """Return a buffer for any chunk of some content. Even a short write would make a whole huge page resident."""
    return chunk_buffer() if size_bytes >= CHUNK_BYTES else memoryview(bytearray(size_bytes))


class RunReader:
    """Downloads chunk ranges of one artifact into its staging file. For one thread; close it after use."""

    def __init__(
        self,
        record: Record,
        partial: Partial,
        blobstore: BulkBlobStore,
        meter: Meter,
        job: Job,
        speeds: Speeds,
        headers: dict[str, str] = ACCEPTED,
    ) -> None:
        self._record = record
        self._partial = partial
        self._meter = meter
        self._job = job
        self._speeds = speeds
        self._headers = headers
        self._older: Blob | None = blobstore.older(partial)
        self._shares = True  # the blocks compared so far had enough in common
        self._compared_bytes = self._saved_bytes = 0
        self._base = blobstore.delta_bases.of(partial)
        self._xor_delta = XorDeltaReader(self._base.blob) if self._base else None
        self._buffer = buffer_for(record.size)
        self._wrong: list[int] = []  # chunks that were built from a delta and failed verification
        self._disk_seconds = 0.0  # spent verifying and writing

    def get(self, connection: Connection, run: ChunkRange) -> None:
        """Download at most RUN_CHUNKS consecutive chunks. Chunks that arrived before an error are kept.

        Raises SourceFailedError, StreamBrokenError, WrongBytesError and StorageFailedError.
        """
        self._wrong = []  # left by an interrupted run; they are requested like any missing chunk
        try:
            if not (self._get_xor_delta(connection, run) or self._get_blocks(connection, run)):
                self._get_chunks(connection, run)
        finally:
            self._meter.leave()

    def close(self) -> None:
        if self._older is not None:
            self._older.close()
            self._older = None
        if self._base is not None:
            self._base.blob.close()
            self._base = None

    def _count(self, older: Blob, run: ChunkRange, asked_bytes: int) -> None:
        """Track how many bytes were compared and saved, and stop comparing if the savings are too small."""
        first, end = span_of(run, self._record.size)
        self._compared_bytes += min(end, older.size) - first
        self._saved_bytes += end - first - asked_bytes
        enough = self._saved_bytes >= self._compared_bytes * SAVED_SHARE_MIN
        self._shares = enough or self._compared_bytes < COMPARED_BYTES_MIN

    def _get_chunks(self, connection: Connection, run: ChunkRange) -> None:
        body = request_span(connection, self._record, span_of(run, self._record.size), self._headers)
        self._take_run(connection.peer, run, body, lambda _, view: body.read_into(view))

    def _take_run(self, peer: NodeId, run: ChunkRange, body: Body, fill: Fill) -> None:
        """Receive a range of chunks. If none was a delta and the disk kept up, record the link's speed."""
        began, self._disk_seconds = time.monotonic(), 0.0
        made = [self._take(index, fill) for index in range(run.first, run.first + run.count)]
        seconds = time.monotonic() - began
        # After a long wait for the disk, much of the data was already buffered in the socket.
        if not any(made) and self._disk_seconds <= seconds * WAITED_SHARE_MAX:
            first, end = span_of(run, self._record.size)
            saved_bytes = body.saved_bytes if isinstance(body, ChunkedBody) else 0
            self._speeds.seen(peer, end - first - saved_bytes, seconds)

    def _take(self, index: int, fill: Fill, blocks: bool = False) -> bool:
        """Receive one chunk. Return whether it was built from a delta."""
        self._job.raise_if_cancelled()
        view = self._buffer[: chunk_length(self._record.size, index)]
        self._meter.enter(NETWORK)
        is_delta = fill(index, view) or blocks
        self._meter.enter(DISK)
        began = time.monotonic()
        try:
            self._partial.write_chunk(index, view)
            self._meter.moved(len(view))
        except WrongBytesError:
            if not is_delta:
                raise
            self._wrong.append(index)
        finally:
            self._disk_seconds += time.monotonic() - began
        return is_delta

    def _get_wrong(self, connection: Connection) -> bool:
        """Download in full the chunks that were rebuilt from a delta and failed verification. Return whether any."""
        wrong, self._wrong = self._wrong, []
        for index in wrong:
            self._get_chunks(connection, ChunkRange(index, 1))
        return bool(wrong)

    def _get_xor_delta(self, connection: Connection, run: ChunkRange) -> bool:
        """Try to download the chunks as a compressed XOR against an older version. Return False if not possible."""
        older, reader, peer = self._base, self._xor_delta, connection.peer
        percent = percent_worth(self._speeds.of(peer))
        if older is None or reader is None or not percent or run.first * CHUNK_BYTES >= older.blob.size:
            return False
        if not self._speeds.may_have_xor_delta(peer, self._record.digest):
            return False
        body = request_xor_delta(connection, self._record.digest, older, run, percent, self._headers)
        if body is Refusal.PERMANENT:
            self._speeds.disable_xor_delta(peer, self._record.digest)
        if isinstance(body, Refusal):
            return False
        self._take_run(peer, run, body, lambda index, view: reader.read_chunk(body, peer, index, view))
        body.finish()
        if self._get_wrong(connection):
            self._speeds.disable_xor_delta(peer, self._record.digest)
        return True

    def _get_blocks(self, connection: Connection, run: ChunkRange) -> bool:
        """Try to download only the blocks that differ from an older local version. Return False if not possible."""
        older = self._older
        if older is None or not self._shares or run.first * CHUNK_BYTES >= older.size:
            return False
        if not worth_comparing(self._speeds.of(connection.peer)):
            return False
        delta = Delta(connection, self._record.digest, self._record.size, older)
        try:
            runs = delta.ask(run, self._buffer, self._headers)
        except NoDeltaError, StoreError:
            self._shares = False  # the peer serves no block checksums, or the local base is modified or unreadable
            return False
        self._count(older, run, delta.asked_bytes)
        for index in runs:
            self._take(index, lambda at, view: delta.put_together(at, runs[at], view), blocks=True)
        if self._get_wrong(connection):
            self._shares = False
        return True


def require(connection: Connection, record: Record, head: Head, length: int, content_range: str | None) -> Body:
    """Check that a response has exactly the requested range. Return its body, or raise SourceFailedError."""
    if head.status not in (200, 206):
        raise SourceFailedError(connection.read_error(head))
    try:
        announced = head.length
    except BadHeadError as error:
        raise SourceFailedError(f"{connection.peer}: {error}") from error
    if announced != length or (content_range and head.headers.get("content-range") != content_range):
        raise BadDataError(f"{connection.peer} announces {announced} bytes of {record.name} instead of {length}")
    return body_of(connection.stream, head)


def span_of(run: ChunkRange, size: int) -> Span:
    return run.first * CHUNK_BYTES, min((run.first + run.count) * CHUNK_BYTES, size)


def request_span(
    connection: Connection, record: Record, span: Span, headers: dict[str, str], length: int | None = None
) -> Body:
    """Request a range of bytes, and return the body to read them from. It may be compressed if `headers` accept that.

    `length` is the expected length of a body that has something else than those bytes.
    """
    first, end = span
    head = connection.get(f"/v1/blob/{record.digest.hex()}", {"Range": f"bytes={first}-{end - 1}", **headers})
    return require(connection, record, head, length or end - first, f"bytes {first}-{end - 1}/{record.size}")


def get_leaves(record: Record, connection: Connection) -> Sequence[Digest]:
    """Download and verify the chunk hashes. Raises one of SOURCE_ERRORS."""
    total = chunk_count(record.size)
    packed = bytearray()
    for first in range(0, total, LIST_PAGE_CHUNKS):
        count = min(LIST_PAGE_CHUNKS, total - first)
        head = connection.get(f"/v1/chunks/{record.digest.hex()}?from={first}&count={count}", {})
        require(connection, record, head, count * DIGEST_BYTES, None)
        packed += connection.stream.read(count * DIGEST_BYTES)
    leaves = split_leaves(bytes(packed))
    if not list_matches(record.digest, record.size, leaves):
        raise WrongBytesError(f"{connection.peer} sent a wrong chunk list for {record.name}")
    return leaves
