"""The HTTPS endpoints that a node serves to clients with a cluster certificate.

| request | response |
|---|---|
| `GET /v1/blob/{digest}`, `HEAD` | the bytes, with single ranges and the digest as ETag; for `curl` and `aria2c` |
| `GET /v1/chunks/{digest}?from=&count=` | chunk digests, 32 bytes each, 16,384 a page; `Spore-Chunks` is the total |
| `GET /v1/session` | the WebSocket of `sessions` |
| `POST /v1/renew` | on issuers, a new certificate for the client's signing request |
| `POST /v1/authority` | stores the CA key that an issuer sends |
| `POST /v1/leave` | on issuers, removes the client's own node, for `spore leave` |
| `POST /v1/rows` | key lookups and row counts in local databases, for `node.agent.dbsearch` |
| `POST /v1/safe` | this node's verdict, for `spore safe --with` |
| `POST /v1/trash`, `GET /v1/trash/{digest}` | a page of this node's trash; the bytes of one entry |
| `GET /v1/healthz`, `GET /metrics` | a line of JSON; Prometheus text |

The certificate is checked on every request, so revocation affects open connections. If a file changes while it is sent,
the connection is aborted: the client sees a short body, never wrong bytes. Agents use the faster `node.peers.content`.

A guest may use only `GUEST_ROUTES`, and must be allowed to read the digest in the path.
"""

import asyncio
import functools
import re
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import starmap
from typing import Protocol

from aiohttp import web

from node.base.host.tasks import run_in
from node.peers.content.http1 import MalformedRangeError, UnsatisfiableRangeError, byte_range
from node.peers.content.store import read_checked
from node.peers.content.throttle import PRIORITY_HEADER
from node.peers.pki.admission import PeerRejectedError, outside_scope
from node.peers.pki.certificates import REQUEST_BYTES_MAX, CertificateFacts
from node.peers.pki.identity import IdentityError
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.second_issuer import take_key
from node.peers.pki.tls import IdentityContexts, shown_certificate
from node.peers.sessions.app_server import AppServer
from node.peers.sessions.black_holes import PADDING_HEADER
from node.peers.sessions.metrics_port import answer_metrics
from protocol.chunks import LIST_PAGE_CHUNKS
from protocol.effects import Report
from protocol.errors import Code, SporeError
from protocol.values import Digest
from storage.blobstore.blobs import Blob
from storage.errors import StoreError

PIECE_BYTES = 1 << 20  # the size of one read and write, which bounds a connection's memory
STREAMS_MAX = 32  # concurrent downloads, with two pieces each: 64 MiB in all; further ones wait
STREAM_WAIT_SECONDS = 30.0  # then 503, because most clients give up by then
READ_THREADS = 4  # more do not make a disk faster; bulk has its own threads
STALL_SECONDS = 60.0  # per piece; a client below 17 KiB/s only occupies a stream that others need
IDLE_SECONDS = 75.0  # between requests, or within a request's headers
STOP_SECONDS = 2.0  # for running requests when the agent stops

NOT_STORED = "this node does not hold that digest: ask one that does (`spore where`)"
GUEST_ROUTES = frozenset(("/v1/blob/{digest}", "/v1/chunks/{digest}", "/v1/healthz", "/v1/session", "/v1/renew"))
_DIGEST = re.compile(r"[0-9a-f]{64}")
_COUNT = re.compile(r"[0-9]{1,12}")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
SessionHandler = Callable[[web.Request, CertificateFacts], Awaitable[web.StreamResponse]]
JsonHandler = Callable[[bytes], Awaitable[object]]
OpenBlob = Callable[[Digest], Blob | None]
Renew = Callable[[CertificateFacts, bytes], bytes]
Pace = Callable[[str, int, str], Callable[[int], int]]


