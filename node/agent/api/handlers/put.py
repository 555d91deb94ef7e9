"""Stores new artifacts that clients send, and imports artifacts that were first stored on another node."""

import asyncio
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.content import Content
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.lookup import ask_core, deadline_ms
from node.agent.api.put_source import (
    DEFAULT_NAME_MARK,
    Meta,
    is_other_file,
    name_taken,
    put_meta,
    sent_meta,
    source_meta,
    stated_meta,
    stated_source,
)
from node.agent.api.waiting import wait_for_holders
from node.base.host.tasks import run_in
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import Size, command, reads_all_names
from node.ingest.root.cut_files import cut_meta
from node.ingest.root.incoming_puts import PUT_BYTES_MIN, IncomingPut
from node.streams.writer import discard_unused, release, wal_space
from protocol import effects as f
from protocol import events as e
from protocol.chunks import digest_of
from protocol.clock import HLC_MAX
from protocol.effects import INLINE_BYTES_MAX
from protocol.errors import Code
from protocol.fleet import FILE_KIND, Kind
from protocol.names import called, folder_name, is_folder, name_of
from protocol.replication.exposure import is_too_much
from protocol.replication.user_files import PUT_FROM_ROOT_MARK
from protocol.retention.live_expiry import is_too_old
from protocol.values import COPIES_ASKED, MODIFIED, NO_DIGEST, SNAPSHOT_MARK, Digest, Record, number_in
from protocol.wire.fields import META_BYTES_MAX, WireError, as_int, as_meta, as_name, as_node
from storage.blobstore.access import owner_meta
from storage.blobstore.ingest import Accepted
from storage.blobstore.spooling import Followed, Stream
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import Descriptors, RecordStanding

LARGE_PUTS = 4  # streams ingested concurrently; each uses up to three threads with a chunk each
REPEATS_MAX = 16  # repeated puts that ask their holders at a time; more could fill a session's queue
PRESSURE_SECONDS_MAX = 60.0  # the longest that back-pressure delays a put that waits for copies
PRESSURE_POLL_SECONDS = 0.05
META_SPARE_BYTES = 256  # for the fields that the core adds


