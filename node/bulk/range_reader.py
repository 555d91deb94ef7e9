"""Getting runs of chunks from a peer: by whole chunks, or by what differs from an older version that lies here.

Where the peer has that version too, it sends `differences`; else the `blocks` of the two are compared.

While one chunk comes in, the one before it is hashed and written by a second thread, into and out of two buffers that
are used again and again: the socket does not wait for the disk, nor the disk for the socket. (A run of one chunk has
nothing to overlap, and wakes no second thread.) A chunk made of an older version that does not hash to its digest is
fetched whole before anybody is blamed: that may be damaged, at either end.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable

from node.bulk.block_delta import Delta, NoDeltaError
from node.bulk.client import Connection, Job
from node.bulk.http1 import BadHeadError, Head
from node.bulk.progress import DISK, NETWORK, Meter
from node.bulk.speeds import Speeds
from node.bulk.store import BulkBlobStore
from node.bulk.xor_delta import DifferenceReader, ask_difference
from protocol.chunks import CHUNK_BYTES, LIST_PAGE_CHUNKS, chunk_count, chunk_length, split_leaves
from protocol.errors import Code, SporeError
from protocol.links.block_delta import COMPARED_BYTES_MIN, HINTS_CHUNKS_MAX, SAVED_SHARE_MIN, worth_comparing
from protocol.links.xor_delta import percent_worth
from protocol.values import DIGEST_BYTES, ChunkRange, Digest, NodeId, Record
from storage.blobstore.blobs import Blob
from storage.blobstore.direct_writes import chunk_buffer
from storage.blobstore.partials import Partial
from storage.errors import StoreError, WrongBytesError

WAITED_SHARE_MAX = 0.2  # of a run's time, for the disk: what it says of the link is true until then
RUN_CHUNKS = HINTS_CHUNKS_MAX  # chunks asked for at once: a round trip every 64 MiB costs little
BUFFERS = 2  # of 1 MiB: one is filled while the other is hashed and written. A dozen readers may be at work at once

Fill = Callable[[int, memoryview], bool | None]  # puts a chunk into a view; true when it made it of an older version


class SourceFailed(SporeError):
    """This source cannot serve the artifact; the sentence names it. The next one may."""

    code = Code.TRANSFER_FAILED


class BadDataError(SourceFailed):
    """It announced something else than what the record says."""

    code = Code.CHECKSUM_MISMATCH


class RunReader:
    """Brings runs of one artifact into its partial; for one thread. `close` it."""

    def __init__(
        self,
        record: Record,
        partial: Partial,
        blobstore: BulkBlobStore,
        meter: Meter,
        job: Job,
        speeds: Speeds,
        headers: dict[str, str] | None = None,
    ) -> None:
        self._record = record
        self._partial = partial
        self._meter = meter
        self._job = job
        self._speeds = speeds
        self._headers = headers or {}
        self._older: Blob | None = blobstore.older(partial)
        self._shares = True  # what was compared so far had enough in common
        self._compared_bytes = self._saved_bytes = 0
        self._predecessor = blobstore.predecessors.of(partial)
        self._differences = DifferenceReader(self._predecessor.blob) if self._predecessor else None
        self._writer = _Writer(partial, meter)

    def get(self, connection: Connection, run: ChunkRange) -> None:
        """Bring a run of at most RUN_CHUNKS chunks. Raises SourceFailed, StreamBrokenError, WrongBytesError,
        StorageFailedError; what
        came before is in the partial."""
        self._writer.take_wrong()  # of a run that broke off: they are missing, and asked for like any other
        self._writer.overlaps = run.count > 1
        try:
            if self._get_differences(connection, run):
                return
            if not (self._compares(connection.peer, run) and self._get_blocks(connection, run)):
                self._get_chunks(connection, run)
        finally:
            self._meter.leave()
            self._writer.settle()  # what it raises says more than a connection that broke as well

    def close(self) -> None:
        self._writer.close()
        if self._older is not None:
            self._older.close()
            self._older = None
        if self._predecessor is not None:
            self._predecessor.blob.close()
            self._predecessor = None

    def _compares(self, peer: NodeId, run: ChunkRange) -> bool:
        """What lies behind the end of the older version has nothing to be compared with."""
        if self._older is None or not self._shares or run.first * CHUNK_BYTES >= self._older.size:
            return False
        return worth_comparing(self._speeds.of(peer))

    def _count(self, run: ChunkRange, asked_bytes: int) -> None:
        """Of what both versions have: how much was compared, and how much of it need not come."""
        assert self._older is not None
        first, end = run.first * CHUNK_BYTES, min((run.first + run.count) * CHUNK_BYTES, self._record.size)
        self._compared_bytes += min(end, self._older.size) - first
        self._saved_bytes += end - first - asked_bytes
        enough = self._saved_bytes >= self._compared_bytes * SAVED_SHARE_MIN
        self._shares = enough or self._compared_bytes < COMPARED_BYTES_MIN

    # Whole chunks

    def _get_chunks(self, connection: Connection, run: ChunkRange) -> None:
        size = self._record.size
        first, end = run.first * CHUNK_BYTES, min((run.first + run.count) * CHUNK_BYTES, size)
        headers = {"Range": f"bytes={first}-{end - 1}", **self._headers}
        head = connection.get(f"/v1/blob/{self._record.digest.hex()}", headers)
        require(connection, self._record, head, end - first, f"bytes {first}-{end - 1}/{size}")
        self._take_run(connection.peer, run, lambda _, view: connection.stream.read_into(view))

    def _take_run(self, peer: NodeId, run: ChunkRange, fill: Fill) -> None:
        """Take its chunks; if all came whole, they tell the speed of the link."""
        began, waited = time.monotonic(), self._writer.waited_seconds
        made = [self._take(index, fill) for index in range(run.first, run.first + run.count)]
        seconds, waited = time.monotonic() - began, self._writer.waited_seconds - waited
        # Who waited for long found much of it in the socket, where it had come meanwhile.
        if not any(made) and waited <= seconds * WAITED_SHARE_MAX:
            end = min((run.first + run.count) * CHUNK_BYTES, self._record.size)
            self._speeds.seen(peer, end - run.first * CHUNK_BYTES, seconds - waited)

    def _take(self, index: int, fill: Fill, blocks: bool = False) -> bool:
        """Whether it was made of an older version."""
        self._job.go_on()
        buffer = self._writer.buffer()
        view = buffer[: chunk_length(self._record.size, index)]
        self._meter.enter(NETWORK)
        try:
            made = fill(index, view) or blocks
        except BaseException:
            self._writer.give_back(buffer)
            raise
        self._writer.write(index, buffer, len(view), made)
        return made

    def _get_wrong(self, connection: Connection) -> bool:
        """Fetch whole what did not come right from an older version; whether there was such."""
        self._writer.settle()
        wrong = self._writer.take_wrong()
        for index in wrong:
            self._get_chunks(connection, ChunkRange(index, 1))
        return bool(wrong)

    # Differences

    def _get_differences(self, connection: Connection, run: ChunkRange) -> bool:
        """Whether the run was brought that way."""
        older, reader, peer = self._predecessor, self._differences, connection.peer
        percent = percent_worth(self._speeds.of(peer))
        if older is None or reader is None or not percent or run.first * CHUNK_BYTES >= older.blob.size:
            return False
        if not self._speeds.has_differences(peer, self._record.digest):
            return False
        body = ask_difference(connection, self._record.digest, older, run, percent, self._headers)
        if body is None:
            self._speeds.without_differences(peer, self._record.digest)
            return False
        self._take_run(peer, run, lambda index, view: reader.read_chunk(body, peer, index, view))
        body.finish()
        if self._get_wrong(connection):
            self._speeds.without_differences(peer, self._record.digest)
        return True

    # Blocks

    def _get_blocks(self, connection: Connection, run: ChunkRange) -> bool:
        """Whether the run was brought by its blocks; what did not come right that way is fetched whole."""
        assert self._older is not None
        delta = Delta(connection, self._record.digest, self._record.size, self._older)
        buffer = self._writer.buffer()
        try:
            runs = delta.ask(run, buffer, self._headers)
        except (NoDeltaError, StoreError):
            self._shares = False  # it tells no blocks, or our older version was changed or cannot be read
            return False
        finally:
            self._writer.give_back(buffer)
        self._count(run, delta.asked_bytes)
        for index in runs:
            self._take(index, lambda at, view: delta.put_together(at, runs[at], view), blocks=True)
        if self._get_wrong(connection):
            self._shares = False
        return True


class _Writer:
    """Verifies and writes chunks in a thread of its own."""

    def __init__(self, partial: Partial, meter: Meter) -> None:
        self._partial = partial
        self._meter = meter
        self._free: queue.SimpleQueue[memoryview] = queue.SimpleQueue()
        self._full: queue.SimpleQueue[tuple[int, memoryview, int, bool] | None] = queue.SimpleQueue()
        self._made = 0
        self._under_way = 0
        self._idle = threading.Condition()
        self._problem: BaseException | None = None
        self._wrong: list[int] = []
        self._thread: threading.Thread | None = None
        self.overlaps = True  # else the caller's thread writes
        self.waited_seconds = 0.0  # for a buffer: the disk or the processor is slower than the peer

    def buffer(self) -> memoryview:
        """A free buffer of one chunk; waits for one. Raises what writing raised."""
        self._go_on()
        if self._made < BUFFERS and self._free.empty():
            self._made += 1
            return chunk_buffer()
        began = time.monotonic()
        self._meter.leave()  # what the other thread does meanwhile counts
        buffer = self._free.get()
        self.waited_seconds += time.monotonic() - began
        return buffer

    def give_back(self, buffer: memoryview) -> None:
        self._free.put(buffer)

    def write(self, index: int, buffer: memoryview, length: int, blocks: bool) -> None:
        if not self.overlaps:
            try:
                self._write(index, buffer[:length], blocks)
            finally:
                self._free.put(buffer)
            return
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="bulk-write", daemon=True)
            self._thread.start()
        with self._idle:
            self._under_way += 1
        self._full.put((index, buffer, length, blocks))

    def settle(self) -> None:
        """Wait until everything handed over is written; raises what writing raised, once."""
        with self._idle:
            self._idle.wait_for(lambda: not self._under_way)
        self._go_on()

    def _go_on(self) -> None:
        problem, self._problem = self._problem, None
        if problem is not None:
            raise problem

    def take_wrong(self) -> list[int]:
        """Chunks made of an older version that were not what their digest says."""
        wrong, self._wrong = self._wrong, []
        return wrong

    def close(self) -> None:
        if self._thread is not None:
            self._full.put(None)
            self._thread.join()
            self._thread = None

    def _run(self) -> None:
        while (work := self._full.get()) is not None:
            index, buffer, length, blocks = work
            try:
                if self._problem is None:
                    self._write(index, buffer[:length], blocks)
            except BaseException as error:  # told to the thread that reads, which ends the transfer with it
                self._problem = error
            self._free.put(buffer)
            with self._idle:
                self._under_way -= 1
                self._idle.notify_all()

    def _write(self, index: int, view: memoryview, blocks: bool) -> None:
        self._meter.enter(DISK)
        try:
            self._partial.write_chunk(index, view)
            self._meter.moved(len(view))
        except WrongBytesError:
            if not blocks:
                raise
            self._wrong.append(index)
        finally:
            self._meter.leave()


def require(connection: Connection, record: Record, head: Head, length: int, content_range: str | None) -> None:
    """The answer carries exactly what was asked for. Raises SourceFailed, Lied."""
    if head.status not in (200, 206):
        raise SourceFailed(connection.read_sentence(head))
    try:
        announced = head.length
    except BadHeadError as error:
        raise SourceFailed(f"{connection.peer}: {error}") from error
    if announced != length or (content_range and head.headers.get("content-range") != content_range):
        raise BadDataError(f"{connection.peer} announces {announced} bytes of {record.name} instead of {length}")


def get_leaves(connection: Connection, record: Record) -> tuple[Digest, ...]:
    """The chunk list, which nobody has verified. Raises SourceFailed, Lied, StreamBrokenError."""
    total = chunk_count(record.size)
    packed = memoryview(bytearray(total * DIGEST_BYTES))
    for first in range(0, total, LIST_PAGE_CHUNKS):
        count = min(LIST_PAGE_CHUNKS, total - first)
        head = connection.get(f"/v1/chunks/{record.digest.hex()}?from={first}&count={count}", {})
        require(connection, record, head, count * DIGEST_BYTES, None)
        connection.stream.read_into(packed[first * DIGEST_BYTES : (first + count) * DIGEST_BYTES])
    return split_leaves(bytes(packed))
