"""The client side of the bulk protocol: a pool of connections to peers, and cancellation of their requests."""

import json
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from node.base.host.tcp import connect
from node.peers.content.breakers import P2P_HTTP, CircuitBreakers
from node.peers.content.http1 import BULK_ALPN, MESSAGE_BYTES_MAX, BadHeadError, Head, read_head, request_head
from node.peers.content.round_trips import RoundTrips
from node.peers.content.speeds import Speeds
from node.peers.content.stream import Stream, StreamBrokenError, Timeouts, sentence_of
from node.peers.content.tls_socket import TlsSocket
from node.peers.pki.admission import explain_handshake_error
from node.peers.pki.tls import IdentityContexts
from protocol.errors import Code
from protocol.links.parallelism import connections_for
from protocol.values import NodeId

CONNECT_SECONDS = 5.0  # three SYNs; membership decides whether a silent host is down
KEPT_PER_PEER_MAX = 12  # as many as one download uses; dialling again costs two round trips
KEPT_MAX = 64  # idle connections to all peers together
KEPT_SECONDS_SPARE = 5.0  # an idle connection is not reused this close to the peer's idle timeout


_ADDRESS = re.compile(r"\[?([^\[\]]+)\]?:(\d{1,5})")


class TransferCancelledError(StreamBrokenError):
    """The transfer was cancelled locally."""

    code = Code.CANCELLED


class UnreachableError(StreamBrokenError):
    """No connection to the peer could be established, so no request was sent."""

    code = Code.PEER_UNREACHABLE


class HandshakeError(StreamBrokenError):
    """The peer has closed a new connection or has failed its TLS handshake, so no request was sent."""


class CircuitOpenError(UnreachableError):
    """The peer's circuit breaker is open, so no connection was attempted."""


class Abortable(Protocol):
    """A connection or subprocess that a job can abort."""

    def abort(self) -> None:
        """Abort the connection or subprocess. Any thread may call this."""


