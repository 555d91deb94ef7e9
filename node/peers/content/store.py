"""The part of `BlobStore` that the bulk package uses.

All methods block and are thread-safe. They raise `StoreError` or `OSError`, whose message may be sent to a peer.
"""

from collections.abc import Sequence
from typing import Protocol

from protocol.chunks import chunk_digest, list_matches
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, PartialBlob
from storage.blobstore.delta_base import DeltaBases
from storage.blobstore.partials import Chunk, Partial
from storage.errors import BlobChangedError


class BulkBlobStore(Protocol):
    @property
    def delta_bases(self) -> DeltaBases:
        """Finds the older local versions against which deltas are computed."""

    def open_blob(self, digest: Digest) -> Blob | None:
        """Open a stored blob, or return None if this node does not have it."""

    def open_partial(self, digest: Digest) -> PartialBlob | None:
        """Open the verified chunks of a download in progress, or return None."""

    def remains(self, digest: Digest, offset: int) -> bytes:
        """Return up to a chunk of a damaged copy, or b"" if there is none."""

    def leaves(self, digest: Digest) -> Sequence[Digest] | None:
        """Return the chunk hashes of a stored blob or of a download in progress, or None if they are unknown."""

    def partial(self, record: Record) -> Partial:
        """Open the temporary file that receives an artifact's chunks. Disk space must already be reserved."""

    def unpack(self, partial: Partial) -> None:
        """Start extracting a directory artifact while it is still downloading, since its files will be needed."""

    def older(self, partial: Partial) -> Blob | None:
        """Open a local older version as the base of a block delta. The caller closes it."""

    def arrive_small(self, items: list[tuple[Record, Chunk]]) -> list[tuple[Record, str]]:
        """Verify and write several small artifacts. Return those that failed, with the reason."""


def read_checked(blob: Blob, view: memoryview, offset: int) -> None:
    """Fill the view, then check that the file is unmodified. Raises BlobChangedError or a disk error."""
    at = 0
    while at < len(view):
        count = blob.read_into(view[at:], offset + at)
        if count == 0:
            break
        at += count
    blob.check()
    if at < len(view):
        raise BlobChangedError(f"the file ends {len(view) - at} bytes early")


def read_available(blob: Blob, view: memoryview, offset: int) -> memoryview:
    """Like `read_checked`, but only up to the blob's end. Return the part of the view that was filled."""
    filled = view[: max(0, blob.size - offset)]
    if filled:
        read_checked(blob, filled, offset)
    return filled


def is_intact(record: Record, content: Chunk) -> bool:
    """Whether these are the bytes of an artifact of at most one chunk."""
    return list_matches(record.digest, record.size, [chunk_digest(content)] if content else [])
