"""Presents some streams of a bucket like downloaded ones. It only lists and reads, and downloads parts on demand."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path

from node.agent.api.unordered import ReadChunks
from node.backup.streams.archive import StreamReader
from node.backup.streams.targets import BucketTarget
from node.commands.without_agent.view import StoreView
from node.objectstore.values import ObjectConflictError, ObjectMissingError
from node.reader.backups.layout import folder_of, part_key
from node.reader.content import Copy
from node.reader.store import Reader
from protocol.composites import is_index
from protocol.errors import Code, Reason
from protocol.names import called
from protocol.streams.summary import short_name
from protocol.values import Digest, Record
lazy from node.backup.streams.downloads import read_chunks

WINDOW_BYTES = 8 << 20  # of one request
WINDOWS_AHEAD = 8  # of a part that is read in order; a restore reads a large file through `chunk_reader` instead
THREADS = 32  # for listings, and for windows that wait for the bucket's pool


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class _Part(Copy):
    """A part in the bucket. `fetch` starts the download of the window at an offset. Methods raise BucketError."""

    record: Record
    fetch: Callable[[int], Future[bytes]]

    def blocks(self, start: int, end: int) -> Iterator[bytes]:
        offsets = range(start - start % WINDOW_BYTES, end, WINDOW_BYTES)
        pending = deque(map(self.fetch, offsets[:WINDOWS_AHEAD]))
        for number, offset in enumerate(offsets, WINDOWS_AHEAD):
            window = pending.popleft().result()
            pending += map(self.fetch, offsets[number : number + 1])
            yield window[max(0, start - offset) : end - offset]

    def is_intact(self) -> bool:
        """A large part would be downloaded twice. A restore checks the hash of each file in it."""
        return (self.record.size > WINDOW_BYTES and not is_index(self.record.name)) or Copy.is_intact(self)


class _Listed(Reader):
    """The records and the parts in one listing of each stream, and the retired snapshots of a `local` reader."""

    def __init__(self, streams: Iterable[StreamReader], part_of: Callable[[Record], Copy], local: Reader) -> None:
        super().__init__(())
        self._stored: set[Digest] = set()
        for stream in streams:
            inventory = stream.inventory
            self.add(Path(), inventory.controls.values(), {})
            for key, snapshot in inventory.snapshots.items():
                if inventory.is_removed(key):
                    self.retired.update(snapshot.records)
                else:
                    self.add(Path(), (*snapshot.ancestry, *snapshot.records), {})
                for record in snapshot.records:
                    if part_key(record.digest) in inventory.objects or inventory.locate(record):
                        self._note(part_of(record))
                    if inventory.locate_readable(record):
                        self._stored.add(record.digest)
        self.retired |= local.retired
        for record in local.retired:
            for copy in local.copies(record.digest):
                self._note(copy)

    def is_lost(self, digest: Digest) -> bool:
        """A part that is archived, truncated or only on this machine does not count, but a restore tries it."""
        return digest not in self._stored or super().is_lost(digest)


class BucketView(StoreView):
    """It has the streams that `read` was given. Methods raise BucketError."""

    LACKS_PARTS = Reason(Code.FILE_MISSING, "parts of its newest snapshot are missing or archived in the bucket")

    def __init__(self, target: BucketTarget, roots: Iterable[Path] = ()) -> None:
        """The trash of the `roots` has the saves that never reached the bucket."""
        self.threads = ThreadPoolExecutor(THREADS, "bucket")
        self._target = target
        self._local = Reader(roots)
        self._streams: dict[str, StreamReader] = {}
        self._window = lru_cache(WINDOWS_AHEAD)(self._download)  # a small part is hashed, and then sent
        self._loading = threading.Lock()

    def read(self, streams: Iterable[str]) -> None:
        """Learn the present state of some streams."""
        list(self.threads.map(self.survey, streams))
        self.load()

    def survey(self, stream: str) -> None:
        """List a stream, for the next `load`."""
        self._streams.setdefault(stream, StreamReader(self._target, folder_of(stream))).survey()

    def load(self) -> None:
        with self._loading:
            self._use(_Listed([*self._streams.values()], self._part, self._local))

    def gap(self, name: str) -> str:
        """Only a damaged description that is newer than all others hides the current snapshot."""
        inventory = self._streams[name].inventory
        newest = max(inventory.kept, default="")
        fault = "archived; restore it with the provider's tools" if newest in inventory.archived else "damaged"
        return f"{folder_of(name)}{newest} is {fault}" if newest in inventory.unreadable else ""

    def damages(self) -> dict[str, str]:
        """Return a message for each name whose current snapshot is lost. A deleted run has no current one."""
        damages = {}
        for stream in self._streams:
            name = short_name(stream)
            if why := self.doubt(name) if self.versions(stream) else self.gap(stream):
                damages[name] = f"{name} cannot be restored in its last state: {why}"
        return damages

    def damaged_controls(self, stream: str) -> tuple[str, ...]:
        return self._streams[stream].inventory.unreadable_controls

    def chunk_reader(self, record: Record) -> ReadChunks | None:
        key = part_key(record.digest)
        for stream in self._streams.values():
            if stream.inventory.has(key, record):
                read = partial(read_chunks, self._target, stream.inventory.objects[key])
                return lambda offsets, deliver: asyncio.to_thread(read, offsets, deliver)
        return None

    def _part(self, record: Record) -> Copy:
        fetch = partial(self.threads.submit, self._window, record)
        return _Part(record.digest, Path(part_key(record.digest)), length=record.size, record=record, fetch=fetch)

    def _download(self, record: Record, offset: int) -> bytes:
        """Return a window of a part. Bytes that are cut off become zeros."""
        stream = self._streams[called(record.name)]
        info = stream.inventory.objects.get(part_key(record.digest))
        content = bytearray()
        try:
            if info is None:
                stream.read(record, content.extend)  # from a bundle
            else:
                read = partial(self._target.read, info, content.extend, offset, offset + WINDOW_BYTES)
                self._target.bucket.control.pool.downloads.call(read, min(WINDOW_BYTES, info.size - offset))
        except ObjectMissingError, ObjectConflictError:  # the writer has pruned it, so there is a newer snapshot
            stream.survey()
            self.load()
            raise
        return bytes(content).ljust(min(WINDOW_BYTES, record.size - offset), b"\0")
