"""The part of `BlobStore` that the bulk package uses.

All methods block and are thread-safe. They raise `StoreError` or `OSError`, whose message may be sent to a peer.
"""

from __future__ import annotations

from typing import Protocol

from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, PartialBlob
from storage.blobstore.delta_base import DeltaBases
from storage.blobstore.partials import Chunk, Partial
from storage.errors import BlobChangedError


class BulkBlobStore(Protocol):
    @property
    def delta_bases(self) -> DeltaBases:
        """The older versions that serve as delta bases."""

    def open_blob(self, digest: Digest) -> Blob | None:
        """Open a stored blob, or return None if this node does not have it."""

    def open_partial(self, digest: Digest) -> PartialBlob | None:
        """Open the verified chunks of a download in progress, or return None."""

    def leaves(self, digest: Digest) -> tuple[Digest, ...] | None:
        """Return the chunk list of a stored blob or a download in progress."""

    def partial(self, record: Record) -> Partial:
        """Open the staging file of a record for which space is reserved."""

    def unpack(self, partial: Partial) -> None:
        """Extract a directory artifact while it is downloaded, because it will be published."""

    def older(self, partial: Partial) -> Blob | None:
        """Open a local older version as the base of a block delta. The caller closes it."""

    def arrive_small(self, items: list[tuple[Record, Chunk]]) -> list[tuple[Record, str]]:
        """Verify and write several small artifacts. Return those that failed, with the reason."""


def read_checked(blob: Blob, view: memoryview, offset: int) -> None:
    """Fill the view with bytes that are safe to send. Raises BlobChangedError or a disk error."""
    at = 0
    while at < len(view):
        count = blob.read_into(view[at:], offset + at)
        if count == 0:
            break
        at += count
    blob.check()
    if at < len(view):
        raise BlobChangedError(f"the file ends {len(view) - at} bytes early")
