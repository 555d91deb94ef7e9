"""Reads a whole version of a database through the interface of a stream's `Assembly`. Blocks."""

from collections.abc import Iterator

from node.sqlite.header import HEADER_BYTES, page_bytes_of
from storage.blobstore.blobs import Blob, read_range
from storage.segments.format import PAGE_SIZES, SQLITE, Description, SegmentError

RUN_BYTES = 1 << 20  # a multiple of every page size


class WholePages:
    """The pages of a stored database. Raises StoreError."""

    def __init__(self, blob: Blob) -> None:
        self._blob = blob
        page_bytes = page_bytes_of(bytes(read_range(blob, HEADER_BYTES, 0)))
        if page_bytes not in PAGE_SIZES:
            raise SegmentError("a stored database has an invalid page size")
        self.description = Description(SQLITE, page_bytes, sequence=0, count=0, size=blob.size)
        self.size = self.description.file_pages * page_bytes

    def runs(self) -> Iterator[tuple[int, bytearray]]:
        """Yield pairs of an offset and consecutive pages."""
        for offset in range(0, self.size, RUN_BYTES):
            yield offset, read_range(self._blob, min(RUN_BYTES, self.size - offset), offset)

    def read_into(self, view: memoryview, offset: int) -> int:
        return self._blob.read_into(view, offset)