class BlobStore(Protocol):
    """The blocking methods of the blob store that this module uses."""

    def open_blob(self, digest: Digest) -> Blob | None: ...

    def open_trashed(self, digest: Digest) -> Blob | None: ...

    def leaves(self, digest: Digest) -> Sequence[Digest] | None: ...


class RenewalRejectedError(SporeError):
    """The issuer refuses to renew a certificate. The message is sent to the client."""

    code = Code.CERTIFICATE_INVALID


class Web(AppServer):
    """A node's HTTPS application. Start it before the listener, and stop it after the listener and the sessions.

    `renew` blocks and may raise RenewalRejectedError. `pace(peer, transfer, priority)` returns a rate limiter, which
    blocks until data may be sent and returns how many bytes.
    """

    def __init__(
        self,
        contexts: IdentityContexts,
        store: BlobStore,
        *,
        session: SessionHandler,
        metrics: Callable[[], Awaitable[bytes]],
        renew: Renew,
        report: Callable[[Report], None],
        refusals: RefusalLog,
        pace: Pace,
        rows: JsonHandler,
        trash: JsonHandler,
        safe: JsonHandler,
        may_read: Callable[[CertificateFacts, Digest], bool],
    ) -> None:
        self._contexts = contexts
        self._store = store
        self._session = session
        self._renew = renew
        self._report = report
        self._refusals = refusals
        self._pace = pace
        self.remove_node: Callable[[str], Awaitable[object]] | None = None  # set once the agent has started
        self.may_read = may_read  # blocks
        self._threads = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="web")
        self._streams = asyncio.Semaphore(STREAMS_MAX)
        app = web.Application(middlewares=[self._admit], client_max_size=REQUEST_BYTES_MAX)
        reads: dict[str, Handler] = {
            "/v1/blob/{digest}": self._blob,
            "/v1/chunks/{digest}": self._chunks,
            "/v1/healthz": self._healthz,
            "/v1/session": self._open_session,
            "/v1/trash/{digest}": self._trashed,
            "/metrics": functools.partial(answer_metrics, metrics),
        }
        posts: dict[str, Handler] = {
            "/v1/renew": self._answer_renewal,
            "/v1/authority": self._take_key,
            "/v1/leave": self._leave,
            "/v1/rows": functools.partial(_answer_json, "rows", rows),
            "/v1/safe": functools.partial(_answer_json, "safety", safe),
            "/v1/trash": functools.partial(_answer_json, "the trash", trash),
        }
        app.add_routes(starmap(web.get, reads.items()))  # these answer HEAD too
        app.add_routes(starmap(web.post, posts.items()))
        super().__init__(app, keepalive_timeout=IDLE_SECONDS, shutdown_timeout=STOP_SECONDS, tcp_keepalive=True)

    async def stop(self) -> None:
        await super().stop()
        self._threads.shutdown(wait=False, cancel_futures=True)

    @web.middleware
    async def _admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.transport is None or request.transport.is_closing():
            return hung_up(request)
        try:
            facts = self._facts(request)
        except PeerRejectedError as refusal:
            self._refusals.refused(refusal.reason, request.remote or "unknown", refusal.message)
            response = _text_response(403, refusal.message)
            response.force_close()
            return response
        if facts.scope is not None and not await self._is_in_scope(facts, request):
            return _text_response(403, outside_scope(facts))
        try:
            return await handler(request)
        except ConnectionError, PeerRejectedError:  # a closed connection shows no certificate
            return hung_up(request)

    async def _is_in_scope(self, guest: CertificateFacts, request: web.Request) -> bool:
        matched = request.match_info.route.resource
        if matched is None or matched.canonical not in GUEST_ROUTES:
            return False
        return "digest" not in request.match_info or await self._blocking(self.may_read, guest, _digest(request))

    def _facts(self, request: web.Request) -> CertificateFacts:
        return self._contexts.check(shown_certificate(request))

    async def _open_session(self, request: web.Request) -> web.StreamResponse:
        return await self._session(request, self._facts(request))

    async def _healthz(self, request: web.Request) -> web.Response:
        identity = self._contexts.identity
        padding = {PADDING_HEADER: "x" * len(request.headers.get(PADDING_HEADER, ""))}
        return web.json_response({"status": "ok", "cluster": identity.cluster, "node": identity.node}, headers=padding)

    async def _answer_renewal(self, request: web.Request) -> web.Response:
        if not self._contexts.identity.issuer:
            return _text_response(403, "this node is not an issuer: ask a host marked `issuer: true` in the hosts file")
        csr, facts = await request.read(), self._facts(request)  # 413 above `client_max_size`
        try:
            certificate = await self._blocking(self._renew, facts, csr)
        except RenewalRejectedError as refusal:
            self._report(Report("warning", "renewal-refused", f"node {facts.node}: {refusal}"))
            return _text_response(403, str(refusal))
        return web.Response(body=certificate, content_type="application/x-pem-file")

    async def _leave(self, request: web.Request) -> web.Response:
        facts = self._facts(request)
        if facts.ephemeral or not self._contexts.identity.issuer:
            return _text_response(403, "only an issuer removes a node, and only a persistent node may ask for it")
        if self.remove_node is None:
            return _text_response(409, "this issuer is starting: ask again")
        try:
            await self.remove_node(facts.node)
        except SporeError as refusal:
            return _text_response(409 if refusal.code is Code.CONFLICT else 403, str(refusal))
        return _text_response(200, f"{facts.node} is removed")

    async def _take_key(self, request: web.Request) -> web.Response:
        key, facts = await request.read(), self._facts(request)
        try:
            await self._blocking(take_key, self._contexts, key)
        except (IdentityError, OSError) as error:
            return _text_response(403, str(error))
        self._report(Report("info", "issuer", f"{facts.node} has sent the CA key: this node is an issuer now"))
        return _text_response(200, "this node is an issuer now")

    async def _chunks(self, request: web.Request) -> web.StreamResponse:
        digest = _digest(request)
        first = _number(request, "from", 0)
        count = min(_number(request, "count", LIST_PAGE_CHUNKS), LIST_PAGE_CHUNKS)
        leaves = await self._blocking(self._store.leaves, digest)
        if leaves is None:
            return _text_response(404, NOT_STORED)
        return web.Response(
            body=b"".join(leaves[first : first + count]),
            content_type="application/octet-stream",
            headers={"Spore-Chunks": str(len(leaves)), "ETag": _etag(digest)},
        )

    async def _blob(self, request: web.Request) -> web.StreamResponse:
        etag = _etag(_digest(request))
        if request.headers.get("If-None-Match", "") in (etag, "*"):
            return web.Response(status=304, headers={"ETag": etag})
        return await self._serve(request, self._store.open_blob, _text_response(404, NOT_STORED))

    async def _trashed(self, request: web.Request) -> web.StreamResponse:
        missing = _text_response(410, "its trash no longer has this version")
        return await self._serve(request, self._store.open_trashed, missing)

    async def _serve(self, request: web.Request, open_blob: OpenBlob, missing: web.Response) -> web.StreamResponse:
        digest = _digest(request)
        if (blob := await self._blocking(open_blob, digest)) is None:
            return missing
        try:
            return await self._answer_blob(request, digest, blob)
        finally:
            await self._blocking(blob.close)

    async def _answer_blob(self, request: web.Request, digest: Digest, blob: Blob) -> web.StreamResponse:
        headers = {"ETag": _etag(digest), "Accept-Ranges": "bytes", "Content-Type": "application/octet-stream"}
        size = blob.size
        try:
            partial = _wanted(request, headers["ETag"], size)
        except UnsatisfiableRangeError:
            return _text_response(
                416, f"the range starts past the end of the {size}-byte artifact", {"Content-Range": f"bytes */{size}"}
            )
        first, end = partial or (0, size)
        if partial:
            headers["Content-Range"] = f"bytes {first}-{end - 1}/{size}"
        response = web.StreamResponse(status=206 if partial else 200, headers=headers)
        response.content_length = end - first
        if request.method == "HEAD":
            await response.prepare(request)
            return response
        try:
            async with asyncio.timeout(STREAM_WAIT_SECONDS):
                await self._streams.acquire()
        except TimeoutError:
            return _text_response(
                503, "this node is at its limit of concurrent downloads: try again soon", {"Retry-After": "10"}
            )
        try:
            return await self._stream(request, response, blob, first, end)
        finally:
            self._streams.release()

    async def _stream(
        self, request: web.Request, response: web.StreamResponse, blob: Blob, first: int, end: int
    ) -> web.StreamResponse:
        """Send a byte range, and abort the connection instead of sending a piece from a file that has changed."""
        allow = self._pace(self._facts(request).node, id(request), request.headers.get(PRIORITY_HEADER, ""))
        try:
            piece = await self._blocking(self._read, blob, first, end, allow)
        except (StoreError, OSError) as error:
            return _text_response(503, f"this node can no longer read the artifact: {error}")
        await response.prepare(request)
        try:
            while True:
                async with asyncio.timeout(STALL_SECONDS):
                    await response.write(piece)
                first += len(piece)
                if first >= end:
                    break
                piece = await self._blocking(self._read, blob, first, end, allow)
            await response.write_eof()
        except ConnectionError:
            pass  # download tools disconnect once they have what they need
        except (StoreError, OSError) as error:  # includes TimeoutError, whose message is empty
            why = str(error) or f"the receiver took less than {PIECE_BYTES} bytes in {STALL_SECONDS:.0f} s"
            self._report(Report("warning", "blob-broken", f"sending to {request.remote} was cut short: {why}"))
            hung_up(request)
        return response

    def _read(self, blob: Blob, first: int, end: int, allow: Callable[[int], int]) -> bytearray:
        """Wait for the rate limiter and read a piece, into a new buffer because the transport may hold the last one."""
        piece = bytearray(allow(min(PIECE_BYTES, end - first)) if first < end else 0)
        with memoryview(piece) as view:
            read_checked(blob, view, first)
        return piece

    async def _blocking[T](self, function: Callable[..., T], *arguments: object) -> T:
        return await run_in(self._threads, function, *arguments)


