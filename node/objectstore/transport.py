"""Sends the requests that an SDK has signed, through urllib3.

The SDKs' own transports cannot limit a rate, count bytes or abort a request, and they differ in the proxies and the
authorities that they use.
"""

import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property, partial
from io import BytesIO
from typing import Any
from urllib.parse import urljoin, urlsplit

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from node.base.host.proxy import parse_proxy, proxy_url
from node.base.host.send_queue import SendQueue
from node.base.host.tls_records import BulkSocket
from node.base.host.trust_store import client_context, fallback_authorities
from node.objectstore.checksums import with_trailer
from node.objectstore.session import (
    CURRENT,
    PIECE_BYTES,
    TRANSIENT_STATUSES,
    Body,
    Checksum,
    Reply,
    Request,
    seconds_of,
    unretried,
)
from node.objectstore.timeouts import CONNECT, POLL_SECONDS, Attempt, Delays, is_timeout
from node.objectstore.values import BucketError, BucketUnavailableError, BucketUnusableError, RequestControl

KEPT_SECONDS = 30.0  # a NAT gateway may silently forget a connection that is idle for longer
CONNECTIONS_MAX = 256  # idle ones per server
ANSWER_BYTES_MAX = 32 << 20  # a listing of 5,000 escaped names of 1 KiB, with their properties
REDIRECTS_MAX = 5  # per download; a store needs one to reach its CDN
DEFAULT_PORTS = {"http": 80, "https": 443}
SKEW_SECONDS = 120  # stores tolerate 15 minutes, so a smaller clock skew cannot explain a rejection

_ATTEMPT: ContextVar[Attempt] = ContextVar("attempt")  # urllib3 passes nothing to a connection before it opens one


class _Connection(HTTPConnection):
    """A connection whose requests take as their body a function that gets the open connection."""

    _used_at = 0.0

    @cached_property
    def queue(self) -> SendQueue:
        return SendQueue()

    @property
    def is_connected(self) -> bool:
        attempt = _ATTEMPT.get()
        is_suspect = attempt.silences or self._used_at < attempt.delays.silent_at
        return not is_suspect and time.monotonic() - self._used_at < KEPT_SECONDS and super().is_connected

    def connect(self) -> None:
        attempt, began = _ATTEMPT.get(), time.monotonic()
        self.timeout = attempt.link_seconds()
        super().connect()
        attempt.delays.observe(CONNECT, time.monotonic() - began)

    def request(self, method: str, url: str, body: Any = None, *arguments: Any, **options: Any) -> None:
        self._used_at = time.monotonic()
        if self.sock is None:
            self.connect()
        self.timeout = POLL_SECONDS
        with suppress(ssl.SSLEOFError):  # the store may reject a request before its body ends
            super().request(method, url, body(self), *arguments, **options)

    def send(self, data: Any) -> None:
        _ATTEMPT.get().send(self.sock, data)

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        attempt = _ATTEMPT.get()
        attempt.drain(self.sock)
        self.timeout, began = attempt.answer_seconds(), time.monotonic()
        response = super().getresponse()
        attempt.observe_answer(time.monotonic() - began)
        return response


class _SecureConnection(_Connection, HTTPSConnection):
    pass


