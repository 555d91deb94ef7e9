"""Serves the RPC connections of `spore transfer` and its workers.

Each connection has a thread. Handlers that use the core are coroutines, and run on the event loop.

A job is stored in a *slot*, `NODE/NUMBER`, which later jobs reuse. A *run* id tells the jobs of one slot apart. A
request's fields become the handler's keyword arguments, so those keep their names on the wire: `place` is a slot, and
`order` is a job. `RpcConnection._dispatch` maps the requests to their handlers.
"""

import asyncio
import secrets
import select
import socket
import threading
import time
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from node.agent.agent import Agent
from node.agent.api.artifacts import ArtifactReader, open_artifact, read_span
from node.agent.api.lookup import require_plain
from node.agent.api.permissions import require_readable
from node.agent.api.snapshots import as_file, described, is_directory_artifact, nodes_holding, visible_artifacts
from node.base.host.unix_time import unix_seconds
from node.base.ipc.address import peer_user, user_name
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.copying.bucket_jobs import job_records
from node.copying.bucket_jobs.job_status import ANSWER_SECONDS, JobStatus
from node.copying.bucket_jobs.jobs import State, TransferError, TransferJob
from node.copying.bucket_jobs.state_records import publish_state, states_of
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, EndpointError, Head
from node.objectstore.configured import site_of_bucket, with_settings
from node.objectstore.locations import read_location
from protocol.errors import Code, code_of
from protocol.links.egress import UNLIMITED, Flow, budgets_of
from protocol.names import called
from protocol.placement.prices import price, price_from, site_of
from protocol.shares.records import is_shared
from storage.manifest.queries import InvalidQueryError, Listed

CONNECTIONS_MAX = 192  # each uses a thread; a job opens one for each artifact that it reads
READ_BYTES_MAX = 1 << 20
OWNERS_ONLY = ("order", "end", "tell", "mount")  # for root and the agent's user: jobs use the nodes' credentials

_connections = threading.Semaphore(CONNECTIONS_MAX)
_submission_lock = asyncio.Lock()  # a slot appears free until its job is committed


def serve(agent: Agent, user: int, sock: socket.socket) -> None:
    """Serve a duplicate of `sock` on a new thread. Raises ApiError."""
    if not _connections.acquire(blocking=False):
        raise ApiError(f"this node already has {CONNECTIONS_MAX} transfer connections", code=Code.AGENT_BUSY)
    threading.Thread(target=RpcConnection(agent, user, sock.dup()).serve, name="transfer", daemon=True).start()


