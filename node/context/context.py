"""The state that all parts of an agent share: the core and its event queue, the clock, threads, tasks and services.

`Agent` builds the services in dependency order. Each part receives an `AgentContext` and does not import `Agent`.

An exception in the core restarts the agent from disk, because the core's state may be half updated.
"""

import asyncio
import logging
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import IntEnum, auto
from pathlib import Path
from typing import Any
from weakref import WeakSet

from node.context.administration import authorize
from node.context.event_log import EventLog
from node.context.group_commit import GroupCommitter
from node.context.manifest_health import ManifestHealth
from node.context.store_monitor import StoreMonitor
from node.context.wal_index import PendingEntries
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.wall_clock import SteadyClock
from node.peers.content.breakers import CircuitBreakers
from node.peers.content.server import BulkServer
from node.peers.content.throttle import Throttle
from node.peers.content.transfers import Transfers
from node.peers.pki.identity import Identity
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.renewal import RenewalFailedError, renew_certificate
from node.peers.pki.rotation import known_authorities, renewed_name
from node.peers.pki.tls import IdentityContexts
from node.peers.pki.tokens import TOKENS_FILE, TokenStore
from node.peers.sessions.listener import Listener
from node.peers.sessions.sessions import Sessions
from node.peers.transports.relay_server import RelayServer
from protocol import effects as f
from protocol import events as e
from protocol.core import NodeCore
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, code_in, reason_of
from protocol.fleet import RESERVED_KIND, Fleet, Host, Routing
from protocol.gossip.removed_nodes import exposed_until, is_administrative
from protocol.values import Digest, NodeId, Record
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskSpace, DiskState
from storage.blobstore.quotas import QuotaLayer
from storage.blobstore.spare_space import SpareSpace
from storage.blobstore.store import Health, Store
from storage.errors import StoreError
from storage.manifest.manifest import Manifest, ManifestFailedError
from storage.wal.log import Wal

DISK_THREADS = 4  # for concurrent publishing, reserving and ingesting; they wait for the disk, not the CPU
DISK_ERRORS = (StoreError, ManifestFailedError, sqlite3.Error, OSError)  # disk errors, which may be transient
AGAIN_SECONDS = 10.0  # before a task is restarted after such an error
TICK_SECONDS_MAX = 60.0  # the core ticks every second; a minute without a tick is a hang, not load
INTERNAL_ERROR = Reason(
    Code.INTERNAL_ERROR,
    "the agent is restarting after an internal error; its log has the traceback. Try again in a moment",
)

ReportSink = Callable[[Report], None]


class Stage(IntEnum):
    """The last part that `Agent.start` has built. A start that fails leaves the later parts missing."""

    NOTHING = auto()
    MANIFEST = auto()
    WAL = auto()
    BLOBSTORE = auto()
    RECOVERED = auto()  # the root has no leftovers of a crash
    CORE = auto()  # with the group committer and the ingestor
    TRANSFERS = auto()
    SESSIONS = auto()
    LISTENER = auto()
    REPLICAS = auto()  # the notes of the assembled files and directories are loaded


