"""Keeps one bidirectional WebSocket session per peer, dialled by whichever side can.

The dialler sends its Hello first. The acceptor replies only if it keeps the session, so a rejected session was never up
at either end. If both sides dial at once, the session dialled by the smaller node id wins (`keeps_current`).

A later dial replaces the session, because the peer has lost it or restarted (a new `instance`). A new instance could
also be another machine with a copy of the identity, so the core first probes the old one (`Challenged`).

Each peer's events are ordered: `SessionUp` or `GuestUp`, any number of `Received`, `SessionDown`. They come from this
module's tasks and never from inside `send`, `dial` or `hangup`, so callers are not re-entered.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import aiohttp
from aiohttp import web

from node.base.host.tasks import cancel_and_wait
from node.base.host.unix_time import unix_ms
from node.peers.pki.administration import without_unauthorized
from node.peers.pki.admission import PeerRejectedError
from node.peers.pki.certificates import CertificateFacts, describe
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.tls import IdentityContexts, shown_certificate
from node.peers.sessions.black_holes import BlackHoles
from node.peers.sessions.dialer import (
    FRAME_BYTES_MAX,
    REASON_HEADER,
    ClientSocket,
    DialError,
    Unreached,
    new_client,
    open_socket,
)
from node.peers.sessions.session import (
    CODE_DUPLICATE,
    CODE_REFUSED,
    CODE_STOPPING,
    CODE_TWIN,
    Session,
    SessionFacts,
    SessionLimits,
    WebSocket,
    close_socket,
    ending,
)
from protocol.effects import Report
from protocol.events import Challenged, DialFailed, Event, GuestUp, Received, SessionDown, SessionUp
from protocol.gossip.capabilities import is_too_old, too_old_reason
from protocol.links.tables import forget_oldest
from protocol.messages import Hello, Message
from protocol.swim.incarnation import CLONE_ADVICE
from protocol.values import NodeId
from protocol.wire import codec as wire
from protocol.wire.fields import UnknownMessageError, WireError

RELEASES_MAX = 10_000  # the largest cluster; ephemeral nodes would otherwise accumulate


class _RejectedError(Exception):
    """A new session is rejected. The message goes to the peer and to the log."""

    def __init__(self, code: int, why: str) -> None:
        super().__init__(why)
        self.close_code = code


class _TooOldError(_RejectedError):
    """A peer runs a release before 0.9.0. Such a release logs the reason of a close frame."""

    def __init__(self) -> None:
        super().__init__(CODE_REFUSED, too_old_reason("your agent"))


def keeps_current(current: Session, hello: Hello, *, dialled: bool, own: NodeId, now: float, contest: float) -> bool:
    """Return whether to keep the existing session with a peer and reject a new one. Both ends decide alike.

    If both dialled within `contest` seconds, the smaller node id's dial wins. `dialled`: this node opened the new one.
    """
    if current.hello.instance != hello.instance or dialled == current.dialled or now - current.opened_at > contest:
        return False
    return current.dialled == (own < current.peer)


class Sessions:
    """All sessions of this node. Use it on one event loop, between `start` and `stop`."""

    def __init__(
        self,
        own: NodeId,
        contexts: IdentityContexts,
        *,
        hello: Callable[[], Hello],
        on_event: Callable[[Event], None],
        report: Callable[[Report], None],
        refusals: RefusalLog,
        limits: SessionLimits | None = None,
        behind: Callable[[], bool] = lambda: False,
    ) -> None:
        """`behind` returns whether this node has a backlog of received messages, which pauses all reads."""
        self._own = own
        self._behind = behind
        self._contexts = contexts
        self._hello = hello
        self._on_event = on_event
        self._report = report
        self._refusals = refusals
        self.unreached = Unreached(report)
        self.hangups: dict[NodeId, str] = {}  # why each peer has ended its last session before its first message
        self.black_holes = BlackHoles()
        self.releases: dict[NodeId, str] = {}  # the version that each peer reported in its last Hello
        self._limits = limits or SessionLimits()
        self._client: aiohttp.ClientSession | None = None
        self._beating: asyncio.Task[None] | None = None
        self._sessions: dict[NodeId, Session] = {}
        self._dials: dict[NodeId, asyncio.Task[None]] = {}
        self._greeting: set[WebSocket] = set()  # accepted connections whose Hello has not arrived
        self._challenges: dict[tuple[NodeId, int], asyncio.Future[str]] = {}  # new instances that await the core
        self._open_sessions: set[Session] = set()  # sessions that are up or closing
        self._tasks: set[asyncio.Task[None]] = set()
        self._strikes: dict[NodeId, deque[float]] = {}  # bounded, because only authenticated nodes appear here
        self._banned_until: dict[NodeId, float] = {}
        self._encoded: tuple[Message, bytes] | None = None  # caches the last frame, which gossip sends to every peer
        self.sent_messages = 0
        self._past_sent_bytes = 0
        self._past_received_bytes = 0
        self._stopping = False

    async def start(self) -> None:
        self._client = new_client(self._limits.connect_seconds)
        self._beating = asyncio.create_task(self._beat(), name="heartbeats of sessions")
        self._tasks.add(self._beating)

    async def stop(self) -> None:
        """Send the queued messages, close all sessions, and leave no task or socket behind."""
        self._stopping = True
        for session in self._sessions.values():
            session.finish("the node is stopping", CODE_STOPPING)
        goodbyes = [
            close_socket(greeted, CODE_STOPPING, "the node is stopping", self._limits.close_seconds)
            for greeted in self._greeting
        ]
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limits.flush_seconds + 2 * self._limits.close_seconds):
                await asyncio.gather(*goodbyes, *(session.closed.wait() for session in self._open_sessions))
        tasks = (*self._dials.values(), *self._tasks)
        await cancel_and_wait(*tasks)
        if self._client is not None:
            await self._client.close()

    def ended(self) -> list[str]:
        """Return the names of the background tasks that have ended unexpectedly."""
        beating = self._beating
        return [beating.get_name()] if beating is not None and beating.done() else []

    def dial(self, peer: NodeId, address: str) -> None:
        """Start opening a session, unless one exists or is being opened. Results in `SessionUp` or `DialFailed`."""
        if self._stopping or peer in self._dials or self._current(peer) is not None:
            return
        task = asyncio.create_task(self._dial(peer, address), name=f"dial-{peer}")
        self._dials[peer] = task
        task.add_done_callback(lambda ended: self._dial_ended(peer, ended))

    def send(self, peer: NodeId, message: Message) -> bool:
        """Queue a message. Return False if there is no session, or if its queue is full, which ends it."""
        session = self._current(peer)
        return session is not None and session.send(self._frame(message))

    async def send_waiting(self, peer: NodeId, message: Message) -> bool:
        """Queue a message once the peer has read most of the queue. Return False if the session has ended."""
        session = self._current(peer)
        return session is not None and await session.send_waiting(self._frame(message))

    def hangup(self, peer: NodeId, why: str) -> None:
        """Close a session after its queued messages. `SessionDown` follows."""
        session = self._current(peer)
        if session is not None:
            session.finish(why)

    def admit(self, peer: NodeId, instance: int, refusal: str) -> None:
        """Admit a second process that connects as `peer` (a restart or a clone), or reject it if `refusal` is set."""
        waiting = self._challenges.get((peer, instance))
        if waiting is not None and not waiting.done():
            waiting.set_result(refusal)

    def recheck(self) -> None:
        """End the sessions whose certificates are no longer valid. Call it after a revocation."""
        for session in tuple(self._sessions.values()):
            self._recheck(session)

    def peers(self) -> tuple[NodeId, ...]:
        return tuple(sorted(filter(self._current, self._sessions)))

    def stalled(self) -> list[NodeId]:
        return [peer for peer, session in self._sessions.items() if session.is_stalled()]

    def rtt_ms(self, peer: NodeId) -> float | None:
        """Return the last measured round-trip time, or None."""
        session = self._current(peer)
        return session.rtt_ms if session is not None else None

    def facts(self) -> tuple[SessionFacts, ...]:
        return tuple(self._sessions[peer].facts() for peer in self.peers())

    @property
    def sent_bytes(self) -> int:
        """The message bytes sent over all past and current sessions."""
        return self._past_sent_bytes + sum(session.sent_bytes for session in self._open_sessions)

    @property
    def received_bytes(self) -> int:
        return self._past_received_bytes + sum(session.received_bytes for session in self._open_sessions)

    async def _dial(self, peer: NodeId, address: str) -> None:
        why = reason = ""
        try:
            await self._try_dial(peer, address)
        except _TooOldError:
            del self._dials[peer]
            self._on_event(DialFailed(peer, too_old_reason("its agent")))
        except (DialError, _RejectedError) as error:
            why, reason = str(error), getattr(error, "reason", "")
        except Exception as error:
            why = f"internal error while dialling: {type(error).__name__}: {error}"
            self._report(Report("error", "dial-failed", f"{peer}: {why}"))
        if why and self._current(peer) is None:
            self.unreached.failed(peer, address, why, reason)
            self.hangups.pop(peer, None)
            del self._dials[peer]  # before the event, whose handler may dial again at once
            self._on_event(DialFailed(peer, why))

    def _dial_ended(self, peer: NodeId, ended: asyncio.Task[None]) -> None:
        if self._dials.get(peer) is ended:
            del self._dials[peer]

    async def _try_dial(self, peer: NodeId, address: str) -> None:
        assert self._client is not None, "start first"
        await asyncio.sleep(0)  # report even an immediate failure only after `dial` has returned
        if peer in self.unreached.old_peers:
            await asyncio.sleep(self._limits.old_dial_seconds)
            if self._current(peer) is not None:
                return  # it has been upgraded, and has dialled
        refusal = self._refusal(peer)
        if refusal:
            raise DialError(refusal)
        scope = self._contexts.identity.facts.scope
        connection, certificate = await open_socket(self._client, self._contexts, peer, address, self._limits)
        try:
            hello = await self._greet(connection, peer)
            await self._judge(peer, hello, dialled=True)
            if scope != self._contexts.identity.facts.scope:
                raise DialError("this guest got a new scope during the handshake")
        except BaseException as error:  # close the connection on cancellation too
            code = error.close_code if isinstance(error, _RejectedError) else CODE_REFUSED
            why = str(error) or "the dial was cancelled"
            await close_socket(connection, code, why, self._limits.close_seconds)
            raise
        session = Session(connection, peer, hello, address, certificate, self._limits, dialled=True)
        self._install(session)
        self._tasks.add(task := asyncio.create_task(self._live(session)))
        task.add_done_callback(self._tasks.discard)

    async def _greet(self, connection: ClientSocket, peer: NodeId) -> Hello:
        try:
            async with asyncio.timeout(self._limits.hello_seconds):
                await connection.send_bytes(wire.encode(self._hello()))
                return await self._read_hello(connection, peer)
        except TimeoutError:
            raise DialError(f"{peer} did not answer our hello within {self._limits.hello_seconds:.0f} s") from None
        except (OSError, aiohttp.ClientError) as error:
            raise DialError(f"{peer} disconnected before its hello: {error}") from error

    async def accept(self, request: web.Request, facts: CertificateFacts) -> web.StreamResponse:
        """Serve `GET /v1/session` for an authenticated peer until the session ends."""
        peer = facts.node
        refusal = self._refusal(peer)
        if refusal:
            return web.Response(status=403, text=refusal + "\n", headers={REASON_HEADER: refusal})
        connection: web.WebSocketResponse[Any] = web.WebSocketResponse(
            max_msg_size=FRAME_BYTES_MAX, autoping=False, compress=False, timeout=self._limits.close_seconds
        )
        await connection.prepare(request)
        certificate = shown_certificate(request)
        try:
            hello = await self._welcome(connection, peer)
            await self._judge(peer, hello, dialled=False)
        except _RejectedError as error:
            if not isinstance(error, _TooOldError):
                self._refusals.refused("session", peer, f"no session: {error}")
            await close_socket(connection, error.close_code, str(error), self._limits.close_seconds)
            return connection
        session = Session(connection, peer, hello, request.remote or "", certificate, self._limits, dialled=False)
        session.send(wire.encode(self._hello()))  # must precede the messages that the core sends on `SessionUp`
        self._install(session)
        await self._live(session)
        return connection

    async def _welcome(self, connection: WebSocket, peer: NodeId) -> Hello:
        """Read an incoming peer's Hello. If we are dialling it too and have the smaller id, briefly wait for our
        dial.
        """
        self._greeting.add(connection)
        was_refused = peer in self.unreached.old_peers
        try:
            async with asyncio.timeout(self._limits.hello_seconds):
                hello = await self._read_hello(connection, peer)
            ours = self._dials.get(peer)
            if ours is not None and self._own < peer and not was_refused:
                await asyncio.wait({ours}, timeout=self._limits.yield_seconds)
            return hello
        except _TooOldError:
            if was_refused:
                await asyncio.sleep(self._limits.old_refusal_seconds)
            raise
        except TimeoutError:
            raise _RejectedError(CODE_REFUSED, f"no hello within {self._limits.hello_seconds:.0f} s") from None
        finally:
            self._greeting.discard(connection)

    async def _read_hello(self, connection: WebSocket, peer: NodeId) -> Hello:
        """Read the first frame. Raises _RejectedError unless it is a Hello from `peer` that we can serve."""
        message = await connection.receive()
        while message.type in (aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG):  # pings overtake messages
            message = await connection.receive()
        if message.type is aiohttp.WSMsgType.CLOSE and message.data == CODE_TWIN:
            self._refusals.refused("twin", peer, f"{message.extra}. {CLONE_ADVICE}")  # too long for a close frame
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise _RejectedError(CODE_REFUSED, ending(message))
        try:
            hello = wire.decode(message.data)
        except WireError as error:
            raise _RejectedError(CODE_REFUSED, str(error)) from error
        if not isinstance(hello, Hello):
            raise _RejectedError(CODE_REFUSED, f"the first message must be a Hello, not a {type(hello).__name__}")
        if hello.cluster != self._contexts.identity.cluster:
            raise _RejectedError(CODE_REFUSED, f"the hello is from the foreign cluster {hello.cluster!r}")
        if hello.member.node != peer:
            raise _RejectedError(CODE_REFUSED, f"the hello names {hello.member.node!r}, the certificate {peer!r}")
        self.releases[peer] = hello.release
        forget_oldest(self.releases, RELEASES_MAX)
        if is_too_old(hello.features, hello.release):
            self.unreached.too_old(peer)
            raise _TooOldError
        return hello

    def _refusal(self, peer: NodeId) -> str:
        """Return why no session with this peer may be opened now, or ""."""
        now = time.monotonic()
        if peer == self._own:
            return "that is this node itself: two machines use one name, or the address is our own"
        if self._stopping:
            return "this node is stopping"
        if self._banned_until.get(peer, 0.0) > now:
            return f"too many unreadable messages from {peer}: try again in {self._banned_until[peer] - now:.0f} s"
        return ""

    async def _challenge(self, peer: NodeId, hello: Hello) -> None:
        """If a new process connects as `peer`, probe the connected one. Raise _RejectedError if that is still alive."""
        current, key = self._current(peer), (peer, hello.instance)
        if current is None or current.hello.instance == hello.instance:
            return
        if key in self._challenges:
            raise _RejectedError(CODE_DUPLICATE, "this instance is already connecting")
        answer = self._challenges[key] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(self._limits.challenge_seconds):
                self._on_event(Challenged(peer, hello.incarnation, hello.instance))
                refusal = await answer
        except TimeoutError:
            refusal = ""  # a slow core must not lock a peer out
        finally:
            del self._challenges[key]
        if refusal:
            raise _RejectedError(CODE_TWIN, refusal)

    async def _judge(self, peer: NodeId, hello: Hello, *, dialled: bool) -> None:
        """Raise _RejectedError if the peer is a clone, this node is stopping, or the existing session is kept."""
        await self._challenge(peer, hello)
        if self._stopping:
            raise _RejectedError(CODE_STOPPING, "the node is stopping")
        current, now = self._current(peer), asyncio.get_running_loop().time()
        if current is not None and keeps_current(
            current, hello, dialled=dialled, own=self._own, now=now, contest=self._limits.contest_seconds
        ):
            raise _RejectedError(CODE_DUPLICATE, f"both sides dialled, and {min(self._own, peer)}'s session is kept")

    def _install(self, session: Session) -> None:
        """Make this the session with its peer. The session that it replaces gets its `SessionDown` first."""
        old = self._sessions.get(session.peer)
        if old is not None:
            old.end("replaced by a new session", CODE_DUPLICATE)
            self._down(old)
        ours = self._dials.get(session.peer)
        if ours is not None and not session.dialled and session.peer < self._own:
            ours.cancel()  # the peer would reject it
        self._sessions[session.peer] = session
        self.unreached.reached(session.peer)
        self._open_sessions.add(session)
        session.ping()
        try:
            peer, hello, scope = session.peer, session.hello, describe(session.certificate or b"").scope
            self._on_event(GuestUp(peer, hello, scope, unix_ms()) if scope else SessionUp(peer, hello))
        except Exception as error:  # do not leave it without a reader and writer: `_live` closes it and emits the event
            session.end(f"internal error at session start: {type(error).__name__}: {error}")
            self._report_fault(session)

    async def _live(self, session: Session) -> None:
        """Serve a session until it ends, then emit `SessionDown` and close it."""
        reader = asyncio.create_task(session.read(self._on_frame, self._behind))
        writer = asyncio.create_task(session.write())
        try:
            await session.over.wait()
        finally:
            session.end("this node is stopping", CODE_STOPPING)  # has an effect only if this task was cancelled
            for task in (reader, writer):
                task.cancel()
            problems = await asyncio.gather(reader, writer, return_exceptions=True)
            for problem in problems:
                if isinstance(problem, Exception):
                    self._report_fault(session)
            if session.faulty:
                self._strike(session.peer, session.why)
            self._down(session)
            try:
                await session.close()
            finally:
                self._open_sessions.discard(session)
                self._past_sent_bytes += session.sent_bytes
                self._past_received_bytes += session.received_bytes

    def _report_fault(self, session: Session) -> None:
        self._report(Report("error", "session-failed", f"session with {session.peer}: {session.why}"))

    def _down(self, session: Session) -> None:
        if self._sessions.get(session.peer) is session:
            del self._sessions[session.peer]
            if session.hangup and not session.received_bytes:
                self.hangups[session.peer] = session.hangup
            self._on_event(SessionDown(session.peer, session.why))

    def _on_frame(self, session: Session, frame: bytes) -> None:
        if session.why:
            return  # nothing may be received after `SessionDown`
        self.hangups.pop(session.peer, None)
        try:
            message = wire.decode(frame)
            if isinstance(message, Hello):
                raise WireError("a second Hello")
        except UnknownMessageError as error:
            self._refusals.refused("unknown-message", session.peer, str(error))
        except WireError as error:
            session.faulty = True
            session.end(f"unreadable message: {error}", CODE_REFUSED)
        else:
            self._on_event(Received(session.peer, self._permitted(session, message)))

    def _permitted(self, session: Session, message: Message) -> Message:
        """Drop the revocations and removals that an ephemeral peer may have made up."""
        if not describe(session.certificate or b"").ephemeral:
            return message
        permitted = without_unauthorized(self._contexts, message)
        if permitted is not message:
            why = "ignored a revocation or removal that no persistent node has signed"
            self._refusals.refused("administration", session.peer, why)
        return permitted

    def _strike(self, peer: NodeId, why: str) -> None:
        self._refusals.refused("wire", peer, why)
        now = time.monotonic()
        strikes = self._strikes.setdefault(peer, deque(maxlen=self._limits.strikes_max))
        strikes.append(now)
        if len(strikes) == self._limits.strikes_max and now - strikes[0] <= self._limits.strike_seconds:
            strikes.clear()
            self._banned_until[peer] = now + self._limits.banned_seconds
            why = f"{peer} sent several unreadable messages: no session for {self._limits.banned_seconds:.0f} s"
            self._report(Report("warning", "peer-banned", why))

    async def _beat(self) -> None:
        """Ping every session periodically, and end those that are silent or have an invalid certificate."""
        loop, every = asyncio.get_running_loop(), self._limits.heartbeat_seconds
        due = loop.time() + every
        while True:
            await asyncio.sleep(max(0.0, due - loop.time()))
            # If this event loop was stalled, the peers' messages are still unread, so check silence next time.
            late, due = loop.time() - due > every / 2, loop.time() + every
            for session in tuple(self._sessions.values()):
                silent = loop.time() - session.heard_at
                if silent > self._limits.silent_seconds and not late:
                    session.end(f"the peer was silent for {silent:.0f} s")
                self._recheck(session)
                session.ping()

    def _recheck(self, session: Session) -> None:
        try:
            self._contexts.check(session.certificate, expected_node=session.peer)
        except PeerRejectedError as refusal:
            self._refusals.refused(refusal.reason, session.peer, refusal.message)
            session.end(refusal.message, CODE_REFUSED)

    def _current(self, peer: NodeId) -> Session | None:
        session = self._sessions.get(peer)
        return session if session is not None and not session.why else None

    def _frame(self, message: Message) -> bytes:
        """Encode and count a message that is about to be queued."""
        self.sent_messages += 1
        if self._encoded is None or self._encoded[0] is not message:
            self._encoded = (message, wire.encode(message))
        return self._encoded[1]