class PutHandler:
    """Handles the requests that store an artifact (`put`) and ask which records need importing (`missing`)."""

    def __init__(self, agent: Agent, policy: PolicyHandler) -> None:
        self.agent, self.policy = agent, policy
        self._puts = ThreadPoolExecutor(LARGE_PUTS, thread_name_prefix="put")
        self._sources = ThreadPoolExecutor(1, thread_name_prefix="source")  # one thread keeps puts in their order
        self._coming: dict[str, Digest] = {}  # small puts that were read in this loop iteration
        self._repeats = asyncio.Semaphore(REPEATS_MAX)

    def close(self) -> None:
        self._puts.shutdown(wait=False, cancel_futures=True)
        self._sources.shutdown(wait=False, cancel_futures=True)

    @command  # Accepts an artifact, and optionally waits for copies.
    async def put(self, request: PutRequest, content: bytes | AsyncIterator[bytes]) -> r.Put:
        kind, name = self._name(request)
        if request.size > INLINE_BYTES_MAX and request.size > self.agent.core.members.own.capacity_bytes > 0:
            too_large = f"{name} has {request.size} bytes, more than the whole disk of this node"
            raise ApiError(f"{too_large}; put it on a node with a larger disk", code=Code.DISK_FULL)
        located = await self._location_meta(request, name, kind.namespace == "node")
        if request.wait_copies:
            await apply_back_pressure(self.agent, request.timeout_seconds)
        small = None
        if isinstance(content, bytes) and len(content) <= INLINE_BYTES_MAX and not request.folder:
            digest, plain = digest_of(content)
            small = Accepted(digest, plain, len(content), request.mode & 0o777, f.Inline(content), None, ())
            await self._look_up_together(name, digest)  # before the space check: other puts run meanwhile
        await wal_space(self.agent)  # wait first, so that stored bytes never wait for the WAL
        accepted = small or await self._ingest(request, name, content)
        if request.origin:
            return await self._adopt(request, accepted)
        return await self._record(request, accepted, located)

    async def put_from(self, request: PutRequest, ingest: Callable[[], Awaitable[Accepted]]) -> r.Put:
        """Store an artifact whose content the agent reads itself."""
        kind, name = self._name(request)
        located = await self._location_meta(request, name, kind.namespace == "node")
        await wal_space(self.agent)
        accepted = await ingest()
        try:
            return await self._record(request, accepted, located)
        except ApiError:
            if isinstance(accepted.source, f.Referenced):
                release(self.agent, accepted)
            raise

    async def _record(self, request: PutRequest, accepted: Accepted, located: Meta) -> r.Put:
        """Make stored content the newest version of a name, and wait for the copies that the request asks for."""
        kind, name = self._name(request)
        is_database = request.snapshot or (kind.snapshot and not self.agent.fleet.is_other_file(request.name))
        meta: Meta = (SNAPSHOT_MARK,) if is_database else ()
        asked, impossible = self.policy.copies_beyond_policy(kind, request)
        meta += ((COPIES_ASKED, asked),) if asked else ()
        meta += stated_meta(request) + accepted.meta
        if not request.folder:
            check = partial(cut_meta, self.agent.store.root, name, accepted)
            meta += check() if isinstance(accepted.source, f.Inline) else await asyncio.to_thread(check)
        if (modified_ns := number_in(meta, MODIFIED)) is not None:
            meta += self.agent.clock.save_time_meta(modified_ns, modified_ns)
        source = stated_source(request)
        meta += source_meta(source) + owner_meta(request.user) + located
        if _is_sent_ahead(request):
            meta = _extended(meta, self.agent.ingestor.rank_alias(name, accepted.digest, accepted.leaves))
        may_replace = DEFAULT_NAME_MARK not in sent_meta(request) or PUT_FROM_ROOT_MARK in located
        if not may_replace and is_other_file(self.newest(name), source, accepted.digest):
            await discard_unused(self.agent, accepted)
            raise name_taken(name, source)
        until_ms = deadline_ms(self.agent, request.timeout_seconds)
        previous = self.agent.core.ctx.current(name)
        event = partial(
            e.Put,
            name=name,
            digest=accepted.digest,
            blake3=accepted.blake3,
            size=accepted.size,
            mode=accepted.mode,
            source=accepted.source,
            meta=meta,
            wait_copies=0 if impossible else request.wait_copies,
            wait_domains=request.domains,
            deadline_ms=until_ms,
        )
        try:
            answer = await ask_core(self.agent, event)
        finally:
            if isinstance(accepted.source, f.PrivateCopy):
                self.agent.blobstore.unpin(accepted.source.place)
        record = answer.record
        assert record is not None, "the core answers an accepted put with its record"
        if impossible:
            raise ApiError(f"{record.name} is accepted here; {impossible}", code=Code.NOT_ENOUGH_NODES)
        response = _response(record, answer.copies + (not self.agent.core.ctx.excluded))
        if request.wait_copies and record == previous:  # its receipts are from an earlier put
            async with self._repeats:
                waited = await wait_for_holders(self.agent, record, request.wait_copies, request.domains, until_ms)
            if "warning" in waited:
                response["warning"] = waited["warning"]
        return response

    @command  # Says whether `put` accepts `files`.
    async def descriptors(self) -> Descriptors:
        """Say whether a put may have `files`. That needs Linux."""
        return {"usable": sys.platform == "linux"}

    async def _location_meta(self, request: PutRequest, name: str, per_node: bool) -> Meta:
        """Return the metadata derived from a put's source path: its umask, and whether it is in the storage root."""
        if request.origin or not request.meta:
            return ()
        stated_meta(request)  # raises ApiError for a malformed field
        source = stated_source(request)
        if source is None or not source.is_absolute():
            return ()
        arguments = (self.agent.store.root, source, name, per_node)
        return await run_in(self._sources, put_meta, *arguments)

    def newest(self, name: str) -> Record | None:
        """Return a name's newest version, which for a directory may be an archive or a snapshot."""
        snapshots = self.agent.directories.snapshots(called(name))[:1] if is_folder(name) else []
        current = filter(None, [self.agent.core.ctx.current(name), *snapshots])
        return max(current, key=lambda record: record.order, default=None)

    async def _look_up_together(self, name: str, digest: Digest) -> None:
        """Prefetch in one batch the two manifest lookups that the core makes for each put of this loop iteration."""
        self._coming[name] = digest
        await asyncio.sleep(0)
        if self._coming:
            coming, self._coming = self._coming, {}
            with suppress(sqlite3.Error):  # the core repeats the lookup and reports the error
                self.agent.core.ctx.catalog.expect(coming, coming.values())

    def _name(self, request: PutRequest) -> tuple[Kind, str]:
        kind = self.agent.fleet.kind(request.kind)
        if kind is None:
            kinds = ", ".join(dict.fromkeys([*(known.name for known in self.agent.fleet.kinds), FILE_KIND]))
            raise ApiError(f"there is no kind {request.kind!r}; use one of {kinds}", EXIT_USAGE, code=Code.UNKNOWN_KIND)
        if request.origin:
            return kind, request.name
        name = name_of(kind.name, request.name, self.agent.node, kind.namespace == "node")
        if self.agent.ingestor.group.exists and not request.folder and self._is_in_root(request.name):
            return kind, self.agent.ingestor.group.name_of(kind.name, request.name)
        return kind, folder_name(name) if request.folder else name

    def _is_in_root(self, path: str) -> bool:
        """Whether a user's file has a path in the root. Other puts of two members must not share a name."""
        place = self.agent.manifest.place(path)
        return path in self.agent.ingestor.databases or (place is not None and not place.published)

    async def _ingest(self, request: PutRequest, name: str, content: bytes | AsyncIterator[bytes]) -> Accepted:
        """Write a directory, or a file above 64 KiB, to a private copy while hashing it in a thread."""
        loop, blobstore = asyncio.get_running_loop(), self.agent.blobstore
        with ExitStack() as stack:
            blocks: Stream
            if isinstance(content, Content):
                blocks = followed = Followed(content, content.clone_next)
                if _is_sent_ahead(request):
                    put = IncomingPut(name, request.kind, followed.paths, followed.leaf)
                    stack.enter_context(self.agent.speculative_uploader.puts.listed(put))
                    self.agent.ingestor.writing.set()
            else:
                blocks = [content] if isinstance(content, bytes) else _blocks(content, loop)
            # With the version's own mtime, the private copy can later be published without being copied again.
            mtime_ns = None if request.origin else number_in(stated_meta(request), MODIFIED)
            with as_api_error(StoreError):
                if request.folder:
                    return await loop.run_in_executor(self._puts, blobstore.accept_archive, blocks, mtime_ns)
                return await loop.run_in_executor(self._puts, blobstore.accept_stream, blocks, request.mode, mtime_ns)

    async def _adopt(self, request: PutRequest, accepted: Accepted) -> r.Put:
        """Record an artifact under its original origin and timestamp. Its bytes are already stored here."""
        try:
            with as_adoption_error():
                record = _adopted(request, accepted)
                answer = await ask_core(self.agent, lambda number: e.Adopt(number, record, accepted.source))
        finally:
            await discard_unused(self.agent, accepted)
        return _response(record, answer.copies or int(not self.agent.core.ctx.excluded))

    @command  # Says which records are worth adopting.
    @reads_all_names
    async def missing(
        self,
        records: list[Any],  # lists of name, timestamp, origin, hexadecimal digest, and metadata pairs
        # When the disk last received deletions, in ms since 1970; 0: the records were never replicated.
        left_ms: Size = 0,
    ) -> list[RecordStanding]:
        with as_adoption_error():
            known = [_described(row) for row in records]
        core = self.agent.core
        core.ctx.catalog.expect([record.name for record in known], [record.digest for record in known])
        return [self._standing(record, left_ms) for record in known]

    def _standing(self, record: Record, left_ms: int) -> RecordStanding:
        core = self.agent.core
        standing, _, why = core.adoption.judge(record, left_ms)
        is_expired = core.policy.series.expired(record) or is_too_old(core.streams, record)
        return {"standing": str(standing), "why": why, "newer": self._lost_successor(record), "expired": is_expired}

    def _lost_successor(self, record: Record) -> str:
        """Return the origin of a later version whose other content no live node has, or ""."""
        core = self.agent.core
        for newest in core.ctx.versions(record.name)[:1]:
            holders = (each.node for each in core.backlog.copies_of(newest.digest))
            is_held = any(map(core.members.is_alive, holders))
            if newest.order > record.order and newest.digest != record.digest and not is_held:
                return newest.origin
        return ""


