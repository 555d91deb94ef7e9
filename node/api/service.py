"""The agent's side of the local socket: `AgentApi`, answered from the core, the manifest and the depot."""

from __future__ import annotations

import asyncio
import os
import socket
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from glob import escape
from importlib.metadata import version
from pathlib import Path

from node.agent.admission_status import shut_out
from node.agent.agent import Agent
from node.api.handlers.broadcast import BroadcastAnswers
from node.api.handlers.client import ProgramAnswers, row_of
from node.api.handlers.find import FindAnswers
from node.api.handlers.folder import pieces
from node.api.handlers.node import NodeAnswers
from node.api.handlers.removal import RemovalAnswers
from node.api.handlers.risk import SpotAnswers
from node.api.handlers.safety import SafetyAnswers
from node.api.handlers.sync import SyncAnswers
from node.api.handlers.transport import TransportAnswers
from node.api.handlers.trash import TrashAnswers
from node.api.handlers.version import stated_meta
from node.api.listing import listed_after
from node.api.permissions import require_readable
from node.api.put_source import put_meta
from node.api.replacement import came_from_watched_file, notice, replaces_other_source, source_meta, stated_source
from node.bulk.progress import Progress
from node.dashboard.launcher import DashboardLauncher
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject, PutRequest
from protocol import effects as f
from protocol import events as e
from protocol.chunks import digest_of
from protocol.errors import Code
from protocol.fleet import RESERVED_KIND, Kind
from protocol.gossip.members import Membership
from protocol.names import InvalidNameError, folder_name, is_folder, is_held, name_of
from protocol.replication.pending import PendingReplication
from protocol.swim.claims import Standing
from protocol.values import COPIES_ASKED, SNAPSHOT_MARK, Digest, Record
from storage.blobstore.ingest import INLINE_BYTES_MAX, Accepted
from storage.blobstore.trash import Reason
from storage.errors import StoreError
from storage.manifest.queries import InvalidQueryError

LARGE_PUTS = 4  # streams taken in at once; each holds a thread and a block
WAL_WAIT_SECONDS = 0.05  # between looks for room in the WAL: receipts release it batch by batch
LIST_PAGE = 1_000
VERIFY_PAGE = 200


