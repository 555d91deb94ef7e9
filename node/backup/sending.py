"""Performs one bucket's I/O for the agent: runs requests in threads, applies the rate limit, and reads the blobs."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

from node.backup.bucket_copy import BucketCopy, ObjectUrl
from node.backup.contents import with_content
from node.backup.streams.targets import BucketTarget
from node.base.host.tasks import run_in
from node.objectstore.configured import location_in
from node.objectstore.features import Features
from node.objectstore.locations import FILE
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketUnusableError, InMemory, RequestControl
from protocol.fleet import ExternalStorage
from protocol.links.concurrency import REQUESTS_MAX
from protocol.links.egress import Flow
from protocol.placement.prices import bucket_site
from protocol.values import Record, State

if TYPE_CHECKING:
    from node.context.context import AgentContext

RETRY_SECONDS = 5.0  # retrying an unresponsive store; then another node takes over, and uploaded parts are kept
THREADS_MAX = 16 * REQUESTS_MAX  # more than all files that wait for the pool, so a lease finds one; created on demand


class BucketIo:
    """Async I/O for one bucket. Raises BucketError and StoreError. `is_awaited()` is true while a user waits."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, is_awaited: Callable[[], bool]) -> None:
        self._context, self._storage, self._is_awaited = context, storage, is_awaited
        self.site = bucket_site(storage.url, storage.endpoint, storage.region, storage.provider)
        self.control = RequestControl(self._pace, RETRY_SECONDS)
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="outside")
        self._copy: BucketCopy | None = None
        self._opening = asyncio.Lock()

    def close(self) -> None:
        self.control.abort()
        self._threads.shutdown(wait=False, cancel_futures=True)
        if self._copy is not None:
            self._copy.bucket.close()

    async def open(self) -> BucketCopy:
        """Open the bucket. Call this or `probe` first."""
        async with self._opening:
            if self._copy is None:
                self._copy = await self.run(self._open)
        return self._copy

    @property
    def target(self) -> BucketTarget:
        assert self._copy is not None
        return BucketTarget(self._copy.bucket)

    async def probe(self) -> Features:
        """Check access to the bucket, and return the store's features."""
        return await self.run((await self.open()).probe)

    async def find(self, record: Record, path: str, is_newest: bool) -> ObjectUrl | None:
        assert self._copy is not None
        return await self.run(self._copy.find, record, path, is_newest)

    async def put(self, record: Record, path: str, is_newest: bool) -> ObjectUrl:
        """Upload a version. Content that is not local is fetched first and discarded afterwards."""
        assert self._copy is not None
        put = partial(self._copy.put, record, path, is_newest)
        if record.state is not State.LIVE:
            return await self.run(put, InMemory(b""))
        return await with_content(self._context, self.run, record, put, self.control.check)

    async def run[T, *Ts](self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Run blocking work in one of this bucket's threads."""
        return await run_in(self._threads, work, *arguments)

    # The methods below run in threads.

    def _open(self) -> BucketCopy:
        try:
            location = location_in(self._storage)
        except ValueError as error:
            raise BucketUnusableError(str(error)) from None
        return BucketCopy(open_bucket(location, self.control, self._context.env))

    def _pace(self, wanted_bytes: int) -> int:
        """Apply the egress limit. Replication has priority over backups, unless a user is waiting."""
        flow = Flow(self._storage.host, self.site.provider, "normal" if self._is_awaited() else "low")
        url = self._storage.url
        route = None if url.startswith(f"{FILE}:") else (url, b"")  # a flush pauses only what uses the uplink
        return self._context.throttle.allow(wanted_bytes, flow, route)
