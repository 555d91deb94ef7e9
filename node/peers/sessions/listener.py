"""A node's single TCP port: accepts connections and routes them by ALPN, without blocking the event loop.

Providers often map only one port into a machine, so all traffic shares it. The ClientHello is read with MSG_PEEK, which
leaves it in the socket for the handler's own handshake:

| ALPN | handler |
|---|---|
| `spore-bulk` | a blocking thread (`bulk_handler`) |
| `spore-join` | the join server, which requires no client certificate |
| anything else | the web server, which requires one |

The only plain HTTP is a request for `INSTALL_PATH` at an issuer, which goes to the join server: a machine without spore
has only `curl` or `wget`, which cannot choose an ALPN.

Unauthenticated connections are limited in number, bytes and time (`ConnectionLimits`), and so is logging about them.
"""

import asyncio
import contextlib
import errno
import socket
import ssl
from collections.abc import Callable

from node.base.host.daemon_calls import start_thread
from node.base.host.tasks import cancel_and_wait
from node.peers.pki.admission import HandshakeFault, explain_handshake_error
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.tls import JOIN_ALPN, WEB_ALPN, IdentityContexts
from node.peers.sessions.clienthello import HELLO_BYTES_MAX, ClientHello, HelloRejectedError, parse
from node.peers.sessions.connections import ConnectionCount, ConnectionLimits, CountedSocket
from protocol.effects import Report
from protocol.errors import Code, SporeError

BULK_ALPN = "spore-bulk"
INSTALL_PATH = "/v1/install/"
_INSTALL_REQUEST = f"GET {INSTALL_PATH}".encode()
_INSTALLING = ClientHello(())  # stands for the beginning of such a request
BACKLOG = 256  # the whole cluster redials within a second when this node restarts
SHUTDOWN_SECONDS = 2.0  # how long a closing TLS connection waits for the peer's close_notify
BULK_END_SECONDS = 5.0  # how long `stop` waits for bulk threads after shutting down their sockets
ACCEPT_PAUSE_SECONDS = 1.0  # avoids a busy loop when the process is out of descriptors

ProtocolFactory = Callable[[], asyncio.Protocol]
BulkHandler = Callable[[socket.socket, str], object]  # blocks, and takes ownership of the socket


class ListenError(SporeError, OSError):
    """The port cannot be bound."""

    code = Code.STARTUP_FAILED


