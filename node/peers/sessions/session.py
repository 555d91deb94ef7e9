"""One WebSocket session between two authenticated nodes: its send queue, pings and shutdown.

A reader task and a writer task serve it. Either calls `end` on failure. This module emits no events.
"""

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import aiohttp
from aiohttp import web

from node.base.host.unix_time import unix_ms
from node.peers.content.tls_socket import expect_acknowledged
from node.peers.pki.tls import extra_info
from protocol.messages import Hello
from protocol.values import NodeId

WebSocket = web.WebSocketResponse[Any] | aiohttp.ClientWebSocketResponse[Any]

PING = struct.Struct(">Q")  # the ping's sequence number
CLOCK = struct.Struct(">8sq")  # a ping and the Unix milliseconds of its answer
CODE_STOPPING = 1001  # RFC 6455 section 7.4: going away
CODE_HANGUP = 4000  # 4000 and up are for applications
CODE_REFUSED = 4001
CODE_DUPLICATE = 4002
CODE_TWIN = 4003
REASON_BYTES_MAX = 120  # RFC 6455 section 5.5: a control frame holds 125 bytes, two are the code
POLL_SECONDS = 0.005  # between checks whether this node or its peer has caught up
LATE_PONG_SECONDS = 3.0  # longer than a usual round trip, and shorter than a heartbeat
READS_BEFORE_YIELD = 32  # messages read before other tasks run, so that one peer cannot starve them


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """The size and time limits of a session."""

    connect_seconds: float = 10.0  # TCP, TLS and the upgrade: four round trips, with two packets lost
    hello_seconds: float = 10.0  # one frame, from a peer that may be busy
    heartbeat_seconds: float = 10.0  # 0.1 kB each way, which keeps NAT mappings alive
    unacknowledged_seconds: float = 20.0  # TCP_USER_TIMEOUT: two heartbeats
    silent_seconds: float = 45.0  # a full message at 100 kB/s takes 40 s, and pings queue behind it
    stall_seconds: float = 45.0  # the same bound for the sender
    close_seconds: float = 2.0  # for the last frames and the close handshake
    flush_seconds: float = 5.0  # for the queued messages at a hangup
    queue_messages_max: int = 4_096  # a burst of commits; a slower peer is dropped and resynchronizes
    queue_bytes_max: int = 64 << 20  # sixteen full messages; all queues share one encoding of a gossip message
    waiting_bytes: int = 1 << 20  # snapshot sync pauses above this, so that gossip is not stuck behind it
    window_bytes: int = 512 << 10  # snapshot bytes that the peer has not read; the kernels would buffer seconds' worth
    strikes_max: int = 3  # unreadable messages within `strike_seconds` that ban a peer for `banned_seconds`
    strike_seconds: float = 60.0
    banned_seconds: float = 60.0
    contest_seconds: float = 25.0  # longer than any dial; a later dial means that the peer lost the session
    challenge_seconds: float = 12.0  # the core probes the old instance for 1 s, or up to 9 s under load
    # While other members report a refused old agent as alive, both sides dial again as soon as a dial has failed.
    old_dial_seconds: float = 30.0  # the wait before each further dial of it; each adds two lines to its log
    old_refusal_seconds: float = 5.0  # the wait before each further refusal; shorter than its `hello_seconds`
    yield_seconds: float = 3.0  # how long an incoming dial waits for this node's own, if that one would win


@dataclass(frozen=True, slots=True)
class SessionFacts:
    """A session's statistics, for `peers`, `status` and the metrics."""

    peer: NodeId
    address: str
    dialled: bool
    seconds: float
    rtt_ms: float | None
    clock_lead_ms: int | None  # of the peer; None until it has stated its time
    queued_bytes: int
    sent_bytes: int
    received_bytes: int


