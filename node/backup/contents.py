"""Opens an artifact's content for a backup, fetching it from a peer if necessary and verifying it as it is read."""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from protocol import events as e
from protocol.chunks import CHUNK_BYTES, Hasher, chunk_digest, chunk_length, list_matches
from protocol.errors import Code
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob
from storage.errors import BlobChangedError, StoreError

if TYPE_CHECKING:
    from node.context.context import AgentContext


class NoBytesError(StoreError):
    """No reachable node has the artifact's content."""

    code = Code.UNAVAILABLE


class Readable(Protocol):
    @property
    def size(self) -> int: ...

    def read_into(self, view: memoryview, offset: int) -> int: ...


class OpenFile(NamedTuple):
    fd: int
    size: int

    def read_into(self, view: memoryview, offset: int) -> int:
        return os.preadv(self.fd, [view], offset)


def read_range(source: Readable, size: int, offset: int) -> memoryview:
    """The result is shorter than `size` only at the end."""
    content = memoryview(bytearray(size))
    return content[: source.read_into(content, offset)]


def hash_chunks(source: Readable, check: Callable[[], None] = lambda: None) -> Sequence[Digest]:
    hasher = Hasher()
    for offset in range(0, source.size, CHUNK_BYTES):
        check()
        hasher.update(read_range(source, min(CHUNK_BYTES, source.size), offset))
    return hasher.finish()[2]


class CheckedBytes:
    """A blob that verifies each chunk against the record before returning it, to detect bit rot."""

    def __init__(self, blob: Readable, leaves: Sequence[Digest]) -> None:
        self._blob, self._leaves = blob, leaves
        self.size = blob.size

    def read_into(self, view: memoryview, offset: int) -> int:
        done, count = 0, max(0, min(len(view), self.size - offset))
        while done < count:
            index, skipped = divmod(offset + done, CHUNK_BYTES)
            length = chunk_length(self.size, index)
            wanted = min(length - skipped, count - done)
            target = view[done : done + wanted]
            if wanted == length:
                self._read_chunk(index, target)
            else:
                chunk = memoryview(bytearray(length))
                self._read_chunk(index, chunk)
                target[:] = chunk[skipped : skipped + wanted]
            done += wanted
        return count

    def check(self) -> None:
        """Do nothing: each chunk was verified when it was read."""

    def _read_chunk(self, index: int, chunk: memoryview) -> None:
        count = self._blob.read_into(chunk, index * CHUNK_BYTES)
        if chunk_digest(chunk[:count]) != self._leaves[index]:
            raise BlobChangedError("its local file has changed")


async def with_content[T](
    context: AgentContext,
    in_thread: Callable[..., Awaitable[Any]],
    record: Record,
    use: Callable[[CheckedBytes], T],
    check: Callable[[], None] = lambda: None,
) -> T:
    """Call `use` in a thread. Content that is not local is fetched first and discarded afterwards. Raises StoreError.

    `check` is called while a large artifact is hashed, and raises to abort.
    """
    attempt = partial(_use_local, context, record, use, check)
    results: list[T] = await in_thread(attempt)
    if results:
        return results[0]
    answer = await context.ask(lambda number: e.Want(number, record))
    try:
        results = [] if answer.error else await in_thread(attempt)
        if not results:
            raise NoBytesError(answer.error or "the artifact was fetched, but evicted before it could be uploaded")
        return results[0]
    finally:
        await in_thread(context.blobstore.forget_staged, record)


def _use_local[T](
    context: AgentContext, record: Record, use: Callable[[CheckedBytes], T], check: Callable[[], None]
) -> list[T]:
    """Return the result of `use` in a list, which is empty if the content is not local."""
    blobstore = context.blobstore
    blob = blobstore.open_stored_or_staged(record)
    if blob is None:
        return []
    with closing(blob):
        try:
            return [use(CheckedBytes(blob, _leaves(context, record, blob, check)))]
        except BlobChangedError:
            # a damaged copy is quarantined and fetched again
            for place in context.manifest.places_of(record.digest):
                blobstore.verify(place)
            raise


def _leaves(context: AgentContext, record: Record, blob: Blob, check: Callable[[], None]) -> Sequence[Digest]:
    leaves = context.manifest.load_leaves(record.digest) if record.size > CHUNK_BYTES else None
    if leaves is None:
        leaves = hash_chunks(blob, check)
    if not list_matches(record.digest, blob.size, leaves):
        raise BlobChangedError("its local file has changed")
    return leaves
