"""Receives one upload: reads frames, writes verified chunks to staging, and records each artifact's result.

Small artifacts are written in batches, large ones chunk by chunk. The blob store verifies both. Wrong bytes fail one
artifact. Bad framing, or more than `WASTED_BYTES_MAX` of unusable data, closes the stream. Verified data is kept.
"""

import contextlib
from collections.abc import Callable

from node.peers.content.inbox import Expected, Item
from node.peers.content.possession import Possession
from node.peers.content.progress import DISK, NETWORK
from node.peers.content.store import BulkBlobStore, is_intact
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.content.upload_frames import Chunk, Close, End, FrameReader, Gone, Large, ListPage, Small
from protocol.chunks import (
    CHUNK_BYTES,
    chunk_count,
    chunk_length,
    split_leaves,
)
from protocol.values import Digest, Record
from storage.blobstore.partials import Chunk as ChunkBytes
from storage.blobstore.partials import Partial
from storage.errors import StoreError, WrongBytesError

BATCH_BYTES = 8 << 20  # small artifacts written at once: the size of one offer (see transfers/outbound.py)
BATCH_COUNT = 1_000  # the number of items in one offer
WASTED_BYTES_MAX = 8 << 20  # eight bad chunks indicate a faulty peer, not chance

WrongBytesHook = Callable[[str, Digest, str], None]  # peer, digest, message


class _Open:
    """The large artifact being received. If `partial` is None, its data is read and discarded."""

    def __init__(self, item: Item) -> None:
        self.item = item
        self.left_chunks = item.chunks
        self.partial: Partial | None = None
        self.packed_leaves = bytearray()
        self.error = ""

    @property
    def record(self) -> Record:
        return self.item.record