async def _answer_json(subject: str, answer: JsonHandler, request: web.Request) -> web.Response:
    try:
        return web.json_response(await answer(await request.read()))
    except (ValueError, RecursionError) as error:
        return _text_response(400, f"invalid request about {subject}: {error}")


def _text_response(status: int, message: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(status=status, text=message + "\n", headers=headers)


def hung_up(request: web.Request) -> web.Response:
    """Abort the connection of a client that disconnected. aiohttp would log a raised ConnectionError as a bug."""
    if request.transport is not None:
        request.transport.abort()
    return web.Response()


def _etag(digest: Digest) -> str:
    return f'"{digest.hex()}"'


def _digest(request: web.Request) -> Digest:
    text = request.match_info["digest"]
    if not _DIGEST.fullmatch(text):
        raise web.HTTPBadRequest(text="a digest is 64 hexadecimal digits in lower case\n")
    return bytes.fromhex(text)


def _number(request: web.Request, name: str, default: int) -> int:
    text = request.query.get(name)
    if text is None:
        return default
    if not _COUNT.fullmatch(text):
        raise web.HTTPBadRequest(text=f"{name} must be a whole number\n")
    return int(text)


def _wanted(request: web.Request, etag: str, size: int) -> tuple[int, int] | None:
    """Parse the Range header. Ignore it if it is malformed, multipart or conditional on another ETag (RFC 9110)."""
    with suppress(MalformedRangeError):
        if request.headers.get("If-Range", etag) == etag:
            return byte_range(request.headers.get("Range"), size)
    return None