class Transport:
    """The connections of one bucket."""

    def __init__(self, control: RequestControl, env: Mapping[str, str]) -> None:
        self.control = control
        self.env = env
        self.ca_bundle = env.get("AWS_CA_BUNDLE", "")  # the only authorities to trust; a profile may set it
        self._managers: dict[tuple[str, str], urllib3.PoolManager] = {}  # by scheme and proxy
        self._delays = Delays()

    def close(self) -> None:
        for manager in list(self._managers.values()):
            for key in manager.pools.keys():  # noqa: SIM118
                manager.pools[key].close()
            manager.clear()

    @property
    def issuer_authorities(self) -> str | None:
        """The CA bundle for token servers. The SDKs' own bundles lack the authorities that a company adds."""
        named = self.ca_bundle or self.env.get("REQUESTS_CA_BUNDLE") or self.env.get("SSL_CERT_FILE")
        return os.path.expanduser(named) if named else ssl.get_default_verify_paths().cafile

    def send(self, url: str, headers: Mapping[str, str], content: bytes | None) -> urllib3.HTTPResponse:
        """Send the current request, and return a response in memory. It has no body if `receive` has read that."""
        request = CURRENT.get()
        request.redirected = False
        self._exchange(request, url, headers, content)
        if request.receive and _is_redirect(request.reply):
            self._follow(request, url)
        reply = request.reply
        store_seconds = seconds_of(reply.headers.get("date", "")) if reply.status in (400, 403) else 0
        if store_seconds and abs(store_seconds - time.time() - request.skew_seconds) > SKEW_SECONDS:
            request.skew_seconds = store_seconds - time.time()
        described = {**reply.headers, "content-length": str(len(reply.content)), "content-encoding": "identity"}
        return urllib3.HTTPResponse(BytesIO(reply.content), described, reply.status, preload_content=False)

    def _follow(self, request: Request, url: str) -> None:
        """Download from the target of a redirect. It gets no credentials: its URL must authorize the request."""
        request.redirected, failed = True, f"{request.key} cannot be read: the store redirects"
        for _ in range(REDIRECTS_MAX):
            schemes = "https" if url.startswith("https:") else "https?"
            url = urljoin(url.partition("?")[0], request.reply.headers["location"])
            if not re.fullmatch(rf"{schemes}://[\w.\[\]:-]+(/[!-~]*)?", url):
                raise BucketError(f"{failed} to an invalid or unencrypted address")
            self._exchange(request, url, {"range": request.headers["range"]}, None)
            if request.reply.status < 300 or request.reply.status in TRANSIENT_STATUSES - {307}:
                return
            if not _is_redirect(request.reply):
                raise BucketError(f"{failed} to {urlsplit(url).netloc}, which answers {request.reply.status}")
        raise BucketError(f"{failed} more than {REDIRECTS_MAX} times")

    def _exchange(self, request: Request, url: str, headers: Mapping[str, str], content: bytes | None) -> None:
        """Send one request, and set `request.reply`."""
        if not all(value.isprintable() for value in headers.values()):  # urllib3's error would quote the secret
            raise BucketUnusableError("a key or token contains invalid characters")
        if request.accepts_gzip:
            headers = {**headers, "accept-encoding": "gzip"}
        parts = urlsplit(url)
        _ATTEMPT.set(self._attempt(request))
        try:
            port = parts.port or DEFAULT_PORTS[parts.scheme]
            proxy = proxy_url(self.env, parts.scheme, parts.hostname or "", port)
            pool = self._manager(parts.scheme, proxy).connection_from_url(url)
            pool.ConnectionCls = _SecureConnection if parts.scheme == "https" else _Connection
            request.proxy = pool.host if proxy and parts.scheme == "http" else ""
            target = url if request.proxy else url.removeprefix(f"{parts.scheme}://{parts.netloc}") or "/"
            body: Any = partial(self._opened, request.body, content)
            options: dict[str, Any] = {"assert_same_host": False, "preload_content": False, "decode_content": False}
            response = pool.urlopen(request.method, target, body, headers, retries=False, redirect=False, **options)
            with response:  # this closes the connection unless the response was read to its end
                self._read(request, response)
        except (urllib3.exceptions.HTTPError, OSError) as error:
            if is_timeout(error):
                request.silences += 1
                self._delays.silent_at = time.monotonic()
            cause = error.__cause__ or error.__context__ or error
            if isinstance(cause, ssl.SSLCertVerificationError):
                raise BucketUnusableError(
                    f"{parts.netloc}: its server is not trusted: {cause.verify_message}"
                ) from None
            raise BucketUnavailableError(str(getattr(cause, "strerror", "") or cause)) from None
        except ValueError as error:  # an invalid proxy or port
            raise BucketUnusableError(str(error)) from None

    def _attempt(self, request: Request) -> Attempt:
        work_bytes = request.body.size if request.body else request.work_bytes
        kind = f"{request.method} {'object' if request.key else 'bucket'}{' large' * (work_bytes > PIECE_BYTES)}"
        is_unguarded = request.is_unguarded or request.method == "DELETE"
        return Attempt(self._delays, kind, request.silences, work_bytes, is_unguarded)

    def _read(self, request: Request, response: urllib3.BaseHTTPResponse) -> None:
        headers = {name.lower(): value for name, value in response.headers.itermerged()}
        request.reply = Reply(response.status, headers)
        if request.receive and response.status < 300:
            request.receive(response)
            return
        content = response.read(ANSWER_BYTES_MAX, decode_content=True)
        if response.read(1, decode_content=True):
            raise BucketError("the store's response is too long")
        request.reply = Reply(response.status, headers, content)

    def _opened(self, body: Body | None, content: bytes | None, connection: _Connection) -> object:
        self.control.watch(connection.sock)
        if body is None:
            return content
        slices = self._paced(body, connection)
        return slices if body.checksum is Checksum.MD5 else with_trailer(body, slices)

    def _paced(self, body: Body, connection: _Connection) -> Iterator[memoryview]:
        pieces, control = body.pieces(), self.control
        while piece := unretried(next, pieces, None):
            while piece:
                count = (
                    control.pace(min(len(piece), connection.queue.limit(connection.sock))) if body.paced else len(piece)
                )
                control.check()
                yield piece[:count]
                connection.queue.recent_bytes += count
                control.count(sent_bytes=count * body.paced)
                piece = piece[count:]

    def _manager(self, scheme: str, proxy: str) -> urllib3.PoolManager:
        if (scheme, proxy) not in self._managers:
            options: dict[str, Any] = {"maxsize": CONNECTIONS_MAX}
            if scheme == "https":
                options["ssl_context"] = self._tls_context
            manager = urllib3.PoolManager(**options)
            if proxy:
                peer = parse_proxy(proxy)
                host = f"[{peer.host}]" if ":" in peer.host else peer.host
                manager = urllib3.ProxyManager(f"http://{host}:{peer.port}", proxy_headers=peer.headers, **options)
            self._managers.setdefault((scheme, proxy), manager)
        return self._managers[scheme, proxy]

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        """Trust only `ca_bundle`, or else the system's authorities and those of REQUESTS_CA_BUNDLE."""
        bundle = self.ca_bundle or self.env.get("SSL_CERT_FILE") or fallback_authorities()
        try:
            context = client_context(**_authorities(bundle))
        except OSError as error:
            raise BucketUnusableError(f"the certificates in {bundle} cannot be read: {error.strerror}") from None
        if not self.ca_bundle and (more := self.env.get("REQUESTS_CA_BUNDLE")):
            with suppress(OSError):  # the variable may be meant for another program
                context.load_verify_locations(**_authorities(more))
        context.sslsocket_class = BulkSocket
        return context


def _authorities(bundle: str | None) -> dict[str, Any]:
    path = bundle and os.path.expanduser(bundle)
    return {"capath" if path and os.path.isdir(path) else "cafile": path}


def _is_redirect(reply: Reply) -> bool:
    """Whether the answer points to another server. A redirect to the bucket's region needs a signature instead."""
    to_region = "x-amz-bucket-region" in reply.headers or reply.element("Code").endswith("Redirect")
    return reply.status in (301, 302, 303, 307, 308) and "location" in reply.headers and not to_region
