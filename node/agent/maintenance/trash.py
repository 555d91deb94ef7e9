"""Listing and reading the trash of the fleet: both ends of `POST /v1/trash` and `GET /v1/trash/{digest}`.

Trash is local to each store and is not replicated, so `spore undelete` asks every node. The request is JSON with
`pattern` and the cursor `after`; the answer has `entries` and the next cursor. The first page includes the
indexes of live files and directories.
With `retired`, it asks for a stream's retired snapshots, and with `erased`, whether the node has applied some erasures.
With `emptied`, it asks the node to delete a run's retired snapshots.
"""

import asyncio
import json
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import islice
from typing import TYPE_CHECKING, Any

from node.agent.dbsearch.queries import QueryFailedError, request
from node.reader.backups.ssh_index import note, noted
from node.replicas.directories.marks import archive_name
from protocol.chunks import CHUNK_BYTES
from protocol.clock import COUNTER_BITS
from protocol.composites import artifact_name
from protocol.errors import Code, Reason, reason_of
from protocol.names import called, is_folder
from protocol.retention import deleting, erasure
from protocol.retention.cleanup import records_below
from protocol.retention.collector.collector import kept_ms
from protocol.retention.collector.entries import MS_NS
from protocol.retention.collector.snapshots import TrashedSnapshot
from protocol.retention.retired import recoverable
from protocol.retention.undeletion import deleted_name
from protocol.streams.marks import is_directory, is_paged
from protocol.values import DELETED_BEFORE, Digest, NodeId, Record, State, number_in
from storage.blobstore.trash import Trash, Trashed, TrashReason
from storage.manifest.queries import check_glob

if TYPE_CHECKING:
    from node.context.context import AgentContext

NODES_AT_ONCE = 32  # connections of one listing
PAGE_SECONDS = 30.0  # for one page of a listing, which reads 1,000 small files
MOVE_SECONDS = 10.0  # that a listing waits for retired snapshots to enter the trash
POLL_SECONDS = 0.05
STALL_SECONDS = 60.0  # without a byte of a download
ANSWER_BYTES_MAX = 64 << 20  # a page, with up to 10,000 deletions in progress, of 4 KiB each at most
PAGES_MAX = 200  # twice what a full trash needs: a faulty peer must not keep a listing going forever


@dataclass(slots=True)
class Found:
    """A version or a snapshot in the trash, and the nodes that have listed it."""

    trashed: Trashed
    nodes: list[NodeId] = field(default_factory=list)


def version_name(record: Record) -> str:
    """Return a version's name, or the name that a version with a snapshot's content would have."""
    return archive_name(record) if is_directory(record) else artifact_name(record.name)


def is_glob(pattern: str) -> bool:
    return any(character in pattern for character in "*?[")


def glob_matches(glob: str, name: str) -> bool:
    """Match the name that users see, with the syntax of SQLite's GLOB, which `spore ls` uses."""
    return fnmatchcase(called(name), glob.replace("[!", "[\0!").replace("[^", "[!"))


def selects(pattern: str, name: str) -> bool:
    """Whether a pattern is this name, a directory above it, or a glob that matches it. "" selects every name."""
    plain = pattern.removesuffix("/")
    if not pattern or f"{called(name)}/".startswith(f"{plain}/"):
        return True
    return is_glob(plain) and glob_matches(plain, name) and (plain == pattern or is_folder(name))


def _fixed_prefix(pattern: str) -> str:
    """Return the text with which every name that a pattern selects begins."""
    return re.split(r"[*?[]", pattern.removesuffix("/"))[0]


# --- this node ---


async def local_page(context: AgentContext, pattern: str, after: str) -> tuple[list[Trashed], str]:
    """Return one page of this node's trash, and the next cursor.

    The first page includes deleted versions that are not in the trash yet, so `undelete` works right after `rm`.
    """
    prefix = _fixed_prefix(pattern)
    deleted = () if after else await context.manifest.queries.deleted_not_dropped(prefix)
    now_ns = context.now_ms() * 1_000_000
    pending = [
        Trashed(record, TrashReason.DELETED, now_ns)
        for record in deleted
        if selects(pattern, record.name) and context.manifest.places(record.digest)
    ]
    # `in_thread` queues this behind the moves into the trash.
    page, following = await context.in_thread(context.blobstore.trash.page, after, prefix)
    return pending + [each for each in page if selects(pattern, each.record.name)], following


