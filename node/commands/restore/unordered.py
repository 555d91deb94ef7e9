"""Writes a large file from chunks that arrive in any order, as they do from a bucket, and verifies it meanwhile.

Each chunk is hashed once and written once. The file is right if the chunks' digests give the part's digest. An
interrupted download leaves holes, so a later attempt asks for the chunks that end with zeros, and hashes the others.
"""

import math
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from node.commands.restore.source import Source
from protocol.chunks import CHUNK_BYTES, ChunkList, chunk_count, chunk_digest, root_digest
from protocol.links.ranges import Span
from protocol.values import DIGEST_BYTES
from storage.files import FileLayer
from storage.portable.destination import start_write_back
from storage.snapshots.index import Part

THREADS = 3  # one receives, one hashes and one writes; Linux writes a file from one thread at a time
BYTES_PER_THREAD = 32 << 20  # a smaller file is only one of many
WRITE_BACK_BYTES = 8 << 20  # the agent's requests begin at multiples of this, and each delivers its chunks in order
SKIPPED_SPANS_MAX = 1000  # fit into one request; further ones are downloaded again
UNWRITTEN = bytes(4096)  # a killed process may have written only the first pages of a chunk


class UnorderedFile:
    """The open file for a part's content. Methods raise OSError and CommandError."""

    def __init__(self, fd: int, part: Part, source: Source, files: FileLayer, stopped: threading.Event) -> None:
        """The download ends early when `stopped` is set."""
        self._fd = fd
        self._part = part
        self._source = source
        self._files = files
        self._stopped = stopped
        self._leaves = bytearray(chunk_count(part.size) * DIGEST_BYTES)
        self._failing_since = math.inf  # monotonic; the first failure since the last chunk
        self._receiving = threading.Lock()
        self._has_ended = False
        self.read_bytes = 0

    def download(self, text: str, held_bytes: int) -> bool:
        """Complete a file whose plain hash is `text`. Returns False if the agent sends this part only in order."""
        while True:
            try:
                if held_bytes:  # hashing them takes long, so first ask without downloading anything
                    if not self._request(text, [(0, self._part.size)]):
                        return False
                    self._hash_held(held_bytes)
                    held_bytes = 0
                return self._request(text, self._hashed_spans())
            except AgentResponseError as error:
                self._failing_since = min(self._failing_since, time.monotonic())
                self._source.await_bucket(error, self._failing_since)

    def is_right(self) -> bool:
        return root_digest(self._part.size, ChunkList(self._leaves)) == self._part.digest

    def _request(self, text: str, skip: list[Span]) -> bool:
        with self._source.unordered(self._part, text, skip) as client:
            if client is None:
                return False
            self._has_ended = False
            count = min(THREADS, 1 + self._part.size // BYTES_PER_THREAD)
            with ThreadPoolExecutor(count, "chunks") as threads:
                list(threads.map(self._receive, [client] * count))
        return True

    def _hash_held(self, held_bytes: int) -> None:
        """Hash the chunks that an earlier attempt has written."""
        for offset in range(0, held_bytes - CHUNK_BYTES + 1, CHUNK_BYTES):
            if self._stopped.is_set():
                return
            chunk = os.pread(self._fd, CHUNK_BYTES, offset)
            if not chunk.endswith(UNWRITTEN):
                self._hash(offset, memoryview(chunk))

    def _hashed_spans(self) -> list[Span]:
        """Return the longest spans of the chunks that the file has, in ascending order."""
        spans: list[Span] = []
        for index, leaf in enumerate(ChunkList(self._leaves)):
            if any(leaf):
                offset = index * CHUNK_BYTES
                start = spans.pop()[0] if spans and spans[-1][1] == offset else offset
                spans.append((start, offset + CHUNK_BYTES))
        longest_first = sorted(spans, key=lambda span: span[0] - span[1])
        return sorted(longest_first[:SKIPPED_SPANS_MAX])

    def _receive(self, client: Client) -> None:
        buffer = memoryview(bytearray(CHUNK_BYTES))
        try:
            while placed := self._next(client, buffer):
                offset, chunk = placed
                self._hash(offset, chunk)
                end = offset + self._files.pwrite(self._fd, chunk, offset)
                if end % WRITE_BACK_BYTES == 0:
                    start_write_back(self._fd, end - WRITE_BACK_BYTES, WRITE_BACK_BYTES)
                self._source.advance(len(chunk))
        finally:
            self._has_ended = True

    def _next(self, client: Client, buffer: memoryview) -> tuple[int, memoryview] | None:
        """Receive the next chunk, and return it with its offset. The threads take turns."""
        with self._receiving:
            if self._has_ended or self._stopped.is_set():
                return None
            try:
                line = client.receive()
                if line.get("more"):
                    chunk = client.read_block(buffer[: line["bytes"]])
                    self.read_bytes += len(chunk)
                    self._failing_since = math.inf
                    return line["at"], chunk
            except BaseException:
                self._has_ended = True
                raise
            self._has_ended = True
            return None

    def _hash(self, offset: int, chunk: memoryview) -> None:
        at = offset // CHUNK_BYTES * DIGEST_BYTES
        self._leaves[at : at + DIGEST_BYTES] = chunk_digest(chunk)