class Listener:
    """Listens on one port and dispatches connections, between `start` and `stop`.

    `web` and `join` create an aiohttp protocol per connection. `bulk_handler` runs in a new thread with the blocking
    socket and the peer's address, and must close the socket.
    """

    def __init__(
        self,
        contexts: IdentityContexts,
        *,
        web: ProtocolFactory,
        join: ProtocolFactory,
        bulk_handler: BulkHandler,
        report: Callable[[Report], None],
        refusals: RefusalLog,
        limits: ConnectionLimits | None = None,
    ) -> None:
        self._contexts = contexts
        self._web = web
        self._join = join
        self._bulk_handler = bulk_handler
        self._report = report
        self._refusals = refusals
        self._limits = limits or ConnectionLimits()
        self._count = ConnectionCount(self._limits)
        self._socket: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._opening: set[asyncio.Task[None]] = set()
        self._bulk: dict[socket.socket, str] = {}  # maps a duplicate of each bulk socket, for shutdown, to its host
        self._bulk_ended = asyncio.Event()

    @property
    def port(self) -> int:
        assert self._socket is not None, "the listener is not started"
        return int(self._socket.getsockname()[1])

    @property
    def open_connections(self) -> int:
        return self._count.open

    async def start(self, host: str, port: int) -> None:
        """Listen on `host` (empty for all IPv6 and IPv4 addresses) and `port` (0 for any). Raises ListenError."""
        self._socket = await _bind(host, port)
        self._accepting = asyncio.create_task(self._accept(self._socket), name="listener")

    def ended(self) -> list[str]:
        """Return the names of the background tasks that have ended unexpectedly."""
        accepting = self._accepting
        return [accepting.get_name()] if accepting is not None and accepting.done() else []

    async def stop(self) -> None:
        """Stop accepting, and close the opening and bulk connections. aiohttp closes the web connections."""
        tasks = [task for task in (self._accepting, *self._opening) if task is not None]
        await cancel_and_wait(*tasks)
        if self._socket is not None:
            self._socket.close()
        await self._end_bulk()

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, name = await loop.sock_accept(listening)
            except OSError as error:
                if error.errno != errno.ECONNABORTED:  # an aborted connection affects only itself; other errors persist
                    self._report(Report("error", "accept-failed", f"cannot accept connections: {error.strerror}"))
                    await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
                continue
            host = name[0].removeprefix("::ffff:")  # an IPv4-mapped address is shown in IPv4 form
            self._admit(accepted, host, f"{host}:{name[1]}")

    def _admit(self, accepted: socket.socket, host: str, address: str) -> None:
        refusal = self._count.refusal(host)
        if refusal:
            accepted.close()
            self._refusals.refused("crowded", host, refusal)
            return
        task = asyncio.create_task(self._open(self._count.admit(accepted, host), host, address))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _open(self, sock: CountedSocket, host: str, address: str) -> None:
        """Route one accepted connection. On failure, close it and log the reason."""
        has_handler = False
        try:
            async with asyncio.timeout(self._limits.hello_seconds):
                hello = await _peek_hello(sock)
            if hello is not None:
                await self._dispatch(sock, hello, host, address)
                has_handler = True
        except HelloRejectedError as refusal:
            self._refusals.refused(refusal.reason, host, f"refused: {refusal}")
        except (OSError, EOFError) as error:  # TimeoutError and SSLError are OSErrors
            fault = _explain(error)
            self._refusals.refused(fault.reason, host, fault.message)
        finally:
            if not has_handler:
                sock.close()
            self._count.proven(host)

    async def _dispatch(self, sock: CountedSocket, hello: ClientHello, host: str, address: str) -> None:
        if hello is _INSTALLING:
            if not self._contexts.identity.issuer:
                raise HelloRejectedError("not-issuer", "it asks for the bundle, and this node is not an issuer")
            await asyncio.get_running_loop().connect_accepted_socket(self._join, sock)
        elif BULK_ALPN in hello.alpn:
            self._start_bulk(sock, host, address)
        elif JOIN_ALPN in hello.alpn:
            if not self._contexts.identity.issuer:
                raise HelloRejectedError("not-issuer", "it asks to join, and this node is not an issuer")
            await self._serve(sock, self._join, self._contexts.join_server())
        else:
            await self._serve(sock, self._web, self._contexts.server(WEB_ALPN))

    async def _serve(self, sock: CountedSocket, factory: ProtocolFactory, context: ssl.SSLContext) -> None:
        """Complete the TLS handshake and pass the connection to aiohttp. Handshake errors propagate."""
        await asyncio.get_running_loop().connect_accepted_socket(
            factory,
            sock,
            ssl=context,
            ssl_handshake_timeout=self._limits.handshake_seconds,
            ssl_shutdown_timeout=SHUTDOWN_SECONDS,
        )

    def _start_bulk(self, sock: CountedSocket, host: str, address: str) -> None:
        hosts = tuple(self._bulk.values())
        if len(hosts) >= self._limits.bulk_threads_max:
            raise HelloRejectedError("crowded", f"this node serves {len(hosts)} bulk connections, which is its limit")
        if (count := hosts.count(host)) >= self._limits.bulk_per_address_max:
            raise HelloRejectedError("crowded", f"the client already has {count} bulk connections")
        # Wrapping a socket in TLS detaches its descriptor, so a duplicate carries the connection count until the end.
        duplicate = sock.dup()
        ended, sock.on_close = sock.on_close, None
        duplicate.on_close = ended
        raw = socket.socket(sock.family, sock.type, sock.proto, sock.detach())
        self._bulk[duplicate] = host
        self._bulk_ended.clear()
        try:
            start_thread(f"bulk-{address}", self._run_bulk, raw, duplicate, address, asyncio.get_running_loop())
        except RuntimeError as error:
            raw.close()
            self._bulk_done(duplicate)
            raise HelloRejectedError("crowded", "this node cannot start another thread") from error

    def _run_bulk(
        self, sock: socket.socket, duplicate: socket.socket, address: str, loop: asyncio.AbstractEventLoop
    ) -> None:
        try:
            sock.setblocking(True)
            self._bulk_handler(sock, address)
        except Exception as error:
            self._report(Report("error", "bulk-failed", f"bulk transfer with {address} failed: {error!r}"))
        finally:
            sock.close()  # does nothing if the handler has closed or wrapped it
            with contextlib.suppress(RuntimeError):  # the event loop was closed before this thread ended
                loop.call_soon_threadsafe(self._bulk_done, duplicate)

    def _bulk_done(self, duplicate: socket.socket) -> None:
        duplicate.close()
        self._bulk.pop(duplicate, None)
        if not self._bulk:
            self._bulk_ended.set()

    async def _end_bulk(self) -> None:
        for duplicate in tuple(self._bulk):
            with contextlib.suppress(OSError):
                duplicate.shutdown(socket.SHUT_RDWR)
        if self._bulk:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._bulk_ended.wait(), BULK_END_SECONDS)