class Receiver:
    """Reads one upload stream. `receive` raises StreamBrokenError. The caller must always call `close`."""

    def __init__(
        self,
        expected: Expected,
        blobstore: BulkBlobStore,
        frames: FrameReader,
        on_wrong_bytes: WrongBytesHook,
        possession: Possession | None = None,
    ) -> None:
        """With `possession`, the sender is a guest, and an artifact is complete only if it has sent all of it."""
        self._possession = possession
        self._expected = expected
        self._blobstore = blobstore
        self._frames = frames
        self._on_wrong_bytes = on_wrong_bytes
        self._open: _Open | None = None
        self._chunk = memoryview(b"")
        self._arena = memoryview(bytearray())
        self._arena_end = 0
        self._batch: list[tuple[Record, ChunkBytes]] = []
        self._wasted_bytes = 0
        self._peer = expected.peer
        self._seen: set[Digest] = set()

    def receive(self) -> None:
        for item in self._expected.items.values():
            if item.staged:
                self._settle_staged(item)
        self._expected.meter.enter(NETWORK)
        while True:
            match frame := self._frames.next():
                case Small():
                    self._small(frame)
                case Chunk():
                    self._take_chunk(frame)
                case Large():
                    self._large(frame)
                case ListPage():
                    self._list_page(frame)
                case Close():
                    self._finish(self._required_open())
                case Gone():
                    self._gone(frame)
                case End():
                    self._require(self._open is None, "ended its upload in the middle of an artifact")
                    return

    def close(self) -> None:
        """Store the buffered small artifacts and close any partly received one. Storage errors are not raised."""
        with contextlib.suppress(StreamBrokenError):
            self._deliver()
        if self._open is not None:
            self._finish(self._open, interrupted=True)

    def _settle_staged(self, item: Item) -> None:
        self._seen.add(item.record.digest)
        opened = _Open(item)
        self._open_partial(opened)
        self._finish(opened)

    def _small(self, frame: Small) -> None:
        item = self._begin(frame.digest)
        self._require(frame.size <= CHUNK_BYTES, f"announced a small artifact of {frame.size} bytes")
        view = self._space(frame.size)
        self._frames.read_into(view)
        if frame.size != item.record.size:
            self._expected.settle(item, self._report_wrong_size(item.record, frame.size))
            self._waste(frame.size)
            return
        self._arena_end += frame.size
        self._batch.append((item.record, view))
        self._expected.meter.moved(frame.size)
        if len(self._batch) >= BATCH_COUNT:
            self._deliver()

    def _space(self, size: int) -> memoryview:
        if self._arena_end + size > len(self._arena):
            self._deliver()
        if size > len(self._arena):  # no larger than the upload needs, because new memory is zeroed
            self._arena = memoryview(bytearray(max(size, min(self._expected.meter.bytes_total, BATCH_BYTES))))
        return self._arena[self._arena_end : self._arena_end + size]

    def _deliver(self) -> None:
        """Write the buffered small artifacts to the blob store, record each result, and free the buffer for reuse."""
        batch, self._batch, self._arena_end = self._batch, [], 0
        if not batch:
            return
        self._expected.meter.enter(DISK)
        try:
            failed = {record.digest: sentence_of(why) for record, why in self._blobstore.arrive_small(batch) if why}
        except (StoreError, OSError) as error:
            failed = {record.digest: sentence_of(error) for record, _ in batch}
        wrong_bytes = 0
        for record, view in batch:
            why = failed.get(record.digest, "")
            if why and not is_intact(record, view):
                self._on_wrong_bytes(self._peer, record.digest, why)
                wrong_bytes += len(view)
            self._expected.settle(self._expected.items[record.digest], why)
        self._expected.meter.enter(NETWORK)
        self._waste(wrong_bytes)

    def _large(self, frame: Large) -> None:
        item = self._begin(frame.digest)
        self._open = opened = _Open(item)
        if frame.size != item.record.size:
            opened.error = self._report_wrong_size(item.record, frame.size)
        else:
            self._open_partial(opened)

    def _open_partial(self, opened: _Open) -> None:
        try:
            opened.partial = self._blobstore.partial(opened.record)
        except (StoreError, OSError) as error:
            opened.error = sentence_of(error)

    def _list_page(self, page: ListPage) -> None:
        opened = self._required_open()
        if opened.partial is None:
            self._waste(len(page.packed_leaves))
            return
        expected_count = chunk_count(opened.record.size)
        opened.packed_leaves += page.packed_leaves
        leaves = split_leaves(opened.packed_leaves)
        self._require(len(leaves) <= expected_count, "sent a chunk list longer than its artifact")
        if len(leaves) == expected_count and not opened.partial.leaves_known:
            self._store(opened, 0, opened.partial.set_leaves, leaves)

    def _take_chunk(self, frame: Chunk) -> None:
        opened = self._required_open()
        self._require(frame.length <= CHUNK_BYTES, f"announced a chunk of {frame.length} bytes")
        if not self._chunk:
            self._chunk = memoryview(bytearray(CHUNK_BYTES))
        view = self._chunk[: frame.length]
        self._frames.read_into(view)
        if opened.partial is None:
            self._waste(frame.length)
            return
        opened.left_chunks -= 1
        fits = frame.index < chunk_count(opened.record.size)
        fits = fits and frame.length == chunk_length(opened.record.size, frame.index)
        self._require(fits and opened.left_chunks >= 0, f"sent chunk {frame.index}, which was not asked for")
        if self._store(opened, frame.length, opened.partial.write_chunk, frame.index, view):
            self._expected.meter.moved(frame.length)
            if self._possession is not None:
                self._possession.note(self._peer, opened.record, frame.index)

    def _store[*Ts](self, opened: _Open, size: int, write: Callable[[*Ts], None], *arguments: *Ts) -> bool:
        """Run a write for the large artifact being received. Return False on failure, keeping the first error."""
        self._expected.meter.enter(DISK)
        try:
            write(*arguments)
        except (StoreError, OSError) as error:
            if not opened.error:
                opened.error = sentence_of(error)
                if isinstance(error, WrongBytesError):
                    self._on_wrong_bytes(self._peer, opened.record.digest, opened.error)
            self._waste(size)
            return False
        finally:
            self._expected.meter.enter(NETWORK)
        return True

    def _finish(self, opened: _Open, interrupted: bool = False) -> None:
        """Close a large artifact, and record its result."""
        self._open = None
        complete = False
        if opened.partial is not None:
            try:
                complete = opened.partial.complete
                opened.partial.close()
            except (StoreError, OSError) as error:
                complete, opened.error = False, opened.error or sentence_of(error)
        if self._expected.main is not None:
            item = self._expected.main.items[opened.record.digest]
            item.side_error = item.side_error or opened.error
        opened.error = opened.error or opened.item.side_error
        if complete and (self._possession is None or self._possession.is_proven(self._peer, opened.record)):
            self._expected.settle(opened.item)
        elif opened.error or not interrupted:
            self._expected.settle(opened.item, opened.error or "the upload ended with chunks still missing")

    def _gone(self, frame: Gone) -> None:
        opened = self._open
        if opened is not None and opened.record.digest == frame.digest:
            opened.error = opened.error or frame.why
            self._finish(opened)
        else:
            self._expected.settle(self._begin(frame.digest), frame.why)

    def _begin(self, digest: Digest) -> Item:
        self._require(self._open is None, "began an artifact before it finished the previous one")
        is_expected = digest in self._expected.items and digest not in self._seen
        self._require(is_expected, "sent an artifact that was not asked for")
        self._seen.add(digest)
        return self._expected.items[digest]

    def _required_open(self) -> _Open:
        self._require(self._open is not None, "sent chunks without first naming their artifact")
        assert self._open is not None
        return self._open

    def _require(self, kept: bool, did: str) -> None:
        if not kept:
            raise StreamBrokenError(f"{self._peer} {did}: closed")

    def _report_wrong_size(self, record: Record, size: int) -> str:
        message = f"{self._peer} sent {size} bytes for {record.name}, whose record says {record.size}"
        self._on_wrong_bytes(self._peer, record.digest, message)
        return message

    def _waste(self, count_bytes: int) -> None:
        self._wasted_bytes += count_bytes
        self._require(self._wasted_bytes <= WASTED_BYTES_MAX, "sent too much unusable data")