class AgentContext:
    """The base class of `Agent`. The attributes that are only declared here exist once `Agent.start` has built them."""

    manifest: Manifest
    store: Store
    store_monitor: StoreMonitor
    wal: Wal
    pending: PendingEntries
    space: DiskSpace
    spare_space: SpareSpace
    held_bytes: int
    unlinked_bytes = 0  # all replicas that were deleted since the start
    overcounted_bytes = 0  # the last count of `held_bytes` may be this much too high
    blobstore: BlobStore
    core: NodeCore
    committer: GroupCommitter
    ingestor: Ingestor
    throttle: Throttle
    bulk: BulkServer
    transfers: Transfers
    relay_server: RelayServer
    sessions: Sessions
    listener: Listener
    perform: Callable[[f.Effect], None]

    def __init__(
        self, directory: Path, identity: Identity, fleet: Fleet, env: Mapping[str, str], report: ReportSink
    ) -> None:
        self.stage = Stage.NOTHING
        self.directory = directory
        self.node = identity.node
        self.env = env
        self.fleet = fleet
        self.tunnel_routes: dict[NodeId, str] = {}  # the peers that this node dials through an SSH tunnel
        self.loop = asyncio.get_running_loop()
        self.event_log = EventLog(report)
        self.report = self.event_log.report
        self.manifest_health = ManifestHealth(directory, self.report)
        self.token_store = TokenStore(identity.folder / TOKENS_FILE)
        self.started = time.monotonic()
        self.clock = SteadyClock()
        self.revocations: dict[str, int] = {}
        self.exposures: dict[str, int] = {}  # see `node.peers.pki.token_entries`
        self.contexts = IdentityContexts(identity, clock=time.time, revocations=self.revocations)
        self.refusals = RefusalLog(self.report_from_thread, clock=time.monotonic)
        self.threads = ThreadPoolExecutor(DISK_THREADS, thread_name_prefix="disk")
        self.breakers = CircuitBreakers()
        self.backup_uploads: list[Collection[Digest]] = []  # the content of each snapshot on its way to a backup
        self.flushed_streams: set[str] = set()  # the streams of runs that wait for the upload of their last save
        self.file_layer = QuotaLayer()
        self.damaged = 0  # files quarantined in this run
        self.exit_report: f.Exit | None = None
        self.exited = asyncio.Event()
        self.halted = NO_REASON  # why the state in memory is no longer trusted; see `halt`
        self.has_halted = asyncio.Event()
        self.answers: dict[int, asyncio.Future[f.Answer]] = {}
        self.ticked = self.started
        self._requests = 0
        self._events: deque[e.Event] = deque()
        self._handling = False
        self.unlinking: WeakSet[asyncio.Task[Any]] = WeakSet()  # they may be moving files into the trash
        self._tasks: set[asyncio.Task[Any]] = set()
        self._dead: list[str] = []  # the names of permanent tasks that have ended

    @property
    def host(self) -> Host:
        """This node's entry in the hosts file, with the settings of its machine and its environment."""
        return self.fleet.host(self.node)

    @property
    def routing(self) -> Routing:
        """The replication settings that apply to this node."""
        return self.fleet.routing_for(self.node)

    # --- events and answers ---

    def now_ms(self) -> int:
        """Return milliseconds since 1970. The value advances monotonically, so clock jumps move no deadline."""
        return self.clock.now_ms()

    def ms_after(self, seconds: float) -> int:
        """Return the value that `now_ms` will have after some time."""
        return self.now_ms() + int(seconds * 1000)

    def post(self, event: e.Event) -> None:
        """Pass an event to the protocol state machine and perform the I/O it requests. Nested events are queued."""
        if self.halted:
            self.answer(f.Answer(getattr(event, "request", 0), self.halted))
            return
        if isinstance(event, e.Declare) and is_administrative(event.name):
            authorized = authorize(self.contexts.identity, self.core.ctx, event, self.now_ms())
            if isinstance(authorized, Reason):
                self.perform(f.Answer(event.request, authorized))
                return
            event = authorized
        self._events.append(event)
        if self._handling:
            return
        self._handling = True
        try:
            while self._events:
                self._handle(self._events.popleft())
        finally:
            self._handling = False

    def _handle(self, event: e.Event) -> None:
        """Handle one event. An exception may leave the protocol state half updated, so it halts the agent."""
        if isinstance(event, e.SessionUp):
            self.breakers.on_sign_of_life(event.peer)
        try:
            effects = self.core.handle(event, self.now_ms())
        except Exception as error:
            why = INTERNAL_ERROR
            if isinstance(error, sqlite3.Error):
                self.manifest_health.failed(error, time.monotonic())
                why = Reason(Code.IO_ERROR, f"the disk of this node cannot be read: {error}; check it, then try again")
            self._fault(f"the protocol core failed to handle the event {type(event).__name__}", error)
            self.halt(why)
            return
        if isinstance(event, e.Timer):
            self.ticked = time.monotonic()
        for effect in effects:
            try:
                self.perform(effect)
            except Exception as error:
                self._fault(f"the effect {type(effect).__name__} was not performed", error)
                self.halt(INTERNAL_ERROR)
            if self.halted:
                return

    def halt(self, why: Reason) -> None:
        """Stop the protocol state machine and fail all pending requests with `why`. The agent then restarts.

        No further event is handled, so the I/O that a failed event had queued is never performed.
        """
        if self.halted:
            return
        self.halted = why
        self._events.clear()
        for task in self._tasks:  # some of them delete files based on the core's state
            task.cancel()
        self.has_halted.set()
        for request in list(self.answers):
            self.answer(f.Answer(request, why))

    def answer(self, answer: f.Answer) -> None:
        """Complete a request, unless its caller no longer waits."""
        future = self.answers.pop(answer.request, None)
        if future is not None and not future.done():
            future.set_result(answer)

    def _fault(self, what: str, problem: BaseException) -> None:
        self.report(Report("error", "fault", f"{what}: {type(problem).__name__}: {problem}"))
        logging.getLogger("spore").error("traceback: %s", what, exc_info=problem)

    def call_from_thread(self, callback: Callable[..., object], *arguments: object) -> None:
        """Have the event loop make a call, unless the loop has closed."""
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(callback, *arguments)

    def post_from_thread(self, event: e.Event) -> None:
        self.call_from_thread(self.post, event)

    def report_from_thread(self, report: Report) -> None:
        self.call_from_thread(self.report, report)

    def request(self) -> tuple[int, asyncio.Future[f.Answer]]:
        """Allocate a request number, and the future that receives the protocol core's answer to that request."""
        self._requests += 1
        future: asyncio.Future[f.Answer] = self.loop.create_future()
        self.answers[self._requests] = future
        return self._requests, future

    async def ask(self, event: Callable[[int], e.Event]) -> f.Answer:
        """Post the event that `event(request_number)` builds, and wait for the core's answer."""
        number, future = self.request()
        self.post(event(number))
        try:
            return await future
        finally:
            self.forget(number)

    async def want(self, record: Record) -> Reason:
        """Fetch content that is not stored here into staging. Returns why that failed, or `NO_REASON`."""
        ctx = self.core.ctx
        was_listed = bool(ctx.places(record.digest))
        why = (await self.ask(lambda number: e.Want(number, record))).error
        # A replica that arrives meanwhile consumes the staging files, which fails the download.
        has_arrived = not was_listed and (ctx.is_naming(record) or ctx.places(record.digest))
        return NO_REASON if has_arrived else why

    def forget(self, request: int) -> None:
        """Cancel a request whose caller no longer waits for the answer."""
        if self.answers.pop(request, None) is not None:
            self.post(e.Cancel(request))

    # --- the store ---

    def store_trouble(self) -> Reason:
        """Return why the store is unusable according to the latest probe, or "" if it is healthy. Never blocks."""
        return self._trouble(self.store_monitor.health())

    async def probe_store(self, seconds: float) -> Reason:
        """Probe the storage and return why it is unusable, or "". Takes at most `seconds`, even on a hung mount."""
        return self._trouble(await self.store_monitor.probe(seconds))

    def _trouble(self, health: Health) -> Reason:
        return self.halted or Reason(code_in(health.trouble, Code.STORE_UNAVAILABLE), health.trouble)

    async def space_state(self) -> DiskState:
        """Measure the disk space, or return the last known figures if the root hangs."""
        state = await self.store_monitor.unless_hanging(lambda: asyncio.to_thread(self.space.state), None)
        return state or self.last_space_state()

    def last_space_state(self) -> DiskState:
        """Return the last known disk usage, for when the storage cannot be measured."""
        own, routing = self.core.members.own, self.core.ctx.routing
        return DiskState(
            accepting=False,
            local=self.core.acceptance.space,
            used_percent=100.0 * own.used_bytes / max(1, own.capacity_bytes),
            cap_percent=routing.disk_cap_percent,
            capacity_bytes=own.capacity_bytes,
            used_bytes=own.used_bytes,
            reserved_bytes=0,
            held_bytes=self.held_bytes,
            max_bytes=routing.max_bytes,
            trouble=self.store_trouble(),
        )

    # --- threads and tasks ---

    def healthy(self) -> bool:
        """Whether the protocol timer still fires and all background tasks run. The systemd watchdog depends on this."""
        return time.monotonic() - self.ticked < TICK_SECONDS_MAX and not self.not_running()

    def not_running(self) -> list[str]:
        """List the background tasks that should run forever but have ended, so that this does not go unnoticed."""
        return [*self._dead, *self.ingestor.ended(), *self.sessions.ended(), *self.listener.ended()]

    async def in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        return await self.loop.run_in_executor(self.threads, function, *arguments)

    def close_later(self, close: Callable[[], None]) -> None:
        """Close a file below the root on a thread: on a stalled mount even close(2) blocks."""
        self.spawn(asyncio.to_thread(close))

    async def persist(self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        """Run `work`, and restart it after each disk error. Any other exception propagates."""
        while True:
            try:
                await work(*arguments)
                return
            except DISK_ERRORS as error:
                why = f"{work.__name__} failed ({error}) and is restarted in {AGAIN_SECONDS:g} s"
                self.report(Report("warning", "tried_again", why))
            await asyncio.sleep(AGAIN_SECONDS)

    def spawn(self, work: Coroutine[Any, Any, object], permanent: str = "") -> asyncio.Task[Any]:
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(lambda ended: self._ended(ended, permanent))
        return task

    def spawn_persistent(
        self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object, permanent: str = ""
    ) -> asyncio.Task[Any]:
        """Spawn a task that is restarted after each disk error."""
        return self.spawn(self.persist(work, *arguments), permanent)

    def _ended(self, task: asyncio.Task[Any], permanent: str) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        problem = task.exception()
        if problem is not None:
            self._fault(f"{permanent or 'a task of the agent'} failed", problem)
        if permanent:
            self._dead.append(permanent)

    # --- peers ---

    def on_wrong_bytes(self, peer: str, digest: bytes, message: str) -> None:
        self.report_from_thread(Report("error", "wrong_bytes", f"{peer}: {message} ({digest.hex()[:12]})"))

    def address_of(self, peer: NodeId) -> str | None:
        """Return a peer's address: its SSH tunnel, the one that it announces, or else the one in the hosts file."""
        member = self.core.members.alive.get(peer)
        return self.tunnel_routes.get(peer) or (member.address if member else "") or self.fleet.host(peer).dial_address

    async def renew(self) -> Reason:
        """Renew this node's TLS certificate, and return the error or "". Open connections keep the old one."""
        known = [
            (name, self.tunnel_routes.get(name, host.dial_address))
            for name, host in sorted(self.fleet.hosts.items())
            if host.issuer and host.dial_address and name != self.node
        ]
        try:
            marked = self.host.issuer
            identity = await self.in_thread(
                lambda: renew_certificate(self.contexts, known, now=time.time(), marked=marked)
            )
        except RenewalFailedError as error:
            self.report(Report("error", "not_renewed", str(error)))
            return reason_of(error)
        self.report(Report("info", "renewed", f"the certificate was renewed: {identity.facts}"))
        self.post(e.Declare(0, renewed_name(self.node), (("authorities", known_authorities(identity)),)))
        return NO_REASON

    async def load_revocations(self) -> None:
        """Load the list of revoked nodes from the manifest. TLS consults it at every handshake."""
        prefix = f"{RESERVED_KIND}/revoked/"
        async for page in self.manifest.queries.all_artifacts(prefix + "*"):
            for listed in page:
                since = dict(listed.record.meta).get("since")
                if isinstance(since, int):
                    node = listed.record.name.removeprefix(prefix)
                    self.revocations[node], self.exposures[node] = since, exposed_until(listed.record)
        if self.stage >= Stage.SESSIONS:
            self.sessions.recheck()