class Service(
    SafetyAnswers,
    SyncAnswers,
    TransportAnswers,
    NodeAnswers,
    SpotAnswers,
    BroadcastAnswers,
    FindAnswers,
    ProgramAnswers,
    RemovalAnswers,
    TrashAnswers,
):
    """Implements `node.ipc.interface.AgentApi` for one running agent."""

    def __init__(self, agent: Agent, notices: Callable[[], JsonObject] = dict) -> None:
        self.agent = agent
        self.notices = notices
        self._puts = ThreadPoolExecutor(LARGE_PUTS, thread_name_prefix="put")
        self._sources = ThreadPoolExecutor(1, thread_name_prefix="source")  # one thread keeps puts in their order
        self._coming: dict[str, Digest] = {}  # small puts that were read in this turn of the loop
        self.entrance = DashboardLauncher(self, agent.directory, agent.node, agent.report)

    def close(self) -> None:
        self._puts.shutdown(wait=False, cancel_futures=True)
        self._sources.shutdown(wait=False, cancel_futures=True)

    async def page(self, close: bool, user: int) -> JsonObject:
        return await self.entrance.ask(close, user)

    # --- mirrors and transfers ---

    async def tunnel(self, node: str, user: int, sock: socket.socket) -> JsonObject:
        await self.agent.tunnels.open(node, bool(user), sock)
        return {"node": node}

    async def transfer(self, user: int, sock: socket.socket) -> JsonObject:
        from node.api.handlers.transfer import serve

        serve(self, user, sock)
        return {"node": self.agent.node}

    async def targets(self) -> list[JsonObject]:
        return [facts for _, facts in sorted(self.agent.deliveries.standing.items())]

    # --- putting and getting ---

    async def put(self, request: PutRequest, content: bytes | AsyncIterator[bytes]) -> JsonObject:
        kind, name = self._name(request)
        if request.size > INLINE_BYTES_MAX and request.size > self.agent.core.members.own.capacity_bytes > 0:
            too_large = f"{name} has {request.size} bytes, more than the whole disk of this node"
            raise ApiError(f"{too_large}; put it on a node with a larger disk")
        located = await self._location_meta(request, name, kind.namespace == "node")
        if request.wait_copies:
            await self.ease(request.timeout_seconds)
        small = None
        if isinstance(content, bytes) and len(content) <= INLINE_BYTES_MAX and not request.folder:
            digest, plain = digest_of(content)
            small = Accepted(digest, plain, len(content), request.mode & 0o777, f.Inline(content), None, ())
            await self._look_up_together(name, digest)  # before the look for room: others take that meanwhile
        while not self.agent.committer.space():  # noqa: ASYNC110 - the WAL's room is no event
            await asyncio.sleep(WAL_WAIT_SECONDS)  # before the bytes are taken in: kept ones wait for no room later
        accepted = small or await self._take_in(request, content)
        if request.origin:
            return await self.adopt(request, accepted)
        meta: tuple[tuple[str, str | int], ...] = (SNAPSHOT_MARK,) if kind.snapshot or request.snapshot else ()
        asked, in_vain = self.copies_beyond_policy(kind, request)
        meta += ((COPIES_ASKED, asked),) if asked else ()
        meta += stated_meta(request) + accepted.meta
        source = stated_source(request)
        meta += source_meta(source) + located
        replaced = await self._replaced(request, name, accepted.digest, source)
        event = partial(
            e.Put,
            name=name,
            digest=accepted.digest,
            blake3=accepted.blake3,
            size=accepted.size,
            mode=accepted.mode,
            source=accepted.source,
            meta=meta,
            wait_copies=0 if in_vain else request.wait_copies,
            wait_domains=request.domains,
            deadline_ms=self.deadline_ms(request.timeout_seconds),
        )
        try:
            answer = await self.asked(event)
        except ApiError as error:
            raise self._with_notice(error, name, accepted.digest, replaced) from None
        finally:
            if isinstance(accepted.source, f.PrivateCopy):
                self.agent.blobstore.unpin(accepted.source.place)
        record = _record_of(answer)
        if in_vain:
            too_few = ApiError(f"{record.name} is accepted here; {in_vain}")
            raise self._with_notice(too_few, name, accepted.digest, replaced)
        return {
            "name": record.name,
            "digest": record.digest.hex(),
            "size": record.size,
            "kind": record.kind,
            "copies": answer.copies + (not self.agent.core.ctx.excluded),
            **({"replaced": replaced} if replaced else {}),
        }

    async def _location_meta(self, request: PutRequest, name: str, per_node: bool) -> tuple[tuple[str, str | int], ...]:
        """Return the meta fields that depend on where the source of a put is."""
        if request.origin or not request.meta:
            return ()
        stated_meta(request)  # refuses a malformed field
        source = stated_source(request)
        if source is None or not source.is_absolute():
            return ()
        arguments = (self.agent.store.root, source, name, per_node)
        return await asyncio.get_running_loop().run_in_executor(self._sources, put_meta, *arguments)

    async def _replaced(self, request: PutRequest, name: str, digest: Digest, source: Path | None) -> JsonObject | None:
        """The notice for a put that is about to replace a version from another source."""
        previous = self.agent.core.ctx.current(name)
        if previous is None or not replaces_other_source(previous, digest, source):
            return None
        root = await asyncio.to_thread(os.path.realpath, self.agent.store.root)
        if came_from_watched_file(previous, source, Path(root, request.name)):
            return None
        await self.trash_logged([previous], Reason.SUPERSEDED)
        return notice(previous)

    def _with_notice(self, problem: ApiError, name: str, digest: Digest, replaced: JsonObject | None) -> ApiError:
        """Add the notice to the error of a put that was accepted but did not get its copies."""
        current = self.agent.core.ctx.current(name)
        if not replaced or current is None or current.digest != digest:
            return problem
        # The notice goes first: released clients recognize a timeout by the end of the message.
        return ApiError(f"{replaced['message']}; {problem.message}", problem.exit_code)

    async def _look_up_together(self, name: str, digest: Digest) -> None:
        """The core asks the manifest twice about each put. Of those that were read together, it is asked at once."""
        self._coming[name] = digest
        await asyncio.sleep(0)
        if self._coming:
            coming, self._coming = self._coming, {}
            with suppress(sqlite3.Error):  # the core asks again, and says so
                self.agent.core.ctx.catalog.expect(coming, coming.values())

    def _name(self, request: PutRequest) -> tuple[Kind, str]:
        kind = self.agent.fleet.kind(request.kind)
        if kind is None:
            kinds = ", ".join(known.name for known in self.agent.fleet.kinds)
            raise ApiError(f"there is no kind {request.kind!r}; use one of {kinds}", EXIT_USAGE, code=Code.UNKNOWN_KIND)
        if request.origin:
            return kind, request.name
        try:
            name = name_of(kind.name, request.name, self.agent.node, kind.namespace == "node")
            return kind, folder_name(name) if request.folder else name
        except InvalidNameError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused

    async def _take_in(self, request: PutRequest, content: bytes | AsyncIterator[bytes]) -> Accepted:
        """Bytes above 64 KiB go through a private file, hashed on the way, in a thread."""
        loop = asyncio.get_running_loop()
        blocks = iter([content]) if isinstance(content, bytes) else _blocks(content, loop)
        blobstore = self.agent.blobstore
        try:
            if request.folder:
                return await loop.run_in_executor(self._puts, blobstore.accept_archive, blocks)
            return await loop.run_in_executor(self._puts, blobstore.accept_stream, blocks, request.mode)
        except StoreError as error:
            raise ApiError(str(error)) from error

    async def get(self, name: str, version: str, newest: bool, user: int) -> tuple[JsonObject, AsyncIterator[bytes]]:
        if newest or (name.endswith("/latest") and not self.agent.manifest.versions(name)):
            name = await self.newest_of(name if newest else f"{escape(name.rpartition('/')[0])}/*")
        try:
            record = await self.version(name, version) if version else self.newest(name)
        except ApiError:
            if version or (around := self.folder_around(name)) is None:
                raise
            if user:
                await require_readable(self.agent, around[0], user, around[1])
            return await self.get_from_folder(*around)
        if user:
            await require_readable(self.agent, record, user)
        copy = await self.copy_of(record)
        facts = {
            "name": record.name,
            "digest": record.digest.hex(),
            "blake3": record.blake3.hex(),
            "size": record.size,
            "mode": record.mode,
            "folder": is_folder(record.name),
        }
        return facts, pieces(copy, record.size, 0)

    # --- looking ---

    async def ls(self, glob: str | None) -> AsyncIterator[JsonObject]:
        try:
            async for page in self.agent.manifest.queries.all_artifacts(glob, LIST_PAGE):
                for listed in page:
                    if listed.record.kind != RESERVED_KIND:
                        yield row_of(listed.record, listed.copies)
        except InvalidQueryError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused

    async def browse(self, glob: str | None, after: str, limit: int) -> list[JsonObject]:
        try:
            found = await listed_after(self.agent.manifest.queries, glob, after, limit)
        except InvalidQueryError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused
        return [row_of(listed.record, listed.copies) for listed in found]

    async def where(self, name: str) -> JsonObject:
        found = await self.agent.manifest.queries.where(name)
        if found is None:
            raise ApiError(f"there is no artifact {name}; `spore ls` shows what there is", code=Code.NOT_FOUND)
        holders = [
            {
                "node": holder.holding.node,
                "store": holder.holding.store.hex(),
                "domain": holder.member.domain if holder.member else self.agent.fleet.domain(holder.holding.node),
                "state": "alive" if self.agent.core.members.is_alive(holder.holding.node) else "down",
                "verified_at": holder.holding.seq >> 16,
            }
            for holder in found.holders
        ]
        record = found.record
        return {
            "name": record.name,
            "digest": record.digest.hex(),
            "blake3": record.blake3.hex(),
            "size": record.size,
            "version": record.hlc,
            "versions": len(self.live_versions(record.name)),
            "origin": record.origin,
            "copies": len({holder["store"] for holder in holders}),
            "durable": self.agent.core.backlog.enough(record, 0, 0),
            "logged": record.key in self.agent.pending,
            "holders": holders,
            "transfers": self.choices(record.digest),
            "set_apart": await self.siblings(record.name),
        }

    async def status(self, cluster: bool, brief: bool = False) -> JsonObject:
        agent = self.agent
        totals = await agent.manifest.queries.totals()
        space, bounded = await agent.space_state(), agent.store_monitor.unless_hanging
        own = [*(pending.record for pending in agent.core.backlog.own_open()), *agent.core.repair.own_waiting()]
        members = agent.core.members
        host = agent.fleet.host(agent.node)
        kinds = {
            k.kind: {"artifacts": k.artifacts, "bytes": k.size_bytes} for k in totals.kinds if k.kind != RESERVED_KIND
        }
        facts: JsonObject = {
            "node": agent.node,
            "cluster": agent.fleet.cluster,
            "role": host.role,
            "provider": host.provider or "",
            "domain": agent.fleet.domain(agent.node),
            "ephemeral": host.ephemeral,
            "ephemeral_by": host.ephemeral_by,
            "notices": self.notices(),
            "survival": self.survival(),
            "excluded": host.excluded,
            "release": release_name(),
            "uptime_seconds": round(time.monotonic() - agent.started, 1),
            "artifacts": sum(kind["artifacts"] for kind in kinds.values()),
            "bytes": sum(kind["bytes"] for kind in kinds.values()),
            "kinds": kinds,
            "at_risk": {"artifacts": len(own), "bytes": sum(record.size for record in own)},
            "disk": await self.disk_facts(space, brief),
            "repair": {"waiting": agent.core.repair.waiting()},
            "external": agent.external.facts(),
            "store": self.store_facts(),
            "databases": await bounded(agent.ingestor.databases.unsaved, {}),
            "unprotected": await bounded(self.unprotected_sum, {"files": 0, "bytes": 0, "complete": False}),
            "members": {
                "alive": 1 + len(members.alive),
                "suspect": sum(members.standing(node) is Standing.SUSPECT for node in members.alive),
                "down": members.down(),
            },
            "catching_up": agent.core.anti_entropy.is_catching_up(),
            "healthy": agent.core.acceptance.healthy,
            "not_running": agent.not_running(),
            "not_applied": agent.not_applied(),
            "draining": agent.core.drain.active,
            "drain_why": agent.core.drain.why(),
            "wal": {
                "bytes": agent.wal.usage().bytes,
                "entries": agent.wal.usage().live_entries,
                "waits_seconds": round(agent.committer.waits_seconds(), 1),
            },
            "transfers": [_transfer(p) for p in (*agent.transfers.snapshot(), *agent.bulk.inbox.snapshot())],
            "sent_bytes": agent.throttle.sent_bytes,
            "breakers": agent.guards.facts(),
            "relays": agent.transport_setup.relay_server.facts(),
            "transports": self.transports(),
            "scrub": agent.scrubber.facts(),
            "port": agent.listener.port,
            "issuers": self.issuers(),
            "shut_out": shut_out(agent),
            **({} if brief else await bounded(self.sibling_facts, {})),
        }
        if agent.ingestor.watcher is not None:
            watched = agent.ingestor.watcher.facts
            facts["watcher"] = {"notified": watched.notified, "waiting": watched.candidates, "scans": watched.scans}
            facts["watcher"]["open"] = len(agent.ingestor.watcher.being_written)
            facts["watcher"]["taking_in"] = len(agent.ingestor.queue) + len(agent.ingestor.running)
        if cluster:
            facts["cluster_members"] = await self.peers()
            facts["cluster_totals"] = self.cluster_totals()
        return facts

    async def peers(self) -> list[JsonObject]:
        agent = self.agent
        members = agent.core.members
        ways = {str(way["peer"]): way["why"] for way in agent.guards.facts()}
        rows = []
        for node in sorted({*members.peers, *(m.node for m in agent.manifest.members())} - {agent.node}):
            member = members.alive.get(node) or agent.manifest.member(node)
            host = agent.fleet.host(node)
            rows.append(
                {
                    "node": node,
                    "address": (member.address if member else "") or host.dial_address or "",
                    "state": _state(members, node),
                    "role": member.role if member else host.role,
                    "provider": (member.provider if member else host.provider) or "",
                    "domain": member.domain if member else agent.fleet.domain(node),
                    "rtt_ms": _rounded(agent.sessions.rtt_ms(node)),
                    "ephemeral": member.ephemeral if member else host.ephemeral,
                    "accepting": bool(member and member.accepting),
                    "at_risk_artifacts": member.at_risk_count if member else 0,
                    "at_risk_bytes": member.at_risk_bytes if member else 0,
                    "used_bytes": member.used_bytes if member else 0,
                    "capacity_bytes": member.capacity_bytes if member else 0,
                    "unreachable": agent.sessions.unreached.why.get(node) or ways.get(node, ""),
                    "authorities": self.authorities_of(node),
                    "policy": "same" if member and member.policy_hash == members.own.policy_hash else "differs",
                }
            )
        return rows

    def events(self, follow: bool) -> AsyncIterator[JsonObject]:
        return self.agent.journal.events(follow)

    async def risk(self, cluster: bool, limit: int | None = None) -> list[JsonObject]:
        if cluster:
            return self.with_outside(await self.cluster_risk(), cluster)
        backlog = self.agent.core.backlog
        rows = []
        for pending in backlog.own_open()[:limit]:
            around = backlog.pool_of(pending.record)
            rows.append(
                {
                    "name": pending.record.name,
                    "digest": pending.record.digest.hex(),
                    "size": pending.record.size,
                    "copies": len(pending.receipts),
                    "needed": around.copies,
                    "why": self.agent.core.backlog.why(pending, around),
                    "kept": self._kept(pending),
                }
            )
        others = [*await self.uncopied_databases(), *self.waiting_for_repair()]
        return self.with_outside(rows + [{**row, "kept": "file"} for row in others[:limit]])

    async def uncopied_databases(self) -> list[JsonObject]:
        """Live databases whose latest changes nobody has accepted yet, and why."""
        needed = self.agent.fleet.routing_for(self.agent.node).min_copies
        databases = self.agent.ingestor.databases
        why = sorted((await self.agent.store_monitor.unless_hanging(databases.unsaved, databases.troubles())).items())
        return [{"name": n, "digest": "", "size": 0, "copies": 0, "needed": needed, "why": w} for n, w in why]

    def _kept(self, pending: PendingReplication) -> str:
        """What protects bytes that are nowhere else: a copy in the log or beside it, a second name, or nothing but that
        nobody touches their file."""
        if pending.kept:
            return "copy"
        places = self.agent.core.ctx.places(pending.record.digest)
        return "link" if any(is_held(place.path) for place in places) else "file"

    async def progress(self, name: str) -> JsonObject:
        """How far the pushes of an artifact are, and why they stall."""
        record = self.newest(name)
        backlog = self.agent.core.backlog
        pending = backlog.open.get(record.key)
        around = backlog.pool_of(record)
        receipts = backlog.receipts(record)
        moving = [p for p in self.agent.transfers.snapshot() if pending is not None and p.peer in pending.asked]
        fetchers = self.agent.core.swarms.audiences.get(record.digest, {}) if pending is not None else {}
        pulled = sum(self.agent.core.swarms.bytes_of(record.digest, node, record.size) for node in fetchers)
        return {
            "name": name,
            "copies": len(receipts),
            "needed": around.copies,
            "why": self.agent.core.backlog.why(pending, around) if pending else "",
            "bytes_done": sum(p.bytes_done for p in moving) + pulled,
            "bytes_total": sum(p.bytes_total for p in moving) + record.size * len(fetchers),
            "transfers": [_transfer(p) for p in moving],
        }

    # --- doing ---

    async def verify(self, rebuild: bool) -> AsyncIterator[JsonObject]:
        """Hash again what is held here. Damage is set aside, withdrawn, and fetched again where copies are too few."""
        if rebuild:
            raise ApiError(
                "the manifest cannot be rebuilt under a running agent; stop the agent, run `spore verify --rebuild` "
                "and start it again",
                EXIT_USAGE,
            )
        queries = self.agent.manifest.queries
        total, total_bytes = await queries.count_places()
        done = done_bytes = 0
        damaged: list[JsonObject] = []
        after = ""
        while page := await queries.places(after, VERIFY_PAGE):
            for place in page:
                after = place.path
                problem = await asyncio.to_thread(self.agent.blobstore.verify, place)
                done, done_bytes = done + 1, done_bytes + place.size
                if problem:
                    damaged.append({"path": place.path, "digest": place.digest.hex(), "problem": problem})
            yield {"done": done, "total": total, "bytes": done_bytes, "bytes_total": total_bytes}
        yield {"result": True, "checked": done, "bytes": done_bytes, "damaged": damaged}