async def apply_back_pressure(agent: Agent, timeout_seconds: float) -> None:
    """On an ephemeral node, wait while more data is at risk than could be uploaded during a preemption notice.

    The wait is bounded, and skipped if no peer is connected: accepting the data here is better than not accepting it.
    """
    limit = min(timeout_seconds or PRESSURE_SECONDS_MAX, PRESSURE_SECONDS_MAX)
    until = time.monotonic() + limit
    core = agent.core
    while core.members.own.ephemeral and core.members.sessions and time.monotonic() < until:
        if not is_too_much(core.backlog.own_bytes(), core.ctx.notice_seconds, core.outbound.uplink_rate()):
            return
        await asyncio.sleep(PRESSURE_POLL_SECONDS)


@contextmanager
def as_adoption_error() -> Iterator[None]:
    """Turn the errors of a record that a peer would reject into an ApiError."""
    try:
        yield
    except (WireError, ValueError, TypeError) as error:
        raise ApiError(f"this record cannot be adopted: {error}", EXIT_USAGE) from error


def _is_sent_ahead(request: PutRequest) -> bool:
    """Whether a put's chunks may be uploaded while it is copied. An adopted artifact already has its placement."""
    return request.size >= PUT_BYTES_MIN and not (request.origin or request.snapshot)


