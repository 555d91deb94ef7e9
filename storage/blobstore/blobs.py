"""Readers for the content of a digest, which detect changes to the underlying file.

A file is trusted while its stat is unchanged. Callers check the stat after reading and before sending, so a modified
file is never served under the old digest.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Protocol

from protocol.chunks import CHUNK_BYTES
from protocol.values import ChunkRange, Digest, Place
from storage.archive.layout import Layout
from storage.blobstore.file_io import fd_signature
from storage.blobstore.folder_blob import fill_from
from storage.blobstore.partials import ChunkedPartial
from storage.blobstore.safe_paths import StatSignature, place_of
from storage.errors import BlobChangedError, storage_errors
from storage.files import FileLayer

Withdraw = Callable[[Place, str], None]


class Blob(Protocol):
    """Reads the content of one digest. Several threads may read; only one may close."""

    @property
    def size(self) -> int: ...

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill `view` from `offset`; a short count means EOF. Raises BlobChangedError or StorageFailedError."""

    def check(self) -> None:
        """Raise BlobChangedError if the file changed since it was opened. Call this before sending the data."""

    def fileno(self) -> int:
        """Return the file descriptor, or -1 if there is no single file."""

    def close(self) -> None: ...


OpenBlob = Callable[[Digest], Blob | None]


class InlineBlob:
    """The content of a pending WAL entry, at most 64 KiB."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    @property
    def size(self) -> int:
        return len(self._content)

    def read_into(self, view: memoryview, offset: int) -> int:
        return fill_from(view, self._content, offset)

    def check(self) -> None:
        """Do nothing: content in memory cannot change."""

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        """There is no file to close."""


class FileBlob:
    """Reads content from an open file. `stamp` is its stat when it was matched to the recorded location `place`."""

    def __init__(self, files: FileLayer, fd: int, place: Place, stamp: StatSignature, withdraw: Withdraw) -> None:
        self.place = place
        self.stamp = stamp
        self._files = files
        self._fd = fd
        self._withdraw = withdraw
        self._closing = threading.Lock()

    @classmethod
    def unrecorded(cls, files: FileLayer, fd: int, path: str, digest: Digest) -> FileBlob:
        """Read an open file that has no recorded location, so that a change has nothing to withdraw."""
        stamp = fd_signature(files, fd)
        return cls(files, fd, place_of(path, digest, stamp), stamp, lambda place, why: None)

    @property
    def size(self) -> int:
        return self.place.size

    def read_into(self, view: memoryview, offset: int) -> int:
        wanted = view[: max(0, self.place.size - offset)]
        filled = 0
        while filled < len(wanted):
            with storage_errors(f"read {self.place.path}"):  # bypasses the file layer, whose reads allocate
                count = os.preadv(self._fd, [wanted[filled:]], offset + filled)
            if count == 0:
                raise self._changed("it was truncated")
            filled += count
        return filled

    def check(self) -> None:
        with storage_errors(f"stat {self.place.path}"):
            now = fd_signature(self._files, self._fd)
        if now != self.stamp:
            raise self._changed("it was changed after it was accepted")

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        with self._closing:
            if self._fd >= 0:
                self._files.close(self._fd)
                self._fd = -1

    def revoke(self) -> None:
        """Close the file from any thread. The descriptor stays valid until `close`, and reads as a changed file."""
        with self._closing, suppress(OSError):
            if self._fd >= 0:
                with open(os.devnull, "rb") as empty:
                    os.dup2(empty.fileno(), self._fd, inheritable=False)

    def _changed(self, why: str) -> BlobChangedError:
        self._withdraw(self.place, why)
        return BlobChangedError(f"{self.place.path} no longer has its recorded content: {why}")


class PartialBlob:
    """Reads the verified chunks of an incomplete artifact from staging."""

    def __init__(self, partial: ChunkedPartial, open_published: OpenBlob) -> None:
        self._partial = partial
        self._open_published = open_published

    @property
    def size(self) -> int:
        return self._partial.record.size

    @property
    def layout(self) -> Layout | None:
        """The layout of a directory artifact, once its listing has arrived."""
        return self._partial.read_layout()

    def covers(self, first: int, end: int) -> bool:
        """Return whether every chunk of this byte range has arrived."""
        chunks = ChunkRange(first // CHUNK_BYTES, -(-end // CHUNK_BYTES) - first // CHUNK_BYTES)
        return first < end and not self._partial.lacking(chunks)

    def read_into(self, view: memoryview, offset: int) -> int:
        wanted, record = view[: max(0, self.size - offset)], self._partial.record
        with storage_errors(f"read {record.name} in staging"):
            count = self._partial.staged.read_into(wanted, offset)
        if count == len(wanted):
            return count
        # The publication of a directory cuts the archive's following bytes off each large file.
        published = self._open_published(record.digest)
        if published is None:
            raise BlobChangedError(f"{record.name} left staging while it was read")
        with closing(published):
            return published.read_into(wanted, offset)

    def drop_cached(self, first: int, count: int) -> None:
        """Drop chunks from the page cache, as far as they are synced."""
        with suppress(OSError):  # an optimization
            self._partial.staged.drop_cached(range(first, first + count))

    def check(self) -> None:
        """Do nothing: verified chunks are never rewritten."""

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        self._partial.close()


def read_range(blob: Blob, size: int, offset: int) -> bytearray:
    """Read a range of a blob, and check that the blob did not change. Zeros follow its end."""
    content = bytearray(size)
    blob.read_into(memoryview(content), offset)
    blob.check()
    return content


def whole(blob: Blob) -> bytes:
    """Read a small blob completely."""
    return bytes(read_range(blob, blob.size, 0))


def write_blob(blob: Blob, fd: int) -> None:
    """Copy a blob into an empty file. Raises StoreError or OSError."""
    done = 0
    for block in blocks_of(blob):
        blob.check()
        done += FileLayer().pwrite(fd, block, done)


def blocks_of(blob: Blob) -> Iterator[memoryview]:
    """Yield a blob's content in chunks. Each is valid only until the next one is requested."""
    buffer = memoryview(bytearray(min(CHUNK_BYTES, blob.size)))
    for offset in range(0, blob.size, CHUNK_BYTES):
        yield buffer[: blob.read_into(buffer, offset)]