def _explain(problem: BaseException) -> HandshakeFault:
    # asyncio reports a handshake timeout as an aborted connection, which only its message identifies.
    if isinstance(problem, ConnectionAbortedError) and "handshake" in str(problem):
        problem = TimeoutError()
    return explain_handshake_error(problem)


async def _peek_hello(sock: socket.socket) -> ClientHello | None:
    """Peek at the ClientHello. Return None for a port probe. Raises HelloRejectedError, EOFError, OSError."""
    seen = 0
    while True:
        # Unread bytes keep a socket readable, so set the low-water mark to wake only on new data.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, seen + 1)
        await _readable(sock)
        peeked = sock.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
        hello = _classify(peeked)
        if hello is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            return hello
        if not peeked:
            return None
        if len(peeked) <= seen:
            raise EOFError
        seen = len(peeked)


def _classify(peeked: bytes) -> ClientHello | None:
    if peeked.startswith(_INSTALL_REQUEST):
        return _INSTALLING
    return None if _INSTALL_REQUEST.startswith(peeked) else parse(peeked)


async def _readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)


async def _bind(host: str, port: int) -> socket.socket:
    loop = asyncio.get_running_loop()
    everywhere = not host
    try:
        found = await loop.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE | socket.AI_NUMERICSERV
        )
    except OSError as error:
        raise ListenError(
            f"address {host!r} cannot be listened on ({error.strerror}): name an address of this machine"
        ) from error
    # Bind one socket: for all addresses the dual-stack IPv6 one, otherwise the host's first address.
    found.sort(key=lambda entry: everywhere and entry[0] != socket.AF_INET6)
    problems = []  # getaddrinfo returns at least one address
    for family, kind, protocol, _, name in found:
        try:
            return _listening(family, kind, protocol, name, everywhere)
        except OSError as error:
            problems.append(error)
            if error.errno == errno.EADDRINUSE:
                break  # binding only IPv4 might succeed, and leave the node unreachable over IPv6
    raise _listen_error(host, port, problems[0]) from problems[0]


def _listening(family: int, kind: int, protocol: int, name: tuple[object, ...], everywhere: bool) -> socket.socket:
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a restart must not wait for old connections
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not everywhere)
        sock.bind(name)
        sock.listen(BACKLOG)
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock


def _listen_error(host: str, port: int, problem: OSError) -> ListenError:
    where = f"port {port}" + (f" of {host}" if host else "")
    if problem.errno == errno.EADDRINUSE:
        return ListenError(f"{where} is in use: stop the program that has it, or give this host another port")
    if problem.errno == errno.EACCES:
        return ListenError(f"{where} needs privileges: use a port above 1023")
    return ListenError(f"{where} cannot be listened on ({problem.strerror}): name an address of this machine")