async def local_snapshots(context: AgentContext, pattern: str) -> list[Trashed]:
    """Return the retired snapshots of directories, and the last ones of deleted or expired live files."""
    for name, deletion in (await deletions(context, pattern, int(MOVE_SECONDS * 1000))).items():
        if deletion.state is State.LIVE:  # a retirement
            await _wait_for_retired(context, name)
    trash = context.blobstore.trash
    listed = []
    histories: defaultdict[str, list[tuple[Trashed, TrashedSnapshot]]] = defaultdict(list)
    for snapshot, at_ns in await context.in_thread(trash.snapshots):
        index = snapshot.index
        if not (is_directory(index) or is_paged(index)) or not selects(pattern, version_name(index)):
            continue
        trashed = Trashed(index, _reason_for(context, index), at_ns)
        is_overdue = context.now_ms() - at_ns // MS_NS > kept_ms(trashed.reason)
        if is_overdue and pattern != called(index.name):  # parts outlast deleted files, which a glob no longer finds
            continue
        if is_directory(index):
            listed.append(trashed)
        elif trashed.reason is not TrashReason.SUPERSEDED:
            histories[called(index.name)].append((trashed, snapshot))

    def last_of_each() -> Iterator[Trashed]:
        """A writer that has died may not have sent its last snapshots, so the last whole one is listed too."""
        for history in histories.values():
            history.sort(key=lambda each: each[0].record.order, reverse=True)
            whole = (trashed for trashed, snapshot in history if all(map(trash.has, snapshot.digests)))
            yield from {history[0][0], *islice(whole, 1)}

    return listed + await context.in_thread(list, last_of_each())


def _reason_for(context: AgentContext, index: Record) -> TrashReason:
    retirement = context.core.ctx.retirement_record(index.name)
    if retirement is None or number_in(retirement.meta, DELETED_BEFORE) is None:
        return TrashReason.SUPERSEDED
    return TrashReason.DELETED if deleted_name(retirement) else TrashReason.EXPIRED


async def deletions(context: AgentContext, pattern: str, within_ms: int) -> dict[str, Record]:
    """Return the last tombstone or retirement of each matching name that a user has deleted recently."""
    since = (context.now_ms() - within_ms) << COUNTER_BITS
    last = {}
    found = await context.manifest.queries.deletions(since, _fixed_prefix(pattern))
    for record in sorted(found, key=lambda each: each.order):
        name = deleted_name(record)
        if name and selects(pattern, record.name if record.state is State.DELETED else name):
            last[name] = record
    return last


async def answer(context: AgentContext, body: bytes) -> dict[str, object]:
    """Answer another node's request. Raises ValueError for a malformed request."""
    match json.loads(body):
        case {"retired": str(stream)}:
            await _wait_for_retired(context, stream)
            return await context.in_thread(_retired, context.blobstore.trash, stream)
        case {"erased": dict(erased)} if all(type(until) is int for until in erased.values()):
            for name, until in erased.items():
                if not erasure.is_dropped(context.core.streams, name, until):
                    return {"erased": False}
                await context.in_thread(context.blobstore.trash.erase, name, until)
            return {"erased": True}
        case {"emptied": [str(run), str(last)]}:
            return {"emptied": await _empty(context, run, last)}
        case {"pattern": str(pattern), "after": str(after)}:
            check_glob(pattern)
            page, following = await local_page(context, pattern, after)
            if not after:
                page += await local_snapshots(context, pattern)
            return {"entries": [each.packed() for each in page], "after": following}
    raise ValueError("a trash listing request needs the string fields `pattern` and `after`")


async def _wait_for_retired(context: AgentContext, stream: str) -> None:
    """Wait for the snapshots that are no longer kept and not yet in the trash. Neither listing would have them."""
    core = context.core
    retired = [each.key for each in records_below(core.streams, stream) if core.streams.retirements.covers(each)]
    with suppress(TimeoutError):
        async with asyncio.timeout(MOVE_SECONDS):
            for key in [*retired, *core.deletions.dropping]:
                while key in core.deletions.dropping or core.ctx.catalog.record(key):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(POLL_SECONDS)
            if unlinking := [*context.unlinking]:
                await asyncio.wait(unlinking)


async def _empty(context: AgentContext, run: str, last: str) -> bool:
    """Empty a run's trash, unless retired snapshots have yet to enter it. `last` names the last retired index."""
    core = context.core
    known = records_below(core.streams, run)
    if core.deletions.dropping or any(each.name == last or core.streams.retirements.covers(each) for each in known):
        return False
    if unlinking := [*context.unlinking]:
        await asyncio.wait(unlinking)
    others = deleting.watches_below(core.streams, run)
    await context.in_thread(context.blobstore.trash.empty, run, others)
    return True


def _retired(trash: Trash, stream: str) -> dict[str, object]:
    records = {record for each in trash.retired(stream) for record in each.records}
    stored = [digest.hex() for digest in {record.digest for record in records} if trash.has(digest)]
    return {"retired": list(map(note, records)), "stored": stored, "no_room": trash.no_room()}


# --- all nodes ---


