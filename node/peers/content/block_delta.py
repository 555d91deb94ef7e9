"""Transfers only the blocks that changed. Both sides are here; protocol/links/block_delta.py has the algorithm.

GET  /v1/blocks/{digest}?from=F&count=N      block checksums (8 bytes each) of N chunks starting at F
POST /v1/blocks/{digest}                     the block runs listed in the body, each as first u64, count u32
"""

import struct
from collections.abc import Sequence
from contextlib import suppress

from node.peers.content.client import Connection
from node.peers.content.compression import BodyWriter
from node.peers.content.http1 import BadHeadError, Body, body_of
from node.peers.content.store import read_available, read_checked
from node.peers.content.stream import Stream, StreamBrokenError
from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_length
from protocol.errors import Code, SporeError
from protocol.links.block_delta import (
    BLOCK_BYTES,
    BLOCK_RUNS_MAX,
    CHUNK_BLOCKS,
    HINT_BYTES,
    HINTS_CHUNKS_MAX,
    block_count,
    block_hints,
    differing,
)
from protocol.values import ChunkRange, Digest
from storage.blobstore.blobs import Blob
from storage.errors import StoreError

_RUN = struct.Struct("<QI")
RUNS_BYTES_MAX = BLOCK_RUNS_MAX * _RUN.size

BlockRun = tuple[int, int]  # first block, block count


class NoDeltaError(SporeError):
    """The peer serves no block checksums for this artifact, so whole chunks must be fetched."""

    code = Code.TRANSFER_FAILED


def hints_length(size: int, first: int, count: int) -> int:
    """Return the size of the block checksums of these chunks. Raises BadHeadError if they are out of range."""
    if not 0 < count <= HINTS_CHUNKS_MAX or first + count > chunk_count(size):
        raise BadHeadError(f"chunks {first} to {first + count - 1} are out of range or more than {HINTS_CHUNKS_MAX}")
    return HINT_BYTES * sum(block_count(chunk_length(size, index)) for index in range(first, first + count))


def send_hints(stream: Stream, blob: Blob, first: int, count: int, buffer: memoryview) -> None:
    for index in range(first, first + count):
        view = buffer[: chunk_length(blob.size, index)]
        read_checked(blob, view, index * CHUNK_BYTES)
        stream.send(block_hints(view))


def read_runs(stream: Stream, length: int, size: int) -> list[BlockRun]:
    """Read the block ranges in a request body. Raises BadHeadError unless in bounds, ordered and disjoint."""
    if length > RUNS_BYTES_MAX or length % _RUN.size or not length:
        raise BadHeadError(f"block runs take {_RUN.size} bytes each and {RUNS_BYTES_MAX} in all at most, not {length}")
    runs = list(_RUN.iter_unpack(stream.read(length)))
    reached = 0
    for first, count in runs:
        if not count or first < reached:
            raise BadHeadError("block runs must be ordered, disjoint and not empty")
        reached = first + count
    if reached > block_count(size):
        raise BadHeadError("a block run is outside the artifact")
    return runs


def runs_length(size: int, runs: Sequence[BlockRun]) -> int:
    return sum(min(size, (first + count) * BLOCK_BYTES) - first * BLOCK_BYTES for first, count in runs)


def send_runs(body: BodyWriter, blob: Blob, runs: Sequence[BlockRun], buffer: memoryview) -> None:
    """Send the requested block ranges, checking before each buffer is sent that the file has not changed."""
    filled = 0
    for first, count in runs:
        at, end = first * BLOCK_BYTES, min(blob.size, (first + count) * BLOCK_BYTES)
        while at < end:
            if filled == len(buffer):
                _send_checked(body, blob, buffer)
                filled = 0
            view = buffer[filled : filled + end - at]
            blob.read_into(view, at)
            at += len(view)
            filled += len(view)
    _send_checked(body, blob, buffer[:filled])
    body.end()


def _send_checked(body: BodyWriter, blob: Blob, view: memoryview) -> None:
    blob.check()
    body.send(view)


class Delta:
    """Downloads only the 4 KiB blocks that differ from an older local version of the artifact."""

    def __init__(self, connection: Connection, digest: Digest, size: int, older: Blob) -> None:
        self._connection = connection
        self._path = f"/v1/blocks/{digest.hex()}"
        self._size = size
        self._older = older
        self._body: Body = connection.stream
        self.asked_bytes = 0

    def ask(self, run: ChunkRange, buffer: memoryview, headers: dict[str, str]) -> dict[int, list[BlockRun]]:
        """Compare up to 64 chunks with the older version and request the differing blocks. Raises NoDeltaError.

        Returns the requested block ranges, relative to each chunk. Their bytes then arrive in chunk order.
        """
        theirs = self._hints(run)
        runs: dict[int, list[BlockRun]] = {}
        at = 0
        for index in range(run.first, run.first + run.count):
            view = buffer[: chunk_length(self._size, index)]
            length = HINT_BYTES * block_count(len(view))
            ours = block_hints(read_available(self._older, view, index * CHUNK_BYTES))
            runs[index] = list(differing(theirs[at : at + length], ours))
            at += length
        wanted = [(index * CHUNK_BLOCKS + first, count) for index in runs for first, count in runs[index]]
        self.asked_bytes = runs_length(self._size, wanted)
        if wanted:
            self._request(wanted, headers)
        return runs

    def put_together(self, index: int, runs: Sequence[BlockRun], view: memoryview) -> None:
        """Fill `view` with one chunk, from the older local version and the blocks that the peer sends.

        If the older file was modified, the chunk fails verification and is fetched whole. The blocks are always read.
        """
        with suppress(StoreError):
            read_available(self._older, view, index * CHUNK_BYTES)
        for first, count in runs:
            self._body.read_into(view[first * BLOCK_BYTES : (first + count) * BLOCK_BYTES])

    def _hints(self, run: ChunkRange) -> bytes:
        length = hints_length(self._size, run.first, run.count)
        head = self._connection.get(f"{self._path}?from={run.first}&count={run.count}", {})
        if head.status != 200:
            raise NoDeltaError(self._connection.read_error(head))
        if head.length != length:
            raise StreamBrokenError(f"{self._connection.peer} announces {head.length} checksum bytes, not {length}")
        return self._connection.stream.read(length)

    def _request(self, wanted: Sequence[BlockRun], headers: dict[str, str]) -> None:
        body = b"".join(_RUN.pack(first, count) for first, count in wanted)
        self._connection.send_request("POST", self._path, {"Content-Length": str(len(body)), **headers})
        self._connection.stream.send(body)
        head = self._connection.read_response(self._connection.stream.timeouts.stall_seconds)
        if head.status != 200:
            raise StreamBrokenError(self._connection.read_error(head))
        if head.length != self.asked_bytes:
            raise StreamBrokenError(f"{self._connection.peer} announces {head.length} bytes, not {self.asked_bytes}")
        self._body = body_of(self._connection.stream, head)
