"""Directory artifacts that are stored as one archive file in `.spore/versions/`, until they are extracted.

Creating thousands of small files takes longer than transferring them. Such a directory is therefore accepted and
acknowledged as its archive, which is an ordinary private copy. The core has it extracted afterwards.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict

from protocol.values import Digest
from storage.archive.layout import Layout, read_listing
from storage.blobstore.blobs import Blob, FileBlob
from storage.blobstore.folder_blob import ArchiveBlob
from storage.errors import StoreError

ENTRIES_MIN = 1_000  # fewer files are created in about 0.1 s
AVERAGE_BYTES_MAX = 256 << 10  # a larger file takes longer to copy than to create, so extracting it later costs more
LAYOUTS_MAX = 2  # a version and its delta base; a layout of 100,000 files takes 20 MB
UNUSED_SECONDS = 10.0  # the requests of one transfer arrive in quick succession


def has_many_files(layout: Layout) -> bool:
    """Return whether a directory is worth storing as its archive first."""
    count = len(layout.listing.entries)
    return count >= ENTRIES_MIN and layout.size <= count * AVERAGE_BYTES_MAX


class StoredArchive(ArchiveBlob):
    """Reads the files in an archive file, so that it can be compared with another version by path."""

    def __init__(self, blob: FileBlob, layout: Layout) -> None:
        self.layout = layout
        self._blob = blob

    def read_file(self, view: memoryview, index: int, offset: int) -> None:
        self._blob.read_into(view, self.layout.contents[index] + offset)

    def check(self) -> None:
        self._blob.check()

    def close(self) -> None:
        self._blob.close()


class Layouts:
    """Caches the parsed listings of archive files, which every request for a delta needs. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # held while parsing, so that concurrent requests share the result
        self._known: OrderedDict[Digest, tuple[Layout, float]] = OrderedDict()

    def archive_in(self, blob: Blob) -> ArchiveBlob | None:
        """Return a directory artifact's blob as an archive, which takes over closing it; None for any other blob."""
        if not isinstance(blob, FileBlob):
            return blob if isinstance(blob, ArchiveBlob) else None
        with self._lock:
            known = self._known.pop(blob.place.digest, None)
            layout = known[0] if known else _layout_in(blob)
            if layout is None:
                return None
            self._known[blob.place.digest] = layout, time.monotonic()
            while len(self._known) > LAYOUTS_MAX:
                self._known.popitem(last=False)
        return StoredArchive(blob, layout)

    def forget_unused(self) -> None:
        with self._lock:
            for digest in [d for d, (_, at) in self._known.items() if time.monotonic() - at > UNUSED_SECONDS]:
                del self._known[digest]


LAYOUTS = Layouts()  # a digest determines its layout, so one cache serves the whole process


def _layout_in(blob: FileBlob) -> Layout | None:
    def read(size: int, offset: int) -> bytes:
        content = bytearray(size)
        return bytes(content[: blob.read_into(memoryview(content), offset)])

    try:
        layout = Layout(read_listing(blob.size, read))
    except StoreError:
        return None
    return layout if layout.size == blob.size else None
