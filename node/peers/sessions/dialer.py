"""Opens an authenticated WebSocket to a given node, and explains and records dial failures."""

import asyncio
import errno
import ssl
from collections.abc import Callable
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler

from node.base.host.tcp import Address, close_unused, connect, proxy_towards, small_segments, start_attempt
from node.peers.pki.admission import HandshakeFault, PeerRejectedError, explain_handshake_error
from node.peers.pki.tls import WEB_ALPN, IdentityContexts, shown_certificate
from node.peers.pki.tokens import TokenError, check_address
from node.peers.sessions.session import CODE_REFUSED, SessionLimits, close_socket
from protocol.effects import Report
from protocol.errors import Code, Reason, SporeError
from protocol.gossip.capabilities import too_old_reason
from protocol.values import NodeId
from protocol.wire.codec import MESSAGE_BYTES_MAX

_CUT = (errno.ECONNRESET, errno.EPIPE)
REASON_HEADER = "Spore-Reason"  # why a session was refused; clients do not read the body of a refused upgrade
FRAME_BYTES_MAX = MESSAGE_BYTES_MAX + 1  # aiohttp's limit is exclusive, and ours is inclusive

ClientSocket = aiohttp.ClientWebSocketResponse[Any]


class DialError(SporeError):
    """Connecting to a peer failed. `reason` classifies a TLS handshake failure (such as "expired"), or is empty."""

    code = Code.PEER_UNREACHABLE

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class Unreached:
    """The latest dial failure of each peer. Dials repeat forever, so a failure is logged only when it changes."""

    def __init__(self, report: Callable[[Report], None]) -> None:
        self._report = report
        self.why: dict[NodeId, Reason] = {}
        self._logged: dict[NodeId, Reason] = {}  # the last failure of a dial
        self.old_peers: set[NodeId] = set()  # refused as too old; their dials may alternate with our failing ones

    def failed(self, peer: NodeId, address: str, why: str, reason: str) -> None:
        """Record a failed connection to a peer, and log it if it is new. `reason` classifies a TLS failure, or is
        empty.
        """
        code = Code.PEER_REJECTED if reason in ("closed", "foreign") else Code.PEER_UNREACHABLE
        self.why[peer] = Reason(code, why if address in why else f"{address}: {why}")
        if self._logged.get(peer) != self.why[peer]:
            self._log(peer)
        self._logged[peer] = self.why[peer]

    def too_old(self, peer: NodeId) -> None:
        """Record that a peer runs a release before 0.9.0, and log that once."""
        self.why[peer] = too_old_reason("its agent")
        if peer not in self.old_peers:
            self._log(peer)
        self.old_peers.add(peer)

    def _log(self, peer: NodeId) -> None:
        self._report(Report("warning", "unreachable", f"{peer} cannot be reached: {self.why[peer]}"))

    def reached(self, peer: NodeId) -> None:
        self.why.pop(peer, None)
        self._logged.pop(peer, None)
        self.old_peers.discard(peer)

    def refusing(self) -> list[NodeId]:
        """Return the peers that respond but reject our certificate, or have one from an unknown CA."""
        return sorted(peer for peer, why in self.why.items() if why.code is Code.PEER_REJECTED)


async def route_to(address: Address, seconds: float) -> dict[str, Any]:
    """Return the arguments with which asyncio opens a TLS connection to a node. Raises OSError."""
    host, port = address
    if not proxy_towards(address) and address not in small_segments:
        return {"host": host, "port": port}
    attempt = start_attempt(connect, address, seconds)
    try:
        return {"sock": await asyncio.wrap_future(attempt), "server_hostname": host}
    except asyncio.CancelledError:
        attempt.add_done_callback(close_unused)
        raise


class _Connector(aiohttp.TCPConnector):
    """Lets `node.base.host.tcp` connect wherever a proxy or small segments apply."""

    step_seconds: float

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> ResponseHandler:
        route = await route_to((req.host, req.port or 443), self.step_seconds)
        if "sock" not in route:
            return await super()._create_connection(req, traces, timeout)
        assert isinstance(req.ssl, ssl.SSLContext)
        _, handler = await self._loop.create_connection(self._factory, ssl=req.ssl, **route)
        return handler


def new_client(connect_seconds: float = 10.0) -> aiohttp.ClientSession:
    """Create the HTTP client for all dials of a node. Requires a running event loop."""
    connector = _Connector(limit=0, force_close=True)  # the caller allows one dial per peer
    connector.step_seconds = connect_seconds / 2  # so that the proxy's refusal is reported, and not the dial's timeout
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=None), trust_env=False)


async def open_socket(
    client: aiohttp.ClientSession,
    contexts: IdentityContexts,
    peer: NodeId,
    address: str,
    limits: SessionLimits,
) -> tuple[ClientSocket, bytes | None]:
    """Open a WebSocket to `peer`; return it and the certificate, verified before any message. Raises DialError."""
    try:
        check_address(address)
        async with asyncio.timeout(limits.connect_seconds):
            connection = await client.ws_connect(
                f"https://{address}/v1/session",
                ssl=contexts.client(WEB_ALPN),
                max_msg_size=FRAME_BYTES_MAX,
                autoping=False,
                compress=0,  # rows are mostly incompressible digests, and this rules out decompression bombs
                timeout=aiohttp.ClientWSTimeout(ws_close=limits.close_seconds),
            )
    except TokenError as error:
        raise DialError(str(error)) from error
    except TimeoutError as error:
        raise DialError(f"{address} did not answer within {limits.connect_seconds:.0f} s") from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        fault = explain_dial_error(error)
        raise DialError(f"{address}: {fault.message}", fault.reason) from error
    certificate = shown_certificate(connection)
    if certificate is None:
        raise DialError(f"{peer} disconnected before its hello")  # a completed handshake always has a certificate
    try:
        contexts.check(certificate, expected_node=peer)
    except PeerRejectedError as refusal:
        await close_socket(connection, CODE_REFUSED, "you are not the node I dialled", limits.close_seconds)
        raise DialError(refusal.message, refusal.reason) from refusal
    return connection, certificate


def explain_dial_error(problem: BaseException) -> HandshakeFault:
    """Explain an aiohttp exception, which may wrap a TLS error in several ways."""
    for cause in reversed(_causes(problem)):
        if isinstance(cause, ssl.SSLError):
            return explain_handshake_error(cause)
    if isinstance(problem, aiohttp.ServerDisconnectedError) or getattr(problem, "errno", 0) in _CUT:
        return explain_handshake_error(ConnectionResetError())
    return HandshakeFault("other", _explain_other(problem))


def _explain_other(problem: BaseException) -> str:
    if isinstance(problem, aiohttp.WSServerHandshakeError):
        reason = problem.headers.get(REASON_HEADER, "") if problem.headers is not None else ""
        return f"refused the session: {reason[:300]}" if reason else f"refused the upgrade: HTTP {problem.status}"
    if any(isinstance(cause, ConnectionRefusedError) for cause in _causes(problem)):
        return "nothing listens there"
    if isinstance(problem, OSError) and problem.strerror:
        return problem.strerror
    return f"{type(problem).__name__}: {problem}"


def _causes(problem: BaseException) -> list[BaseException]:
    """Return an exception and its causes, outermost first."""
    found: list[BaseException] = []
    at: BaseException | None = problem
    while at is not None and len(found) < 8:  # real chains have two or three links; the limit guards against cycles
        found.append(at)
        inner = getattr(at, "os_error", None)
        at = inner if isinstance(inner, BaseException) and inner is not at else at.__cause__
    return found