class Session:
    """An open WebSocket to a peer, after both sides have sent their Hello. `dialled`: this node opened it."""

    def __init__(
        self,
        socket: WebSocket,
        peer: NodeId,
        hello: Hello,
        address: str,
        certificate: bytes | None,
        limits: SessionLimits,
        *,
        dialled: bool,
    ) -> None:
        self.peer = peer
        self.hello = hello
        self.dialled = dialled
        self.address = address
        self.certificate = certificate
        self.why = ""  # why it ended; empty while it is up
        self.hangup = ""  # the reason, if the peer has ended it on purpose
        self.faulty = False  # it ended because the peer sent something invalid
        self.over = asyncio.Event()
        self.closed = asyncio.Event()
        self.rtt_ms: float | None = None
        self._clock_lead_ms: int | None = None
        self.sent_bytes = 0
        self.received_bytes = 0
        self._socket = socket
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self.opened_at = self.heard_at = self._loop.time()
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._ping: bytes | None = None
        self._pong: bytes | None = None
        self._ping_number = 0
        self._pinged_at = 0.0
        self._pinged_wall_ms = 0
        self._answered = 0  # the number of the last answered ping
        self._unread_bytes = 0  # bytes sent by `send_waiting` since the peer last caught up
        self._wake = asyncio.Event()
        self._drained = asyncio.Event()
        self._finishing = ""
        self._code = CODE_HANGUP
        if raw := extra_info(socket, "socket"):
            expect_acknowledged(raw, limits.unacknowledged_seconds)

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False if the session has ended. A full queue ends it."""
        if self.why or self._finishing:
            return False
        if len(self._queue) >= self._limits.queue_messages_max or self._queued_bytes >= self._limits.queue_bytes_max:
            self.end(f"the peer is too slow: {len(self._queue)} messages of {self._queued_bytes} bytes were waiting")
            return False
        self._queue.append(frame)
        self._queued_bytes += len(frame)
        self._wake.set()
        return True

    async def send_waiting(self, frame: bytes) -> bool:
        """Queue a frame once most of the queue is sent. Return False if the session has ended."""
        while not self.why and self._queued_bytes > self._limits.waiting_bytes:
            self._drained.clear()
            await self._drained.wait()
        if self._unread_bytes > self._limits.window_bytes:
            self._unread_bytes = 0
            await self._read_by_peer()
        self._unread_bytes += len(frame)
        return self.send(frame)

    async def _read_by_peer(self) -> None:
        """Wait until the peer has read all queued frames, so that later requests do not wait behind kernel buffers."""
        gone = self.sent_bytes + self._queued_bytes
        while self.sent_bytes < gone and not self.why:  # noqa: ASYNC110 - cheaper than an event per frame
            await asyncio.sleep(POLL_SECONDS)
        self.ping()
        number = self._ping_number
        while self._answered < number and not self.why:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def ping(self) -> None:
        self._ping_number += 1
        self._ping = PING.pack(self._ping_number)
        self._wake.set()

    def is_stalled(self) -> bool:
        return self._answered < self._ping_number and self._loop.time() - self._pinged_at > LATE_PONG_SECONDS

    async def write(self) -> None:
        """Send queued frames until the session ends. Pings and pongs go first."""
        try:
            while True:
                if not self._pending():
                    if self._finishing:
                        self.end(self._finishing)
                    self._wake.clear()
                    await self._wake.wait()
                    continue
                async with asyncio.timeout(self._limits.stall_seconds):
                    await self._write_next()
        except TimeoutError:
            self.end(f"the peer read nothing for {self._limits.stall_seconds:.0f} s")
        except (OSError, aiohttp.ClientError, RuntimeError) as error:
            # Wait a second, because the reader often receives the peer's own reason for closing.
            self._loop.call_later(1.0, self.end, f"the connection broke: {error}")

    def _pending(self) -> bool:
        return bool(self._queue) or self._ping is not None or self._pong is not None

    async def _write_next(self) -> None:
        if self._pong is not None:
            pong, self._pong = self._pong, None
            await self._socket.pong(pong)
            await self._socket.pong(CLOCK.pack(pong, unix_ms()))  # RFC 6455, section 5.5.3, allows further pongs
        elif self._ping is not None:
            ping, self._ping = self._ping, None
            self._pinged_at = self._loop.time()
            self._pinged_wall_ms = unix_ms()
            await self._socket.ping(ping)
        else:
            frame = self._queue.popleft()
            await self._socket.send_bytes(frame)
            self._queued_bytes -= len(frame)
            self.sent_bytes += len(frame)
            if self._queued_bytes <= self._limits.waiting_bytes:
                self._drained.set()

    async def read(self, on_frame: Callable[[Session, bytes], None], behind: Callable[[], bool]) -> None:
        """Pass every frame to `on_frame` until the session ends. Pause while `behind()` reports a local backlog."""
        taken = 0
        try:
            while not self.why:
                self._take(await self._socket.receive(), on_frame)
                while behind() and not self.why:  # noqa: ASYNC110 - no event signals that the disk has caught up
                    await asyncio.sleep(POLL_SECONDS)
                taken += 1
                if taken % READS_BEFORE_YIELD == 0:
                    await asyncio.sleep(0)
        except Exception as error:  # a bug in this node; the peer may dial again
            self.end(f"internal error while handling a message: {type(error).__name__}: {error}")
            raise

    def _take(self, message: aiohttp.WSMessage, on_frame: Callable[[Session, bytes], None]) -> None:
        self.heard_at = self._loop.time()
        if message.type is aiohttp.WSMsgType.BINARY:
            self.received_bytes += len(message.data)
            on_frame(self, message.data)
        elif message.type is aiohttp.WSMsgType.PING:
            self._pong = bytes(message.data)
            self._wake.set()
        elif message.type is aiohttp.WSMsgType.PONG:
            size_bytes = len(message.data)
            if size_bytes == PING.size:
                (number,) = PING.unpack(message.data)
                self._answered = max(self._answered, number)
                if number == self._ping_number:
                    self.rtt_ms = (self.heard_at - self._pinged_at) * 1000
            if size_bytes == CLOCK.size:
                self._compare_clocks(*CLOCK.unpack(message.data))
        else:
            self._ended_by(message)

    def _compare_clocks(self, ping: bytes, peer_ms: int) -> None:
        """Note how far the peer's time is outside the ping's round trip, so that a delay is no wrong clock."""
        if ping == PING.pack(self._ping_number):
            ahead_ms = max(0, peer_ms - unix_ms())
            behind_ms = max(0, self._pinged_wall_ms - peer_ms)
            self._clock_lead_ms = ahead_ms - behind_ms

    def _ended_by(self, message: aiohttp.WSMessage) -> None:
        if message.type is aiohttp.WSMsgType.TEXT or isinstance(message.data, aiohttp.WebSocketError):
            self.faulty = True
        if message.type is aiohttp.WSMsgType.CLOSE and message.data == CODE_HANGUP:
            self.hangup = message.extra or ""
        self.end(ending(message))

    def end(self, why: str, code: int = CODE_HANGUP) -> None:
        """End the session now. Only the first reason is kept."""
        if self.why:
            return
        self.why, self._code = why, code
        self.over.set()
        self._drained.set()

    def finish(self, why: str, code: int = CODE_HANGUP) -> None:
        """End the session once the queue is sent, or after `flush_seconds`."""
        self._finishing, self._code = why, code
        self._wake.set()
        self._loop.call_later(self._limits.flush_seconds, self.end, why, code)

    async def close(self) -> None:
        """Close the connection. The reader and the writer must have ended."""
        try:
            await close_socket(self._socket, self._code, self.why, self._limits.close_seconds)
        finally:
            self._queue.clear()
            self.closed.set()

    def facts(self) -> SessionFacts:
        return SessionFacts(
            peer=self.peer,
            address=self.address,
            dialled=self.dialled,
            seconds=self._loop.time() - self.opened_at,
            rtt_ms=self.rtt_ms,
            clock_lead_ms=self._clock_lead_ms,
            queued_bytes=self._queued_bytes,
            sent_bytes=self.sent_bytes,
            received_bytes=self.received_bytes,
        )


async def close_socket(connection: WebSocket, code: int, why: str, seconds: float) -> None:
    """Send a close frame with the reason and close the connection, within `seconds`."""
    reason = why.encode()[:REASON_BYTES_MAX].decode(errors="ignore").encode()
    with suppress(TimeoutError, OSError, aiohttp.ClientError, RuntimeError):
        async with asyncio.timeout(seconds):
            await connection.close(code=code, message=reason)


def ending(message: aiohttp.WSMessage) -> str:
    """Return why a connection ended, given its last message."""
    if message.type is aiohttp.WSMsgType.CLOSE:
        return f"the peer closed it: {message.extra or 'code ' + str(message.data)}"
    if message.type is aiohttp.WSMsgType.TEXT:
        return "the peer sent text instead of a binary frame"
    if message.type is aiohttp.WSMsgType.ERROR:
        return f"the connection broke: {message.data}"
    return "the connection was lost"
