"""Opens TCP connections to nodes: directly, or else through an HTTP proxy with CONNECT (RFC 9110, section 9.3.6).

A firewall may drop packets silently, so the two routes race, and the direct one has a head start. The caller speaks TLS
over either, so the proxy reads nothing.
"""

import errno
import math
import os
import re
import socket
import ssl
import time
from collections.abc import Callable
from concurrent.futures import Future, as_completed, wait
from contextlib import ExitStack, suppress
from http.client import HTTPException, HTTPResponse, HTTPSConnection

from node.base.host.daemon_calls import start_call
from node.base.host.proxy import parse_proxy, proxy_url

HEAD_START_SECONDS = 2.0  # allows for one lost SYN
SHORT_HEAD_START_SECONDS = 0.25  # once an address has needed the proxy; the delay of RFC 8305, section 5
OUTAGE_SECONDS = 30.0  # a direct route that has worked must fail for this long, so that a restart involves no proxy
SMALL_SEGMENT_BYTES = 1_024  # passes nearly all tunnels (RFC 4821, section 7.2)

LOOPBACK = re.compile(r"localhost|127\.[0-9.]+|::1")  # at the proxy, these mean another machine
# The first of these variables that is set applies. Tailscale in a container sets HTTP_PROXY, and ALL_PROXY for SOCKS.
PROXY_PREFIXES = ("https", "http", "all")
_ADVICE = {
    403: "; many proxies allow only port 443, so have this port allowed, or give the node an address with port 443",
    407: "; check the user and the password in the proxy's URL",
}

Address = tuple[str, int]

small_segments: set[Address] = set()  # the addresses behind links that drop large packets
_direct_only_until: dict[Address, float] = {}
_head_starts: dict[Address, float] = {}


class ConnectTimeoutError(TimeoutError):
    """No TCP connection was made, so the size of the packets is not the cause."""


def proxy_towards(address: Address) -> str:
    """Return the URL of the proxy that may be used for a node, or ""."""
    host = address[0].lower()
    if LOOPBACK.fullmatch(host):
        return ""
    for prefix in PROXY_PREFIXES:
        url = proxy_url(os.environ, prefix, host, address[1])
        if url and (prefix == "https" or not url.lower().startswith("socks")):  # a SOCKS proxy is meant for others
            return url
    return ""


def connect(address: Address, seconds: float) -> socket.socket:
    """Connect to a node. `seconds` limits each step. Any thread may call this. Raises OSError."""
    if address in small_segments:
        return connect_with_small_segments(address, seconds)
    if not proxy_towards(address):
        return socket.create_connection(address, seconds)
    if time.monotonic() < _direct_only_until.get(address, 0):
        return _connect_directly(address, seconds)
    direct = start_attempt(_connect_directly, address, seconds)
    wait([direct], _head_starts.get(address, min(HEAD_START_SECONDS, seconds / 2)))
    if direct.done() and not direct.exception():
        return direct.result()
    proxied = start_attempt(_connect_through_proxy, address, seconds)
    for attempt in as_completed([direct, proxied]):
        if not attempt.exception():
            loser = proxied if attempt is direct else direct
            loser.add_done_callback(close_unused)
            return attempt.result()
    raise OSError(errno.EHOSTUNREACH, f"{_failure(direct)}, and through the proxy: {_failure(proxied)}")


def connect_with_small_segments(address: Address, seconds: float) -> socket.socket:
    """Connect directly. Set before the connection, TCP_MAXSEG limits the segments of both ends (tcp(7))."""
    for family, kind, _, _, resolved in socket.getaddrinfo(*address, type=socket.SOCK_STREAM):
        with suppress(OSError), socket.socket(family, kind) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)
            sock.settimeout(seconds)
            sock.connect(resolved)
            return sock.dup()
    raise OSError(errno.EHOSTUNREACH, "it accepts no connection")


def connect_https(address: Address, context: ssl.SSLContext, seconds: float) -> HTTPSConnection:
    """Return a connection whose TLS handshake is complete. Raises OSError."""
    connection = HTTPSConnection(*address, context=context, timeout=seconds)
    try:
        sock = connect(address, seconds)
    except TimeoutError as error:
        raise ConnectTimeoutError(*error.args) from error
    with sock:  # the TLS socket takes over its descriptor
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sock = context.wrap_socket(sock, server_hostname=address[0])
    return connection


def start_attempt[T](route: Callable[[Address, float], T], address: Address, seconds: float) -> Future[T]:
    """Connect in a new thread. An executor would queue it behind unreachable nodes, and delay the process's exit."""
    return start_call("connect", route, address, seconds)


def close_unused(attempt: Future[socket.socket]) -> None:
    if not attempt.exception():
        attempt.result().close()


def _failure(attempt: Future[socket.socket]) -> str:
    error = attempt.exception()
    return getattr(error, "strerror", None) or str(error)


def _connect_directly(address: Address, seconds: float) -> socket.socket:
    try:
        sock = socket.create_connection(address, seconds)
    except OSError:
        _direct_only_until[address] = min(_direct_only_until.get(address, 0), time.monotonic() + OUTAGE_SECONDS)
        raise
    _direct_only_until[address] = math.inf
    return sock


def _connect_through_proxy(address: Address, seconds: float) -> socket.socket:
    """Open a tunnel. The proxy resolves the name. Errors omit the proxy's own text, which may repeat the request."""
    proxy = parse_proxy(proxy_towards(address))
    if proxy.scheme != "http":
        raise OSError("only http:// proxies are supported")
    host, port = address
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    headers = "".join(f"{name}: {value}\r\n" for name, value in proxy.headers.items())
    with ExitStack() as on_failure:
        sock = on_failure.enter_context(socket.create_connection((proxy.host, proxy.port), seconds))
        sock.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{headers}\r\n".encode())
        with HTTPResponse(sock) as response:  # it cannot read too far, because a TLS server never speaks first
            try:
                response.begin()
            except HTTPException:
                raise OSError(f"the proxy {proxy.host} sent no HTTP response") from None
        if response.status // 100 != 2:
            advice = _ADVICE.get(response.status, "; the node may be down")
            raise OSError(f"the proxy {proxy.host} answered {response.status} to CONNECT {target}{advice}")
        on_failure.pop_all()
    _head_starts[address] = SHORT_HEAD_START_SECONDS
    return sock