def _record_of(answer: f.Answer) -> Record:
    if answer.record is None:
        raise ApiError("the agent gave an answer without a record; see its log")
    return answer.record


def release_name() -> str:
    """Which release runs: the folder it was rolled out to, `<version>-<hash>`, else the version alone."""
    folder = Path(sys.prefix)
    return folder.name if folder.parent.name == "releases" else version("spore-agent")


def _blocks(content: AsyncIterator[bytes], loop: asyncio.AbstractEventLoop) -> Iterator[bytes]:
    """An asynchronous iterator, for a thread: the socket's back-pressure reaches the client."""

    async def following() -> bytes | None:
        return await anext(content, None)

    while True:
        block = asyncio.run_coroutine_threadsafe(following(), loop).result()
        if block is None:
            return
        yield block


def _transfer(progress: Progress) -> JsonObject:
    return {
        "peer": progress.peer,
        "direction": progress.direction,
        "bytes_done": progress.bytes_done,
        "bytes_total": progress.bytes_total,
        "running_seconds": round(progress.running_seconds, 3),
        "still_seconds": round(progress.still_seconds, 3),
        "waits_for": progress.waits_for,
        "left_seconds": round(progress.left_seconds, 1),
    }


def _state(members: Membership, node: str) -> str:
    if node in members.removed:
        return "removed"
    if node in members.alive:
        return "suspect" if members.standing(node) is Standing.SUSPECT else "alive"
    return "left" if members.has_left(node) else "down"


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 2)
