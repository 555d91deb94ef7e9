"""Sends one upload, streaming many artifacts from the blob store over one connection.

An artifact that was deleted, or that changes while it is sent, is skipped with a reason. The others are still sent.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing

from node.peers.content.client import Connection, Job
from node.peers.content.compression import Compressor
from node.peers.content.parallel_upload import SharedChunks
from node.peers.content.progress import DISK, LIMIT, LINK, PEER, Meter
from node.peers.content.store import BulkBlobStore, read_checked
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.content.upload_frames import FrameWriter
from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_length
from protocol.errors import Code
from protocol.values import ChunkRange, Digest, OfferItem
from storage.blobstore.blobs import Blob
from storage.errors import StoreError

_ANSWER_BYTES_MAX = 1 << 20  # the receiver's list of failures: 1,000 messages

Chunks = Callable[[OfferItem], Iterable[int]]  # chooses the chunks of a large item that this connection sends


class UploadRejectedError(StreamBrokenError):
    """The receiver rejected this upload. The connection is still usable."""

    code = Code.PEER_REJECTED


def begin_push(connection: Connection, transfer: int, is_side: bool = False) -> None:
    """Ask the receiver to accept the upload before sending it. Raises UploadRejectedError and StreamBrokenError."""
    headers = {"Transfer-Encoding": "chunked", "Expect": "100-continue", "Content-Type": "application/x-spore-parcels"}
    head = connection.ask("POST", f"/v1/push/{transfer}{'/side' if is_side else ''}", headers)
    if head.status != 100:
        message = connection.read_error(head)
        raise StreamBrokenError(message) if head.closes else UploadRejectedError(message)


def end_push(connection: Connection) -> None:
    """Read the upload's response. Its failure list is ignored."""
    head = connection.read_response(connection.stream.timeouts.answer_seconds)
    if head.status != 200:
        raise StreamBrokenError(connection.read_error(head))
    connection.read_body(head, _ANSWER_BYTES_MAX)


def wanted_chunks(item: OfferItem) -> Iterable[int]:
    """Yield the valid chunk indices that an item requests, each once."""
    total = chunk_count(item.record.size)
    reached = 0
    for stripe in sorted(item.stripes or (ChunkRange(0, total),), key=lambda s: s.first):
        yield from range(max(stripe.first, reached), min(stripe.first + stripe.count, total))
        reached = max(reached, stripe.first + stripe.count)


class Uploader:
    """Streams the artifacts of one upload to one connection."""

    def __init__(
        self,
        blobstore: BulkBlobStore,
        allow: Callable[[int], int],
        connection: Connection,
        meter: Meter,
        job: Job,
        on_left_out: Callable[[OfferItem, str], None],
        compressor: Compressor,
    ) -> None:
        self._blobstore = blobstore
        self._allow = allow
        self._meter = meter
        self._job = job
        self._on_left_out = on_left_out
        self._stream = connection.stream
        self._network = LINK
        self._reading = False  # many small artifacts are read before anything is sent
        self._frames = FrameWriter(connection.stream, self._wait_for_turn, compressor)

    def send_shared(self, item: OfferItem, shared: SharedChunks) -> None:
        """Send one large item as the main connection, which ends it after the side connections have."""

        def indexes() -> Iterator[int]:
            yield from shared.lead()
            shared.wait()

        try:
            self.send([item], lambda _: indexes())
        finally:
            shared.stop()

    def send(self, parcels: Sequence[OfferItem], chunks_of: Chunks = wanted_chunks) -> None:
        """Send all items, each digest once. Call it only once. Raises StreamBrokenError."""
        sent: set[Digest] = set()
        try:
            for item in parcels:
                if item.record.digest not in sent and not has_nothing_missing(item):
                    sent.add(item.record.digest)
                    self._job.raise_if_cancelled()
                    self._send_one(item, chunks_of)
            self._meter.enter(self._network)
            self._frames.end()
        finally:
            self._frames.free()

    def _send_one(self, item: OfferItem, chunks_of: Chunks) -> None:
        if not self._reading:
            self._meter.enter(DISK)
            self._reading = True
        try:
            blob = self._blobstore.open_blob(item.record.digest)
            if blob is None:
                raise StoreError("its bytes are no longer here")
            with closing(blob):
                if blob.size != item.record.size:
                    raise StoreError(f"it has {blob.size} bytes but its record says {item.record.size}")
                if blob.size <= CHUNK_BYTES:
                    self._small(blob, item.record.digest)
                else:
                    self._large(item, blob, chunks_of(item))
        except (StoreError, OSError) as error:
            why = sentence_of(error)
            self._frames.gone(item.record.digest, why)
            self._on_left_out(item, why)

    def _small(self, blob: Blob, digest: Digest) -> None:
        read_checked(blob, self._frames.small(digest, blob.size), 0)
        self._frames.keep()

    def _large(self, item: OfferItem, blob: Blob, indexes: Iterable[int]) -> None:
        leaves = self._blobstore.leaves(item.record.digest)
        if leaves is None:
            raise StoreError("its chunk list is not here")
        self._meter.enter(self._network)
        self._frames.large(item.record.digest, item.record.size, leaves)
        for index in indexes:
            self._job.raise_if_cancelled()
            self._meter.enter(DISK)
            length = chunk_length(item.record.size, index)
            read_checked(blob, self._frames.chunk(index, length), index * CHUNK_BYTES)
            if length == CHUNK_BYTES:
                self._network = PEER if self._stream.slowed_by_peer() else LINK
            self._frames.keep()
        self._frames.close()

    def _wait_for_turn(self, wanted_bytes: int) -> int:
        self._reading = False
        self._meter.enter(LIMIT)
        piece_bytes = self._allow(wanted_bytes)
        self._meter.enter(self._network)
        self._meter.moved(piece_bytes)  # includes a few framing bytes; the meter caps the count at the total
        return piece_bytes


def has_nothing_missing(item: OfferItem) -> bool:
    """Return whether the receiver has every chunk, which it signals with zero-length ranges (none means all)."""
    return bool(item.stripes) and not any(stripe.count for stripe in item.stripes)