async def search(context: AgentContext, pattern: str) -> tuple[list[Found], dict[NodeId, Reason]]:
    """Search the trash of all nodes for `pattern`. Also returns the error for each node that could not be asked."""
    check_glob(pattern)
    found: dict[tuple[str, Digest], Found] = {}

    async def collect(node: NodeId) -> None:
        after = ""
        for _ in range(PAGES_MAX):
            fields = await _post(context, node, {"pattern": pattern, "after": after}, PAGE_SECONDS)
            for each in map(Trashed.unpacked, fields["entries"]):
                name = version_name(each.record)
                if selects(pattern, name):
                    known = found.setdefault((name, each.record.digest), Found(each))
                    known.trashed = max(known.trashed, each, key=lambda trashed: trashed.record.order)
                    known.nodes = sorted({*known.nodes, node})
            after = str(fields["after"])
            if not after:
                return

    not_asked = await ask_each(context, collect)
    return list(found.values()), not_asked


async def records_of(context: AgentContext, index: Record) -> dict[Record, list[NodeId]]:
    """Return the parts of a retired snapshot and then its index, each with the nodes that have it.

    Raises QueryFailedError unless the reachable nodes have them all.
    """
    stream = called(index.name)
    records: set[Record] = set()
    nodes: defaultdict[Digest, list[NodeId]] = defaultdict(list)

    async def collect(node: NodeId) -> None:
        fields = await query(context, node, "retired", stream)
        records.update(filter(None, map(noted, fields["retired"])))
        for digest in fields["stored"]:
            nodes[bytes.fromhex(digest)].append(node)

    await ask_each(context, collect)
    for each in recoverable(context.core.streams, stream, records):
        if each.index.key == index.key and each.is_whole and all(nodes[record.digest] for record in each.records):
            return {record: nodes[record.digest] for record in each.records}
    raise QueryFailedError("the trash of the reachable nodes lacks a part of it", Code.UNAVAILABLE)


async def ask_each(context: AgentContext, ask: Callable[[NodeId], Awaitable[None]]) -> dict[NodeId, Reason]:
    """Call `ask` for every node, including this one. Returns the error for each node for which it failed."""
    failed: dict[NodeId, Reason] = {}
    connections = asyncio.Semaphore(NODES_AT_ONCE)

    async def ask_one(node: NodeId) -> None:
        try:
            async with connections:
                await ask(node)
        except QueryFailedError as error:
            failed[node] = reason_of(error)
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            failed[node] = Reason(Code.PROTOCOL_ERROR, f"its answer is malformed: {error}")

    members = context.core.members
    others = (node for node in {*members.peers, *members.alive} if node not in members.removed)
    await asyncio.gather(*map(ask_one, {context.node, *others}))
    return failed


async def query(context: AgentContext, node: NodeId, key: str, value: object, seconds: float = PAGE_SECONDS) -> Any:
    """Send the request `retired`, `erased` or `emptied`."""
    return await _post(context, node, {key: value}, seconds)


async def _post(context: AgentContext, node: NodeId, fields: dict[str, object], seconds: float) -> Any:
    body = json.dumps(fields).encode()
    if node == context.node:
        return json.loads(json.dumps(await answer(context, body)))
    received = bytearray()
    async with aclosing(_remote(context, node, "POST /v1/trash", body, seconds)) as pieces:
        async for piece in pieces:
            received += piece
            if len(received) > ANSWER_BYTES_MAX:
                raise QueryFailedError("its answer is too long", Code.PROTOCOL_ERROR)
    return json.loads(received)


def content(context: AgentContext, node: NodeId, digest: Digest) -> AsyncGenerator[bytes]:
    """The unverified bytes that a node has in its trash. Iterating raises QueryFailedError or StoreError."""
    if node == context.node:
        return _local_content(context, digest)
    return _remote(context, node, f"GET /v1/trash/{digest.hex()}", b"", STALL_SECONDS)


async def _local_content(context: AgentContext, digest: Digest) -> AsyncGenerator[bytes]:
    blob = await asyncio.to_thread(context.blobstore.open_trashed, digest)
    if blob is None:
        raise QueryFailedError("its trash no longer has this version", Code.NOT_FOUND)
    with closing(blob):
        for offset in range(0, blob.size, CHUNK_BYTES):
            block = bytearray(min(CHUNK_BYTES, blob.size - offset))
            await asyncio.to_thread(blob.read_into, memoryview(block), offset)
            yield bytes(block)


async def _remote(context: AgentContext, node: NodeId, line: str, body: bytes, seconds: float) -> AsyncGenerator[bytes]:
    if not context.core.members.is_alive(node):
        raise QueryFailedError("it is down")
    if (address := context.address_of(node)) is None:
        raise QueryFailedError("it accepts no inbound connections; run the command on that node")
    async with request(context.contexts, node, address, line, body, seconds) as response:
        if response.status != b"200":
            text = (await response.read())[:300].decode(errors="replace").strip()
            raise QueryFailedError(f"it answered: {text}", Code.PEER_REJECTED)
        while piece := await response.read():
            yield piece