def _extended(meta: Meta, optional: Meta) -> Meta:
    """Append fields if they fit into a record."""
    fits = sum(len(f"{key}{value}".encode()) for key, value in meta + optional) <= META_BYTES_MAX - META_SPARE_BYTES
    return meta + optional if fits else meta


def _response(record: Record, copies: int) -> r.Put:
    return r.Put(name=record.name, digest=record.digest.hex(), size=record.size, kind=record.kind, copies=copies)


def _adopted(request: PutRequest, accepted: Accepted) -> Record:
    """Rebuild the record that the origin created. Raises WireError, ValueError or TypeError."""
    if accepted.digest.hex() != request.digest:
        raise ValueError(f"the bytes of {request.name} are damaged, or changed since {request.origin} accepted them")
    name, origin = as_name(request.name), as_node(request.origin)
    meta = sent_meta(request)
    mode = request.mode & 0o777
    return Record(name, request.hlc, origin, accepted.digest, accepted.blake3, accepted.size, mode, meta=meta)


def _described(row: list[Any]) -> Record:
    """Parse a `[name, hlc, origin, digest, meta]` row into a record. Raises WireError, ValueError or TypeError."""
    name, hlc, origin, digest, meta = row
    key = as_name(name), as_int(hlc, HLC_MAX, "hlc"), as_node(origin)
    return Record(*key, bytes.fromhex(digest), NO_DIGEST, 0, meta=as_meta(meta))


def _blocks(content: AsyncIterator[bytes], loop: asyncio.AbstractEventLoop) -> Iterator[bytes]:
    """Let a thread consume an asynchronous iterator, so that back-pressure reaches the client."""

    async def following() -> bytes | None:
        return await anext(content, None)

    while (block := asyncio.run_coroutine_threadsafe(following(), loop).result()) is not None:
        yield block
