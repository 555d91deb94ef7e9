"""Reads a snapshot of a directory artifact: its listing, its files, and the archive that they form."""

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from typing import NamedTuple

from blake3 import blake3

from node.context.context import AgentContext
from protocol.errors import Code, Reason, SporeError, code_in
from protocol.names import called
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, FileBlob, blocks_of
from storage.blobstore.folder_blob import ArchiveBlob
from storage.errors import StoreError
from storage.snapshots.archives import archive_of
from storage.snapshots.entries import Entry, InvalidSnapshotError
from storage.snapshots.index import Part, parse_index
from storage.snapshots.listing import PAGE_BYTES_MAX, Listing, Subset

OPEN_MAX = 32  # parts; after many snapshots, neighboring files are in different packs
FETCHES_AT_ONCE = 8
ATTEMPTS = 20  # to open a part that is being published, or that another reader has just deleted
PAUSE_SECONDS = 0.1  # between them


class UnreadableError(SporeError):
    """A part of a snapshot is unknown, or no node could send it."""

    def __init__(self, why: Reason) -> None:
        super().__init__(why)
        self.code = code_in(why, Code.UNAVAILABLE)


class SnapshotParts:
    """The parts of one snapshot. Each is verified before its first read, and fetched if it is missing or damaged.

    Create it, `fetch` and `close` on the event loop. The other methods block, and raise SporeError.
    """

    def __init__(self, context: AgentContext, index: Record, for_user: bool = False) -> None:
        """Downloads `for_user` are exempt from the limits on replicas."""
        self._for_user = for_user
        if (records := context.core.streams.whole(index)) is None:
            why = f"a part of {called(index.name)} is unknown here or no longer kept"
            raise UnreadableError(Reason(Code.UNAVAILABLE, why))
        self._context = context
        self._blobstore = context.blobstore
        self.index = index
        self._records = {record.digest: record for record in records}
        self._open: OrderedDict[Digest, Blob] = OrderedDict()  # the least recently used first
        self._verified: set[Digest] = set()
        self._fetched: set[Digest] = set()  # downloaded for this reader, and deleted again when it closes
        self._lock = threading.Lock()
        self._closed = False

    async def fetch(self, records: Iterable[Record]) -> None:
        """Download those of these parts that are not here, several at once."""
        has_bytes = self._context.core.backlog.has_bytes
        lacking = iter([record for record in dict.fromkeys(records) if not has_bytes(record.digest)])

        async def download_remaining() -> None:
            for record in lacking:
                await self._download(record)

        tasks = [asyncio.create_task(download_remaining()) for _ in range(FETCHES_AT_ONCE)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _download(self, record: Record) -> None:
        """Have the core download one part. Raises UnreadableError with the reason if no node can send it."""
        self._fetched.add(record.digest)
        with self._blobstore.space.requested(record.digest) if self._for_user else nullcontext():
            why = await self._context.want(record)
        if why:
            raise UnreadableError(why)

    def close(self) -> None:
        """Cancel the reads in other threads, and release the parts in the background."""
        self._closed = True
        self._context.close_later(self._release)

    def _release(self) -> None:
        """Close the open parts, and delete the staged downloads that were made only for this reader."""
        with self._lock:
            while self._open:
                _, blob = self._open.popitem()
                blob.close()
            for digest in list(self._fetched):
                with suppress(StoreError):  # the staging cleanup removes it within a week
                    self._blobstore.forget_staged(self._records[digest])

    def record_of(self, part: Part) -> Record:
        """Return the record of a part that the untrusted index names. It must be one of this snapshot's parts."""
        if (record := self._records.get(part.digest)) is None or record.size != part.size:
            raise InvalidSnapshotError("its index names a part that its record does not")
        return record

    def content(self, record: Record) -> bytes:
        """Read an index or a page of the listing into memory. The size is limited, because the writer is untrusted."""
        if record.size > PAGE_BYTES_MAX:
            raise InvalidSnapshotError("its index or a page of its listing is too large")
        view = memoryview(bytearray(record.size))
        self.read_into(record, view, 0)
        return bytes(view)

    def listing(self, only: Subset | None = None) -> Listing:
        """Read and validate the snapshot's index and the pages of its listing."""
        index = parse_index(self.content(self.index))
        return Listing.load(index, lambda part: self.content(self.record_of(part)), only)

    def read_into(self, record: Record, view: memoryview, offset: int) -> None:
        """Fill `view` from an offset in a verified part. The OPEN_MAX parts that were used last stay open."""
        with self._lock:
            blob = self._open.get(record.digest)
            if blob is None:
                blob = self._open_verified(record)
                self._open[record.digest] = blob
                if len(self._open) > OPEN_MAX:
                    _, oldest = self._open.popitem(last=False)
                    oldest.close()
            self._open.move_to_end(record.digest)
            if blob.read_into(view, offset) != len(view):
                raise InvalidSnapshotError("a file in its listing exceeds its part")

    def _open_verified(self, record: Record) -> Blob:
        """Open a part, and check its hash unless this reader already has. A missing or damaged part is downloaded.

        Raises UnreadableError if no attempt yields an intact copy.
        """
        for attempt in range(ATTEMPTS):
            if self._closed:
                break
            if (blob := self._blobstore.open_stored_or_staged(record)) is None:
                if attempt > 0:
                    time.sleep(PAUSE_SECONDS)
                self._await_download(record)
                continue
            with suppress(StoreError):
                if record.digest in self._verified or _hash(blob) == record.blake3:
                    self._verified.add(record.digest)
                    return blob
            blob.close()
            if isinstance(blob, FileBlob) and blob.place.private:
                self._blobstore.verify(blob.place)  # retracts it, so that the next attempt fetches another copy
        why = f"no intact copy of a part of {called(record.name)} could be read; try again, or see `spore where`"
        raise UnreadableError(Reason(Code.UNAVAILABLE, why))

    def _await_download(self, record: Record) -> None:
        """Download a part from a thread. Raises UnreadableError if that fails, or the reader or agent stops first."""
        download = asyncio.run_coroutine_threadsafe(self._download(record), self._context.loop)
        while not (self._closed or self._context.ingestor.stopping):
            with suppress(TimeoutError):
                return download.result(PAUSE_SECONDS)
        download.cancel()
        raise UnreadableError(Reason(Code.CANCELLED, f"reading {called(record.name)} was cancelled"))


def _hash(blob: Blob) -> bytes:
    """Return the BLAKE3 of a part's whole content."""
    hasher = blake3()
    for block in blocks_of(blob):
        hasher.update(block)
    return hasher.digest()


class Content(NamedTuple):
    """Where the bytes of an entry begin. It has no record if it is not a file, or is empty."""

    entry: Entry
    record: Record | None
    offset: int


class SnapshotArchive(ArchiveBlob):
    """A snapshot as the archive that its directory would have been. Raises SporeError, also for a hostile listing."""

    def __init__(self, parts: SnapshotParts, only: Subset | None = None) -> None:
        listing = parts.listing(only)
        records = {number: parts.record_of(part) for number, part in listing.index.parts.items()}
        entries, self.layout = archive_of(listing)
        self.parts = parts
        self.contents = [_content_of(entry, records) for entry in entries]

    def read_file(self, view: memoryview, index: int, offset: int) -> None:
        """Fill `view` from an offset in the file that is the archive's entry number `index`."""
        _, record, begin = self.contents[index]
        assert record is not None, "only a file with content is read"
        self.parts.read_into(record, view, begin + offset)


def _content_of(entry: Entry, records: Mapping[int, Record]) -> Content:
    """Locate an entry's bytes. A directory artifact has no holes and no appended pieces, so they are one range."""
    if not entry.extents:
        return Content(entry, None, 0)
    number, offset, _ = entry.extents[0]
    return Content(entry, records[number], offset)