class RpcConnection:
    """Serves one RPC connection. `user` is 0 for root and the agent's user."""

    def __init__(self, agent: Agent, user: int, sock: socket.socket) -> None:
        self._context = agent
        self._user = user
        self._sock = sock
        self._pages: AsyncIterator[list[Listed]] | None = None  # the listing that "artifacts" requests continue
        self._reader: ArtifactReader | None = None  # opened by the first "read" request
        self._flow: Flow | None = None  # created by the first "allow" request
        self._last_status: dict[str, JobStatus] = {}  # of the slot that the last "look" request polled

    def serve(self) -> None:
        try:
            self._serve_requests()
        finally:
            if self._reader is not None:
                self._context.call_from_thread(self._reader.close)
            _connections.release()

    def _serve_requests(self) -> None:
        """Answer requests until the connection closes. CancelledError and RuntimeError occur at shutdown."""
        with self._sock, suppress(ChannelBrokenError, EndpointError, CancelledError, RuntimeError):
            # The event loop may still be responding on this socket, and must not block. The client sends nothing before
            # that response, so wait for its first request before making the socket blocking.
            poller = select.poll()
            poller.register(self._sock, select.POLLIN)
            poller.poll()
            self._sock.setblocking(True)
            channel = Channel(self._sock.fileno(), self._sock.fileno())
            while True:
                arguments, _ = channel.receive()
                try:
                    request = arguments.pop("do", "")
                    response, body = self._dispatch(request, arguments)
                    channel.send(response, body)
                except (ApiError, InvalidQueryError, TransferError, ValueError, TypeError, KeyError) as error:
                    channel.send({"error": str(error), "code": code_of(error)})

    def _dispatch(self, request: str, arguments: Head) -> tuple[Head, bytes]:
        """Run a request's handler, and return the response's header and body. Raises KeyError if there is none."""
        if self._user and request in OWNERS_ONLY:
            raise ApiError(
                "only the agent's user and root may start or stop transfer jobs; use sudo",
                EXIT_USAGE,
                code=Code.PERMISSION_DENIED,
            )
        if request == "allow":
            return self._allow(**arguments), b""
        if request == "mount":
            from node.copying.bucket_jobs.node_mounts import mounts_of

            return mounts_of(self._context).mount(**arguments), b""
        if request == "read":
            return {}, self._on_loop(self._read(**arguments))
        handlers: dict[str, Any] = {
            "facts": self._describe_bucket,
            "artifacts": self._list_artifacts,
            "order": self._submit_job,
            "end": self._end_job,
            "look": self._poll_job,
            "tell": self._publish_worker_state,
        }
        handler = handlers[request]
        return self._on_loop(handler(**arguments)), b""

    def _on_loop[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the event loop, and block this thread until it returns."""
        return asyncio.run_coroutine_threadsafe(work, self._context.loop).result()

    # --- rate limits ---

    def _allow(self, size: int, url: str) -> Head:
        """Grant bytes within the egress limits. Like mirrors, transfer jobs have a lower priority than replication."""
        throttle = self._context.throttle
        if self._flow is None:
            routing = self._context.routing
            site = site_of_bucket(routing, with_settings(routing, read_location(url)))
            self._flow = Flow("", site.provider, "low", id(self))
        rate = throttle.budgets.slowest(self._flow)
        allowed = throttle.allow(max(1, min(int(size), READ_BYTES_MAX)), self._flow)
        return {"size": allowed, "rate": 0 if rate == UNLIMITED else int(rate)}

    async def _describe_bucket(self, url: str, down: bool, endpoint: str, region: str) -> Head:
        """Return a bucket's settings from the hosts file, and each node's rate limit and price.

        `down` selects a download instead of an upload. `endpoint` and `region` override the hosts file for the rates
        and prices. A rate of 0 means no limit.
        """
        context = self._context
        fleet = context.fleet
        members = context.core.members
        routing = context.routing
        configured = with_settings(routing, read_location(url))
        effective = replace(configured, endpoint=endpoint or configured.endpoint, region=region or configured.region)
        site = site_of_bucket(routing, effective)
        nodes = {}
        for node in sorted({context.node, *fleet.hosts, *members.alive} - set(members.removed)):
            host = fleet.host(node)
            member = members.alive.get(node)
            if member is not None and not host.provider:
                host = replace(host, provider=member.provider)
            budgets = context.throttle.budgets if node == context.node else budgets_of(fleet, node)
            rate = UNLIMITED if down else budgets.slowest(Flow("", site.provider))
            nodes[node] = {
                "alive": node == context.node or member is not None,
                "rate": 0 if rate == UNLIMITED else int(rate),
                "price": price_from(fleet, site, site_of(host)) if down else price(fleet, host, site),
            }
        root_peers = sorted({*fleet.nfs_members(context.node), *members.root_peers()})
        return {"location": asdict(configured), "nodes": nodes, "mates": root_peers, "root": str(context.store.root)}

    # --- artifacts ---

    async def _list_artifacts(self, glob: str) -> Head:
        """Return the next page, which is empty at the end. A directory is listed as its tar archive."""
        rows: list[list[Any]] = []
        self._pages = self._pages or visible_artifacts(self._context, glob)
        while not rows and (page := await anext(self._pages, None)) is not None:
            for listed in page:
                record = as_file(self._context, listed.record)
                holders = sorted(nodes_holding(self._context, record.digest))
                suffix = ".tar" if is_directory_artifact(record) else ""
                size = described(self._context, record)["size"]
                rows.append([called(record.name) + suffix, size, record.digest.hex(), record.name, holders])
        return {"page": rows}

    async def _read(self, record: str, digest: str, offset: int, size: int) -> bytes:
        """Read a range of an artifact. A connection reads only one artifact."""
        if self._reader is None:
            found = [each for each in self._context.manifest.versions(record) if each.digest.hex() == digest]
            if not found:
                raise ApiError(f"{called(record)} was replaced or deleted meanwhile", code=Code.SUPERSEDED)
            if is_shared(found[0]):
                require_plain(found[0])  # raises ApiError, because one host's share is not a whole artifact
            await require_readable(self._context, found[0], self._user)
            self._reader = await open_artifact(self._context, found[0])
        return await read_span(self._reader, (offset, offset + min(size, READ_BYTES_MAX)))

    # --- jobs ---

    async def _submit_job(self, order: Head) -> Head:
        """Submit a transfer job and return its slot. An identical running job is reused."""
        async with _submission_lock:
            return await self._assign_slot(TransferJob.read(order))

    async def _assign_slot(self, job: TransferJob) -> Head:
        """Store a job in a free slot of this node, unless an identical one is running. Hold `_submission_lock`."""
        context = self._context
        statuses = self._statuses()
        running = {slot: status for slot, status in statuses.items() if _is_active(status)}
        for slot, status in running.items():
            if job.does_the_same(status.order):
                return {"place": slot, "new": False}
        own_slots = [f"{context.node}/{number}" for number in range(job_records.JOB_SLOTS)]
        free = [slot for slot in own_slots if slot not in running]
        if not free:
            raise ApiError(
                f"{job_records.JOB_SLOTS} transfer jobs from this node are running; wait for one to finish",
                code=Code.LIMIT_EXCEEDED,
            )
        # Prefer a slot that was never used, and then the one with the oldest job.
        slot = min(free, key=lambda slot: statuses[slot].order.at if slot in statuses else 0)
        submitter = f"{user_name(peer_user(self._sock))}@{context.node}"
        job = replace(job, run=secrets.token_hex(8), who=submitter, at=unix_seconds())
        pages = job_records.pages_of(job.plain())
        if len(pages) > job_records.PAGES_MAX:  # the names for `--retry` do not fit, so the job retries all files
            pages = job_records.pages_of(replace(job, only=()).plain())
        await job_records.write(context, f"{job_records.ORDERS}/{slot}", pages)
        return {"place": slot, "new": True}

    async def _end_job(self, place: str, run: str) -> Head:
        """Mark a job as ended, unless a later job has reused its slot."""
        status = self._status(place)
        if status is not None and status.order.run == run:
            ended = replace(status.order, ended=True, only=())
            await job_records.write(self._context, f"{job_records.ORDERS}/{place}", job_records.pages_of(ended.plain()))
        return {}

    async def _poll_job(self, place: str) -> Head:
        """Return a slot's job, the states of its workers, and the live nodes.

        A job or a state is unreadable if its record has arrived before its pages. The previous poll fills such gaps.
        """
        status = self._status(place)
        previous = self._last_status.get(place)
        if status is None:
            status = previous
        elif previous is not None and status.order.run == previous.order.run:
            status = replace(status, states={**previous.states, **status.states})
        if status is None:
            raise ApiError("the record of this transfer job no longer exists", code=Code.NOT_FOUND)
        self._last_status = {place: status}
        states = {node: state.plain() for node, state in status.states.items()}
        return {"order": status.order.plain(), "states": states, "alive": sorted(status.alive)}

    async def _publish_worker_state(self, place: str, state: Head) -> Head:
        await publish_state(self._context, place, State.read(state))
        return {}

    def _statuses(self) -> dict[str, JobStatus]:
        """Return the status of every readable job in the cluster, by slot."""
        records = self._context.manifest.below(job_records.ORDERS, job_records.ORDERS_MAX)
        statuses = {}
        for name in dict.fromkeys(record.name for record in records):
            slot = name[len(job_records.ORDERS) + 1 :]
            if slot and (status := self._status(slot)) is not None:
                statuses[slot] = status
        return statuses

    def _status(self, slot: str) -> JobStatus | None:
        """Return the status of a slot's job, or None if its record is missing or unreadable."""
        context = self._context
        try:
            job = TransferJob.read(job_records.read(context, f"{job_records.ORDERS}/{slot}"))
        except ValueError:
            return None
        return JobStatus(job, states_of(context, slot, job), {context.node, *context.core.members.alive})


def _is_active(status: JobStatus) -> bool:
    """Whether a job occupies its slot: a worker is running, or the job is new and a live node has yet to report."""
    is_starting = time.time() - status.order.at < ANSWER_SECONDS and bool(status.silent())
    return not status.order.ended and (is_starting or status.is_running())
