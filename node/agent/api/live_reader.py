"""Reads a live database or log for a request: chooses a snapshot, fetches its segments and assembles them."""

import asyncio
from contextlib import closing, suppress
from itertools import islice
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api.lookup import kept_versions, require_readable
from node.agent.api.reader import open_blob, release_blob
from node.agent.api.snapshots import has_live_source, pieces_of
from node.base.ipc.errors import ApiError
from node.base.render.text import moment
from protocol.clock import modified_ns, stamp_ms
from protocol.errors import Code, reason_of
from protocol.names import called, is_composite
from protocol.values import Record
from storage.blobstore.blobs import Blob, FileBlob
from storage.errors import StoreError

if TYPE_CHECKING:
    from storage.segments.assembly import Assembly

FETCHES_AT_ONCE = 8
FALLBACKS_MAX = 4  # each may wait for a writer that is not yet known to be down


async def versions_until(agent: Agent, name: str, until_seconds: float) -> list[Record]:
    """Return the versions and complete snapshots from before a Unix time, newest first. Raises ApiError."""
    kept = await kept_versions(agent, name)
    kept = [require_readable(each) for each in kept]
    earlier = [each for each in kept if _seconds(each) <= until_seconds]
    if not earlier:
        whole = [each for each in kept if pieces_of(agent, each)]
        oldest = f"; the oldest is of {_moment(whole[-1])}" if whole else ""
        raise ApiError(f"no version of {name} that is kept is that old{oldest}", code=Code.NOT_FOUND)
    return earlier


def is_reachable(agent: Agent, record: Record) -> bool:
    """Whether every piece of a version is here, on a node that is up, or possibly still on its writer."""
    view, is_alive = agent.core.streams, agent.core.members.is_alive
    if is_composite(record.name):
        return view.is_available(record) or (is_alive(record.origin) and view.whole(record) is not None)
    return has_live_source(agent, record)


def versions_to_try(agent: Agent, records: list[Record]) -> list[Record]:
    """Return the newest versions that may be reachable, and then the newest that need nothing from their writer.

    A writer that has just died still counts as alive, and may have been many snapshots ahead of its holders.
    """
    hopeful = islice((each for each in records if is_reachable(agent, each)), FALLBACKS_MAX)
    replicated = islice((each for each in records if _is_replicated(agent, each)), FALLBACKS_MAX)
    return list(dict.fromkeys([*hopeful, *replicated])) or records[:1]


def _is_replicated(agent: Agent, record: Record) -> bool:
    """Whether every piece of a version is on a live node other than its writer."""
    core = agent.core
    pieces = pieces_of(agent, record)
    holders = ((held.node for held in core.backlog.copies_of(piece.digest)) for piece in pieces or ())
    return bool(pieces) and all(any(n != record.origin and core.members.is_alive(n) for n in some) for some in holders)


def is_skipped(agent: Agent, newest: Record, served: Record) -> bool:
    """Whether a reader gets an older state than the newest, and the newest is not simply still on its way."""
    return newest != served and not (agent.core.members.is_alive(newest.origin) and not is_reachable(agent, newest))


def skipped_warning(newest: Record, served: Record) -> str:
    return (
        f"the state of {_moment(newest)} has not fully reached any node that responds; "
        f"this is the state of {_moment(served)}"
    )


def _seconds(record: Record) -> float:
    return stamp_ms(record.hlc) / 1000 if is_composite(record.name) else modified_ns(record) / 1e9


def _moment(record: Record) -> str:
    return moment(_seconds(record))


class Segments:
    """The segments of one snapshot, opened for one request. Open files outlive the pruning of their records."""

    def __init__(self, agent: Agent, index: Record) -> None:
        self._agent, self._index = agent, index
        self._opened: list[tuple[Record, Blob, bool]] = []

    async def open(self) -> Assembly:
        """Fetch the segments that are not here. Raises ApiError, after which nothing is open."""
        from storage.segments.assembly import Assembly

        records, turns = self._agent.core.streams.whole(self._index), asyncio.Semaphore(FETCHES_AT_ONCE)
        if records is None:
            raise ApiError(f"this snapshot of {called(self._index.name)} is not kept whole", code=Code.NOT_FOUND)

        async def fetch(record: Record) -> None:
            async with turns:
                self._opened.append((record, *await open_blob(self._agent, record)))

        try:
            async with asyncio.TaskGroup() as fetches:
                for record in reversed(records):  # the newest are pruned first, and are the likeliest to be missing
                    fetches.create_task(fetch(record))
            return await asyncio.to_thread(Assembly, [blob for _, blob, _ in self._opened])
        except BaseException as error:
            cause = error.exceptions[0] if isinstance(error, ExceptionGroup) else error
            with closing(self):
                if isinstance(cause, StoreError):
                    await self.verify()
                    raise ApiError(reason_of(cause)) from cause
            if isinstance(cause, ApiError):
                raise cause from None
            raise

    async def verify(self) -> None:
        """Hash the stored segments after a failed read. A damaged one is retracted, and then fetched again."""
        for _, blob, staged in self._opened:
            if isinstance(blob, FileBlob) and not staged:
                with suppress(StoreError):
                    await asyncio.to_thread(self._agent.blobstore.verify, blob.place)

    def close(self) -> None:
        while self._opened:
            release_blob(self._agent, *self._opened.pop())


class SnapshotCopy:
    """A snapshot that is opened for reading ranges, as an `ArtifactReader`."""

    def __init__(self, segments: Segments, assembly: Assembly) -> None:
        self._segments = segments
        self._assembly = assembly
        self.size = assembly.size

    @staticmethod
    async def open(agent: Agent, index: Record) -> SnapshotCopy:
        segments = Segments(agent, index)
        return SnapshotCopy(segments, await segments.open())

    async def read_into(self, view: memoryview, offset: int) -> int:
        try:
            return await asyncio.to_thread(self._assembly.read_into, view, offset)
        except StoreError as error:
            await self._segments.verify()
            raise ApiError(reason_of(error)) from error

    def close(self) -> None:
        self._segments.close()
