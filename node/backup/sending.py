"""Performs one bucket's I/O for the agent: runs requests in threads, applies the rate limit, and reads the blobs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from node.backup.bucket_copy import BucketCopy, CheckedBytes
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketUnusableError, InMemory, RequestControl
from protocol import events as e
from protocol.chunks import CHUNK_BYTES, Hasher, list_matches
from protocol.errors import Code
from protocol.fleet import ExternalStorage
from protocol.links.egress import Flow
from protocol.placement.prices import bucket_site
from protocol.values import Digest, Record, State
from storage.blobstore.blobs import Blob
from storage.errors import BlobChangedError, StoreError

if TYPE_CHECKING:
    from node.runtime.context import AgentContext

RETRY_SECONDS = 5.0  # retrying an unresponsive store; then another node takes over, and uploaded parts are kept
THREADS_MAX = 32  # more than `node.backup.uploads` has workers; created on demand

T = TypeVar("T")


class NoBytesError(StoreError):
    """No reachable node has the artifact's content."""

    code = Code.UNAVAILABLE


class BucketIo:
    """Async I/O for one bucket. Raises BucketError and StoreError. `is_awaited()` is true while a user waits."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, is_awaited: Callable[[], bool]) -> None:
        self._context, self._storage, self._is_awaited = context, storage, is_awaited
        self.site = bucket_site(storage.url, storage.endpoint, storage.region, storage.provider)
        self.control = RequestControl(self._pace, RETRY_SECONDS)
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="outside")
        self._copy: BucketCopy | None = None

    def close(self) -> None:
        self.control.abort()
        self._threads.shutdown(wait=False, cancel_futures=True)
        if self._copy is not None:
            self._copy.bucket.close()

    async def probe(self) -> bool:
        """Open the bucket and check access. Return False if it ignores conditional writes. Call this first."""
        self._copy = self._copy or await self._in_thread(self._open)
        return await self._in_thread(self._copy.probe)

    async def find(self, record: Record, path: str, is_newest: bool) -> str | None:
        assert self._copy is not None
        return await self._in_thread(partial(self._copy.find, record, path, is_newest))

    async def put(self, record: Record, path: str, is_newest: bool) -> str:
        """Upload a version. Content that is not local is fetched first and discarded afterwards."""
        context, send = self._context, partial(self._put, record, path, is_newest)
        if url := await self._in_thread(send):
            return url
        answer = await context.ask(lambda number: e.Want(number, record))
        try:
            if answer.error or not (url := await self._in_thread(send)):
                raise NoBytesError(answer.error or "the artifact was fetched, but evicted before it could be uploaded")
            return url
        finally:
            await self._in_thread(partial(context.blobstore.forget_staged, record))

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    # The methods below run in threads.

    def _open(self) -> BucketCopy:
        storage = self._storage
        try:
            location = read_location(storage.url, storage.endpoint, storage.region, storage.profile)
        except ValueError as error:
            raise BucketUnusableError(str(error)) from None
        return BucketCopy(open_bucket(location, self.control, self._context.env))

    def _pace(self, wanted_bytes: int) -> int:
        """Apply the egress limit. Replication has priority over backups, unless a user is waiting."""
        flow = Flow(self._storage.host, self.site.provider, "normal" if self._is_awaited() else "low")
        return self._context.throttle.allow(wanted_bytes, flow)

    def _put(self, record: Record, path: str, is_newest: bool) -> str | None:
        """Upload a version and return its URL, or None if its content is not local."""
        assert self._copy is not None
        if record.state is not State.LIVE:
            return self._copy.put(record, path, is_newest, InMemory(b""))
        blobstore = self._context.blobstore
        blob = blobstore.open_blob(record.digest) or blobstore.open_staged(record)
        if blob is None:
            return None
        with closing(blob):
            try:
                return self._copy.put(record, path, is_newest, CheckedBytes(blob, self._leaves(record, blob)))
            except BlobChangedError:
                # a damaged copy is quarantined and fetched again
                for place in self._context.manifest.places_of(record.digest):
                    blobstore.verify(place)
                raise

    def _leaves(self, record: Record, blob: Blob) -> tuple[Digest, ...]:
        leaves = self._context.manifest.load_leaves(record.digest) if record.size > CHUNK_BYTES else None
        if leaves is None:
            hasher, chunk = Hasher(), memoryview(bytearray(min(CHUNK_BYTES, record.size)))
            for offset in range(0, blob.size, CHUNK_BYTES):
                self.control.check()
                hasher.update(chunk[: blob.read_into(chunk, offset)])
            leaves = tuple(hasher.finish()[2])
        if not list_matches(record.digest, blob.size, leaves):
            raise BlobChangedError("its local file has changed")
        return leaves
