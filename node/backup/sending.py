"""The hands of one bucket in an agent: its threads, its share of the egress, and the bytes of versions."""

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
from node.objectstore.values import BucketUnusableError, Control, InMemory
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

PATIENCE_SECONDS = 5.0  # with a store that does not answer; then another node is told, and what was sent stays there
THREADS_MAX = 32  # more than `node.backup.uploads` has workers; they are made when they are needed

T = TypeVar("T")


class NoBytesError(StoreError):
    """No node that can be reached has them."""

    code = Code.UNAVAILABLE


class Sending:
    """Its methods raise BucketError and StoreError. `is_awaited` says whether somebody waits for this bucket."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, is_awaited: Callable[[], bool]) -> None:
        self._context, self._storage, self._is_awaited = context, storage, is_awaited
        self.site = bucket_site(storage.url, storage.endpoint, storage.region, storage.provider)
        self.control = Control(self._pace, PATIENCE_SECONDS)
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="outside")
        self._copy: BucketCopy | None = None

    def close(self) -> None:
        self.control.abort()
        self._threads.shutdown(wait=False, cancel_futures=True)
        if self._copy is not None:
            self._copy.bucket.close()

    async def probe(self) -> bool:
        """See `BucketCopy.probe`. It comes before everything else."""
        self._copy = self._copy or await self._in_thread(self._open)
        return await self._in_thread(self._copy.probe)

    async def find(self, record: Record, path: str, is_newest: bool) -> str | None:
        assert self._copy is not None
        return await self._in_thread(partial(self._copy.find, record, path, is_newest))

    async def put(self, record: Record, path: str, is_newest: bool) -> str:
        """What is not here is fetched for this, and not kept."""
        context, send = self._context, partial(self._put, record, path, is_newest)
        if url := await self._in_thread(send):
            return url
        answer = await context.ask(lambda number: e.Want(number, record))
        try:
            if answer.error or not (url := await self._in_thread(send)):
                raise NoBytesError(answer.error or "its bytes came and went again")
            return url
        finally:
            await self._in_thread(partial(context.blobstore.forget_staged, record))

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    # All below in threads.

    def _open(self) -> BucketCopy:
        storage = self._storage
        try:
            location = read_location(storage.url, storage.endpoint, storage.region, storage.profile)
        except ValueError as error:
            raise BucketUnusableError(str(error)) from None
        return BucketCopy(open_bucket(location, self.control, self._context.env))

    def _pace(self, wanted_bytes: int) -> int:
        """Copies within the fleet have the larger share, unless somebody waits."""
        flow = Flow(self._storage.host, self.site.provider, "normal" if self._is_awaited() else "low")
        return self._context.throttle.allow(wanted_bytes, flow)

    def _put(self, record: Record, path: str, is_newest: bool) -> str | None:
        """None where the bytes are not here."""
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
                for place in self._context.manifest.places_of(record.digest):  # damage is set aside, and fetched anew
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
            raise BlobChangedError("its file here has other bytes by now")
        return leaves
