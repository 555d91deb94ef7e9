"""Lists and reads retired snapshots, which changes nothing, and adopts one again for a hold or a rollback."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api.downloads import Blocks, Downloads, begun
from node.agent.api.handlers.put import PutHandler
from node.agent.api.handlers.trash import adopt_content, verified
from node.agent.api.lookup import ask_core
from node.agent.api.permissions import require_access
from node.agent.api.retired_rows import retired_rows, with_its_step
from node.agent.maintenance import trash
from node.base.ipc.errors import ApiError
from node.base.ipc.routes import Seconds, command
from node.context import procedures
from node.reader.backups.ssh_index import noted
from protocol.composites import is_index
from protocol.errors import Code, Reason, SporeError, reason_of
from protocol.events import AdoptRecords
from protocol.holds import Hold
from protocol.links.tables import forget_oldest
from protocol.names import INDEX_KIND, called
from protocol.retention.backup_retention import rank_steps, retired_series
from protocol.retention.collector.buckets import STEPS_MAX
from protocol.retention.retired import Recoverable, is_retired, kept_ids, recoverable, undeleted
from protocol.streams import holding
from protocol.streams.summary import short_name, stream_of
from protocol.values import Digest, NodeId, Record

if TYPE_CHECKING:
    from node.backup.uploads import Uploads
    from node.base.ipc.json_types.runs import RetiredListing

SEARCHES_MAX = 8  # names whose last search is remembered, because a restore requests each part separately
BUCKET_STREAMS_MAX = 128  # a run and its retired multi-host saves; each costs a listing

Source = Callable[[], AsyncGenerator[bytes]]


@dataclass(slots=True)
class _Search:
    """The retired records of one name, and the nodes and buckets that have their content."""

    records: dict[str, Record] = field(default_factory=dict)
    nodes: dict[Digest, list[NodeId]] = field(default_factory=dict)
    buckets: dict[str, Uploads] = field(default_factory=dict)  # by the name of a record
    found: list[Recoverable] = field(default_factory=list)
    by_index: dict[str, Recoverable] = field(default_factory=dict)
    no_room: dict[NodeId, str] = field(default_factory=dict)
    not_asked: dict[str, Reason] = field(default_factory=dict)


Listed = tuple[_Search, Recoverable, Record]


class RetiredHandler:
    """Handles the request `retired`, and serves `part`, `hold` and `rollback`. Methods raise ApiError."""

    def __init__(self, agent: Agent, puts: PutHandler) -> None:
        self._agent = agent
        self._puts = puts
        self._searches: dict[str, _Search] = {}

    # Lists the retired snapshots and saves that a node or a bucket still has. `part` then serves them, without ranges.
    @command
    async def retired(
        self,
        name: str,
        timeout_seconds: Seconds = 0.0,  # for each node; 0: 30 seconds
    ) -> RetiredListing:
        search = await self._search(name, timeout_seconds or trash.PAGE_SECONDS)
        view = self._agent.core.streams

        def copies(record: Record) -> int:
            count = len(search.nodes.get(record.digest, ())) + (record.name in search.buckets)
            return count or int(view.is_reachable(record.digest))

        return {
            "snapshots": retired_rows(view, search.found, copies),
            "no_room": search.no_room,
            "not_asked": dict(search.not_asked),
        }

    async def _search(self, name: str, seconds: float = trash.PAGE_SECONDS) -> _Search:
        agent = self._agent
        stream = stream_of(name)
        search = _Search()

        async def ask(node: NodeId) -> None:
            answer = await trash.query(agent, node, "retired", stream, seconds)
            search.records |= {record.name: record for record in filter(None, map(noted, answer["retired"]))}
            for digest in answer["stored"]:
                search.nodes.setdefault(bytes.fromhex(digest), []).append(node)
            if answer["no_room"]:
                search.no_room[node] = answer["no_room"]

        if agent.core.ctx.scope is None:
            search.not_asked = await trash.ask_each(agent, ask)
        else:
            await ask(agent.node)  # it has the saves that were never sent
            search.not_asked["the cluster"] = Reason(Code.PERMISSION_DENIED, "a guest cannot read its trash")
        for uploads in list(agent.external.buckets.each.values()):
            try:
                await asyncio.wait_for(self._search_bucket(uploads, stream, search), seconds)
            except (SporeError, TimeoutError) as error:
                search.not_asked[uploads.storage.url] = reason_of(error) or Reason(Code.TIMEOUT, "it does not answer")
        search.found = recoverable(agent.core.streams, stream, search.records.values())
        search.by_index = {r.name: each for each in search.found for r in each.records if is_index(r.name)}
        self._searches.pop(stream, None)
        forget_oldest(self._searches, SEARCHES_MAX)
        self._searches[stream] = search
        return search

    async def _search_bucket(self, uploads: Uploads, stream: str, search: _Search) -> None:
        series = retired_series(self._agent.core.streams, stream).values()
        streams = [stream, *(name for times in series for name in rank_steps(times)[:STEPS_MAX] if name != stream)]
        for each in filter(uploads.takes_stream, streams[:BUCKET_STREAMS_MAX]):
            for record in await uploads.streams.retired_records(each):
                search.records[record.name] = record
                search.buckets[record.name] = uploads

    # --- reading ---

    def listed(self, name: str, snapshot: str, user: int) -> Listed | None:
        """Find the index of a snapshot or a share that the last `retired` has listed, and that is still retired."""
        index_name = f"{INDEX_KIND}/{stream_of(name)}/{snapshot}"
        for search in self._searches.values():
            each = search.by_index.get(index_name)
            if each is not None and is_retired(self._agent.core.streams, each.index):
                require_access(each.allows(user), short_name(name), "restore it")
                return search, each, search.records[index_name]
        return None

    async def part(self, listed: Listed, digest: str, start: int, end: int) -> tuple[int, Blocks]:
        """Return the size and the content of a part, or of the index if `digest` is empty."""
        search, retired, index = listed
        if start or end:  # the client began while the snapshot was kept
            raise ApiError("this snapshot is no longer kept", code=Code.SUPERSEDED)
        record = next((each for each in retired.records if each.digest.hex() == digest), None) if digest else index
        if record is None:
            raise ApiError("no reachable node has a part of this retired snapshot", code=Code.UNAVAILABLE)
        return record.size, await self._read(search, record)

    async def _read(self, search: _Search, record: Record) -> Blocks:
        """Stream a whole part from the first source that has it."""
        failure = "no reachable node has it in its trash"
        sources = self._sources(search, record)
        for source in sources:
            try:
                if source is not sources[-1]:  # a response cannot change its source once it has begun
                    async for _ in verified(record, source()):
                        pass
                return await begun(verified(record, source()))
            except SporeError as error:
                failure = str(error)
        raise ApiError(f"a part of this retired snapshot cannot be read: {failure}", code=Code.UNAVAILABLE)

    def _sources(self, search: _Search, record: Record) -> list[Source]:
        """A node can have a part without knowing a snapshot that needs it, so all are asked if none has listed it."""
        agent = self._agent
        others: list[Source] = []
        if record.name in search.buckets:
            others.append(partial(search.buckets[record.name].streams.remains, record))
        if agent.core.streams.is_reachable(record.digest):
            others.append(partial(self._live_content, record))
        nodes = search.nodes.get(record.digest, [] if others else [agent.node, *agent.core.members.alive])
        nearest_first = sorted(nodes, key=lambda node: node != agent.node)
        return [*(partial(trash.content, agent, node, record.digest) for node in nearest_first), *others]

    async def _live_content(self, record: Record) -> AsyncGenerator[bytes]:
        for kept in self._agent.manifest.sharers(record.digest)[:1]:
            download = await Downloads(self._agent).open(kept, [(0, kept.size)])
            async with aclosing(download.blocks) as blocks:
                async for block in blocks:
                    yield bytes(block)

    # --- adopting ---

    @asynccontextmanager
    async def revived(self, name: str, snapshot: str, user: int, hold: Callable[[Record], Hold]) -> AsyncIterator[None]:
        """Make a retired snapshot a kept one, under a hold that ends if the block fails. Ignores any other id."""
        agent = self._agent
        is_kept = not snapshot or snapshot in kept_ids(agent.core.streams, stream_of(name))
        search = _Search() if is_kept else await self._search(name)
        meant = next((each for each in search.found if each.id == snapshot), None)
        async with AsyncExitStack() as undoing:
            for each in with_its_step(meant, search.found) if meant else ():
                require_access(each.allows(user), short_name(name), "restore it")
                placed = hold(each.index)
                await procedures.declare(agent, holding.declared(placed))  # first: it overrides the retirement
                undoing.push_async_callback(procedures.declare, agent, holding.released(placed))
                for event in undeleted(agent.core.streams, each.index):
                    await procedures.declare(agent, event)
                with agent.blobstore.trash.protected(*(record.digest for record in each.records)):
                    for record in each.records:
                        await self._adopt(search, record)
                is_unsent = any(record.name not in search.buckets for record in each.records)
                if is_unsent and agent.core.ctx.excluded and agent.core.backlog.is_alone:  # `--to` has no backup task
                    for uploads in agent.external.buckets.each.values():
                        await uploads.streams.upload_once(called(each.index.name))
            yield
            undoing.pop_all()

    async def _adopt(self, search: _Search, record: Record) -> None:
        core = self._agent.core
        if core.backlog.is_alone and record.name in search.buckets:
            search.buckets[record.name].streams.adopted([record])
        elif not core.backlog.has_bytes(record.digest):  # a peer may be about to drop its copy
            await adopt_content(self._puts, record, await self._read(search, record))
        await ask_core(self._agent, partial(AdoptRecords, records=(record,)))


async def from_own_trash(agent: Agent, record: Record, start: int, end: int) -> Blocks | None:
    """Stream a range of a kept part, if this node's trash has it intact. A hold may have crossed its retirement."""

    async def blocks() -> Blocks:
        offset = 0
        async for block in verified(record, trash.content(agent, agent.node, record.digest)):
            if wanted := block[max(0, start - offset) : max(0, end - offset)]:
                yield wanted
            offset += len(block)

    try:
        async for _ in blocks():
            pass
    except SporeError, OSError:
        return None
    return blocks()