class Job:
    """The connections and subprocesses of one transfer. `cancel`, from any thread, aborts them all at once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._streams: set[Abortable] = set()
        self.why = ""  # set once, by `cancel`

    @property
    def cancelled(self) -> bool:
        return bool(self.why)

    def cancel(self, why: str) -> None:
        with self._lock:
            self.why = self.why or why
            for stream in self._streams:
                stream.abort()

    def adopt(self, stream: Abortable) -> None:
        with self._lock:
            self._streams.add(stream)
        self.raise_if_cancelled()

    def release(self, stream: Abortable) -> None:
        with self._lock:
            self._streams.discard(stream)

    def raise_if_cancelled(self) -> None:
        if self.why:
            raise TransferCancelledError(self.why)


@dataclass(slots=True, eq=False)
class Connection:
    """A bulk connection to an authenticated peer."""

    peer: NodeId
    stream: Stream
    reused: bool = False
    closes: bool = False  # the peer closes it after the last response
    idle_since: float = 0.0
    round_trips: RoundTrips = field(default_factory=RoundTrips)
    serial: int = 0  # of our certificate when it was opened; the peer applies that one's scope

    def send_request(self, method: str, path: str, headers: dict[str, str]) -> None:
        self.stream.expect_acknowledged(CONNECT_SECONDS)  # detects an idle connection whose path has died
        self.stream.send(request_head(method, path, {"Host": self.peer, **headers}))

    def read_response(self, within_seconds: float) -> Head:
        self.stream.expect_within(within_seconds)
        try:
            head = read_head(self.stream)
            if head.status < 100:
                raise BadHeadError("the response has no valid status")
            self.closes = head.closes
            self.stream.flow()
            self.stream.expect_acknowledged(0)  # a receiver with a busy disk may stall for longer
            return head
        except BadHeadError as error:
            raise StreamBrokenError(f"{self.peer} sent a malformed response: {error}") from error

    def get(self, path: str, headers: dict[str, str]) -> Head:
        return self.ask("GET", path, headers)

    def ask(self, method: str, path: str, headers: dict[str, str]) -> Head:
        """Send a request head that the peer answers at once, and measure the round trip."""
        began = time.monotonic()
        self.send_request(method, path, headers)
        head = self.read_response(self.stream.timeouts.stall_seconds)
        self.round_trips.note(self.peer, time.monotonic() - began)
        return head

    def read_body(self, head: Head, bytes_max: int) -> bytes:
        if head.length > bytes_max:
            raise StreamBrokenError(f"{self.peer} sent an oversized {head.status} response of {head.length} bytes")
        return self.stream.read(head.length)

    def read_error(self, head: Head) -> str:
        try:
            body = self.read_body(head, MESSAGE_BYTES_MAX)
            return f"{self.peer}: {sentence_of(json.loads(body)['error'])}"
        except BadHeadError, ValueError, KeyError, TypeError:
            return f"{self.peer} answered {head.status}"


class Connections:
    """A thread-safe connection pool that keeps a few idle connections per peer.

    `address_of` returns "host:port", or None for a node that cannot be dialled.
    """

    def __init__(
        self,
        contexts: IdentityContexts,
        address_of: Callable[[NodeId], str | None],
        timeouts: Timeouts,
        breakers: CircuitBreakers | None = None,
    ) -> None:
        self.timeouts = timeouts
        self.breakers = breakers or CircuitBreakers()
        self._contexts = contexts
        # created here, because worker threads must not create TLS contexts
        self._context = contexts.client([BULK_ALPN])
        self._address_of = address_of
        self._lock = threading.Lock()
        self._kept: list[Connection] = []  # the idle ones, in the order of their return
        self.round_trips = RoundTrips()
        self.speeds = Speeds()
        self._closed = False

    def take(self, peer: NodeId, job: Job, fresh: bool = False) -> Connection:
        """Return a pooled or new connection. The caller must report `succeeded` or `failed`. Raises StreamBrokenError.

        `fresh` is for a retry: it always dials and skips the circuit breaker, which admitted the first attempt.
        """
        job.raise_if_cancelled()
        if not fresh and (why := self.breakers.admits(peer, P2P_HTTP)):
            raise CircuitOpenError(why)
        connection = None if fresh else self._take_kept(peer)
        if connection is None:
            try:
                connection = self._dial(peer, job)
            except BaseException:
                self.breakers.ended(peer, P2P_HTTP)
                raise
        try:
            job.adopt(connection.stream)
        except TransferCancelledError:
            self.drop(connection, job)
            raise
        return connection

    def request[Result](
        self,
        connection: Connection,
        job: Job,
        ask: Callable[[Connection], Result],
        keep: Callable[[Connection, Job], None] | None = None,
    ) -> Result:
        """Run `ask` on a connection from `take`, and again on a new one if the peer had closed it while it was idle.

        A success is recorded, and the connection is passed to `keep` or returned to the pool. After an exception the
        connection is closed, and the caller records the result.
        """
        try:
            result = ask(connection)
        except BaseException as error:
            self.drop(connection, job)
            if connection.reused and isinstance(error, StreamBrokenError):
                return self.request(self.take(connection.peer, job, fresh=True), job, ask, keep)
            raise
        self.succeeded(connection.peer)
        (keep or self.give_back)(connection, job)
        return result

    @contextmanager
    def using(self, peer: NodeId, job: Job) -> Iterator[Connection]:
        """Yield a connection from `take`, and return it to the pool afterwards. An exception closes it."""
        connection = self.take(peer, job)
        try:
            yield connection
        except BaseException:
            self.drop(connection, job)
            raise
        self.give_back(connection, job)

    def give_back(self, connection: Connection, job: Job) -> None:
        """Return a connection to the pool. Its last response must have been read completely."""
        job.release(connection.stream)
        self.breakers.ended(connection.peer, P2P_HTTP)
        connection.reused, connection.idle_since = True, time.monotonic()
        with self._lock:
            space = len(self._kept) < KEPT_MAX and len(self._kept_to(connection.peer)) < KEPT_PER_PEER_MAX
            if space and not (self._closed or job.cancelled or connection.closes):
                self._kept.append(connection)
                return
        connection.stream.close()

    def streams_to(self, peer: NodeId) -> int:
        """Return how many connections a large download from this peer should use."""
        return connections_for(self.round_trips.ms_to(peer), int(self.speeds.of(peer) or 0))

    def succeeded(self, peer: NodeId) -> None:
        """Record a success in the peer's circuit breaker. An error response counts, since the connection worked."""
        self.breakers.succeeded(peer, P2P_HTTP)

    def failed(self, peer: NodeId, why: Exception | str) -> None:
        """Record a failure in the peer's circuit breaker, unless that breaker has refused the attempt."""
        if not isinstance(why, CircuitOpenError):
            self.breakers.failed(peer, P2P_HTTP, why)

    def drop(self, connection: Connection, job: Job) -> None:
        job.release(connection.stream)
        self.breakers.ended(connection.peer, P2P_HTTP)
        connection.stream.close()

    def prune(self) -> None:
        """Close connections that have been idle too long or predate our certificate, and all after `close`."""
        oldest = time.monotonic() - max(0.0, self.timeouts.idle_seconds - KEPT_SECONDS_SPARE)
        serial = self._contexts.identity.facts.serial
        with self._lock:
            stale = [each for each in self._kept if self._closed or each.idle_since < oldest or each.serial != serial]
            self._kept = [each for each in self._kept if each not in stale]
        for connection in stale:
            connection.stream.close()

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self.prune()

    def _take_kept(self, peer: NodeId) -> Connection | None:
        self.prune()
        with self._lock:
            if kept := self._kept_to(peer):
                self._kept.remove(kept[-1])
                return kept[-1]
        return None

    def _kept_to(self, peer: NodeId) -> list[Connection]:
        return [each for each in self._kept if each.peer == peer]

    def _dial(self, peer: NodeId, job: Job) -> Connection:
        address = self._address_of(peer)
        if not address:
            raise UnreachableError(f"no address is known for {peer}")
        match = _ADDRESS.fullmatch(address)
        if not match:
            raise StreamBrokenError(f"the address {address!r} of {peer} is not host:port")
        try:
            sock = connect((match[1], int(match[2])), CONNECT_SECONDS)
        except (OSError, OverflowError) as error:
            raise UnreachableError(f"{peer} cannot be reached at {address}: {error}") from error
        serial = self._contexts.identity.facts.serial
        return Connection(peer, self._secured(sock, peer, address, job), round_trips=self.round_trips, serial=serial)

    def _secured(self, sock: socket.socket, peer: NodeId, address: str, job: Job) -> Stream:
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tls = TlsSocket(self._context, sock, server_side=False)
        except (OSError, ValueError) as error:
            with suppress(OSError):
                sock.close()
            raise HandshakeError(f"{peer} at {address} closed the connection at once: {error}") from error
        stream = Stream(tls, peer, self.timeouts)
        try:
            job.adopt(stream)
            stream.handshake()
            self._contexts.check(stream.certificate, peer)
            return stream
        except OSError as error:
            stream.close()
            raise HandshakeError(f"{peer} at {address}: {explain_handshake_error(error).message}") from error
        except TransferCancelledError:
            stream.close()
            raise
        finally:
            job.release(stream)
