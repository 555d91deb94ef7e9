"""Reads this node's copy of an artifact chunk by chunk, and verifies each chunk before `get` passes it on."""

from collections.abc import Sequence

from protocol.chunks import CHUNK_BYTES, chunk_digest, chunk_length, root_digest
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob
from storage.blobstore.blobstore import BlobStore
from storage.errors import BlobChangedError, WrongBytesError


class VerifiedChunks:
    """Reads an artifact in chunks and checks each hash. `staged` means that it was just downloaded and verified."""

    def __init__(self, blobstore: BlobStore, record: Record, blob: Blob, staged: bool) -> None:
        self._blobstore, self._record, self._blob, self._staged = blobstore, record, blob, staged
        self._leaves: Sequence[Digest] | None = None

    def read(self, index: int, buffer: memoryview | None = None) -> memoryview:
        """Read and verify a chunk. Blocks. Raises BlobChangedError, StorageFailedError or WrongBytesError."""
        length = chunk_length(self._record.size, index)
        chunk = memoryview(bytearray(length)) if buffer is None else buffer[:length]
        count = self._blob.read_into(chunk, index * CHUNK_BYTES)
        self._blob.check()
        if count < len(chunk):
            raise BlobChangedError("the local copy is shorter than recorded and is being rechecked; try again")
        if not self._is_right(index, chunk_digest(chunk)):
            raise WrongBytesError("this node's copy is damaged")
        return chunk

    def _is_right(self, index: int, leaf: Digest) -> bool:
        record = self._record
        if record.size <= CHUNK_BYTES:
            return root_digest(record.size, (leaf,)) == record.digest
        if self._leaves is None:
            self._leaves = self._blobstore.leaves(record.digest) or ()
        if not self._leaves:  # rebuilding the chunk list found the copy damaged, or this node holds no copy
            return self._staged
        return self._leaves[index] == leaf
