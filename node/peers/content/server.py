"""The server side of the bulk protocol: HTTP/1.1 in blocking threads.

    GET  /v1/blob/{digest}                       the bytes; one Range; ETag is the digest
    GET  /v1/chunks/{digest}?from=F&count=N      chunk digests, 32 bytes each, at most 16,384
    GET  /v1/remains/{digest}?from=OFFSET        up to a chunk of a damaged copy
    GET, POST /v1/blocks/{digest}                checksums and bytes of 4 KiB blocks (see `block_delta`)
    GET  /v1/difference/{digest}?…               compressed XOR against an older version (see `xor_delta`)
    POST /v1/push/{transfer}                     an expected upload (see `inbox` and `upload_frames`)
    POST /v1/push/{transfer}/side                some chunks of a running upload (see `parallel_upload`)
    POST /v1/guess, /v1/guess/forwarded          a speculative upload (see `speculative_receiver`)
    POST /v1/mirror                              turns the connection into a tunnel (see `node.copying.mirror.tunnels`)

The listener passes on sockets whose ClientHello asks for ALPN `spore-bulk`, and `serve` runs in a thread for each. The
peer's certificate is checked in the handshake and at every request, so an open connection does not outlive a
revocation. A file is checked between each read and send, so a modified file ends the connection instead of serving
wrong bytes.

A guest may send only the requests in `_GUEST_REQUESTS`, and must be allowed to read every digest in them.
"""

import json
import re
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from node.peers.content.block_delta import hints_length, read_runs, runs_length, send_hints, send_runs
from node.peers.content.compression import BodyWriter, Compressor, Pace, accepts
from node.peers.content.http1 import (
    BULK_ALPN,
    HASH_ONLY_HEADER,
    LENGTH_HEADER,
    MIRROR_PATH,
    MORE_HEADER,
    BadHeadError,
    ChunkedBody,
    Head,
    UnsatisfiableRangeError,
    byte_range,
    read_head,
    response_head,
)
from node.peers.content.inbox import Expected, Inbox, NoSpareConnectionError
from node.peers.content.possession import Possession
from node.peers.content.range_reader import buffer_for, span_of
from node.peers.content.receiver import Receiver, WrongBytesHook
from node.peers.content.speculative_receiver import FORWARDED_PATH, GUESS_PATH
from node.peers.content.store import BulkBlobStore, read_checked
from node.peers.content.stream import ConnectionClosedError, Stream, StreamBrokenError, Timeouts, sentence_of
from node.peers.content.throttle import PRIORITY_HEADER, Throttle
from node.peers.content.tls_socket import TlsSocket
from node.peers.content.upload_frames import FrameReader
from node.peers.content.xor_delta import NOT_YET, XorDeltaWriter
from node.peers.pki.admission import PeerRejectedError, explain_handshake_error, outside_scope
from node.peers.pki.certificates import CertificateFacts
from node.peers.pki.tls import IdentityContexts
from protocol.chunks import CHUNK_BYTES, LIST_PAGE_CHUNKS, chunk_count, chunk_digest
from protocol.effects import Report
from protocol.events import Arrived
from protocol.log_events import LogEvent
from protocol.shutdown.small_downloads import route_digest
from protocol.values import ChunkRange, Digest, NodeId
from storage.blobstore.blobs import Blob, PartialBlob
from storage.blobstore.direct_writes import chunk_buffer
from storage.errors import StoreError

CONNECTIONS_MAX = 128  # each has a thread and a 1 MiB send buffer; the core admits 64 uploads at once
KEPT_MAX = 32  # above this, not counting side connections, each connection closes after its payload
FAILURES_LISTED_MAX = 1_000  # failures listed in a response: the number of items in one offer

_BLOB = re.compile(r"/v1/blob/([0-9a-f]{64})")
_CHUNKS = re.compile(r"/v1/chunks/([0-9a-f]{64})(?:\?from=(\d{1,10})&count=(\d{1,10}))?")
_BLOCKS = re.compile(r"/v1/blocks/([0-9a-f]{64})(?:\?from=(\d{1,10})&count=(\d{1,3}))?")
_DIFFERENCE = re.compile(
    r"/v1/difference/(?P<digest>[0-9a-f]{64})\?from=(?P<first>\d{1,10})&count=(?P<count>\d{1,3})"
    r"&older=(?P<older>[0-9a-f]{64})&by=(?P<by>place|path)&percent=(?P<percent>\d{1,2})"
)
_REMAINS = re.compile(r"/v1/remains/([0-9a-f]{64})\?from=(\d{1,18})")
_RELAY = re.compile(r"/v1/relay/([0-9a-f]{64})(/done)?")
_PUSH = re.compile(r"/v1/push/(\d{1,19})(/side)?")
_REQUEST = re.compile(r"(GET|POST) (\S{1,1024}) HTTP/1\.1")
_DIGEST = re.compile(r"[0-9a-f]{64}")
_GUEST_REQUESTS = {"GET": (_BLOB, _CHUNKS, _BLOCKS, _DIFFERENCE), "POST": (_BLOCKS, _RELAY, _PUSH)}


Headers = Mapping[str, str | int]
NO_HEADERS: Headers = {}
RequestHandler = Callable[[Stream, Head], dict[str, object]]  # returns the JSON of the response


class RelayHandler(Protocol):
    """Serves artifacts that this node relays between two others. `node.peers.transports.relay_server` implements it."""

    def ask(self, peer: NodeId, digest: Digest) -> tuple[int, dict[str, object]]: ...

    def finish(self, peer: NodeId, digest: Digest) -> tuple[int, dict[str, object]]: ...

    def open_blob(self, peer: NodeId, digest: Digest) -> Blob | None: ...

    def leaves(self, peer: NodeId, digest: Digest) -> Sequence[Digest] | None: ...


@dataclass(frozen=True, slots=True)
class Hooks:
    """The server's callbacks, run in its threads. `refused(reason, host, message)` reports a rejected peer."""

    on_arrived: Callable[[Arrived], None]
    on_wrong_bytes: WrongBytesHook
    on_report: Callable[[Report], None]
    refused: Callable[[str, str, str], None]


class BulkServer:
    """Serves bulk connections. The agent registers expected uploads in `inbox`."""

    def __init__(
        self,
        contexts: IdentityContexts,
        blobstore: BulkBlobStore,
        throttle: Throttle,
        hooks: Hooks,
        timeouts: Timeouts | None = None,
        *,
        may_read: Callable[[CertificateFacts, Digest], bool],
        tunnel: Callable[[Stream, Head], str],
        relay_server: RelayHandler,
        speculative_uploads: RequestHandler | None = None,
    ) -> None:
        self.contexts = contexts
        self.blobstore = blobstore
        self.throttle = throttle
        self.hooks = hooks
        self.inbox = Inbox(hooks.on_arrived)
        self.possession = Possession()
        self.may_read = may_read  # whether a guest may download this content
        self.tunnel = tunnel  # blocks until the tunnel ends, or returns why it is rejected
        self.relay_server = relay_server
        self.speculative_uploads = speculative_uploads  # None disables them
        self.timeouts = timeouts or Timeouts()
        # created here, because worker threads must not create TLS contexts
        self._context = contexts.server([BULK_ALPN])
        self._changed = threading.Condition()
        self._streams: set[Stream] = set()
        self._stopping = False

    def serve(self, sock: socket.socket, address: str) -> None:
        """Take over an accepted socket and serve it until it closes. Runs in its own thread and never raises."""
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tls = TlsSocket(self._context, sock, server_side=True)
        except OSError, ValueError:
            sock.close()  # the peer has already reset it
            return
        stream = Stream(tls, address, self.timeouts)
        try:
            if self._enter(stream):
                self._serve(stream, address)
        except Exception as error:  # a bug ends one connection and is logged; the agent continues
            self.report("error", "bulk_fault", f"serving {stream.peer} failed unexpectedly: {error!r}")
        finally:
            stream.close()
            with self._changed:
                self._streams.discard(stream)
                self._changed.notify_all()

    def stop(self, deadline_seconds: float) -> bool:
        """Abort all connections. Return whether their threads reported their results and ended in time."""
        with self._changed:
            self._stopping = True
            for stream in self._streams:
                stream.abort()
            return self._changed.wait_for(lambda: not self._streams, deadline_seconds)

    def keeps(self) -> bool:
        """Return whether a connection may stay open for another request."""
        with self._changed:
            return not self._stopping and len(self._streams) - self.inbox.side_count <= KEPT_MAX

    def report(self, level: str, event: LogEvent, message: str) -> None:
        self.hooks.on_report(Report(level, event, message))

    def _enter(self, stream: Stream) -> bool:
        with self._changed:
            if self._stopping or len(self._streams) >= CONNECTIONS_MAX:
                return False
            self._streams.add(stream)
            return True

    def _serve(self, stream: Stream, address: str) -> None:
        try:
            stream.handshake()
            stream.peer = self.contexts.check(stream.certificate).node
        except OSError as error:
            fault = explain_handshake_error(error)
            self.hooks.refused(fault.reason, address.rpartition(":")[0] or address, fault.message)
            return
        try:
            _Connection(self, stream).run()
        except ConnectionClosedError:
            pass  # a downloader cancels a request this way, and reports real errors itself
        except StreamBrokenError as error:
            self.report("info", "bulk_closed", sentence_of(error))
        except PeerRejectedError as error:  # the certificate became invalid after the handshake
            self.hooks.refused(error.reason, stream.peer, error.message)


class _Connection:
    """Serves the requests of one authenticated connection in order. An idle connection keeps no chunk buffer."""

    def __init__(self, server: BulkServer, stream: Stream) -> None:
        self._server = server
        self._stream = stream
        self._is_guest = True  # until the certificate is checked

    def run(self) -> None:
        while self._stream.await_byte(self._stream.timeouts.idle_seconds):
            self._stream.expect_within(self._stream.timeouts.head_seconds)
            try:
                keep = self._answer(read_head(self._stream))
            except BadHeadError as error:
                keep = self._refuse(400, sentence_of(error), keep=False)
            if not keep:
                return

    def _answer(self, head: Head) -> bool:
        """Handle one request. Return whether the connection can be reused."""
        facts = self._server.contexts.check(self._stream.certificate)
        request = _REQUEST.fullmatch(head.line)
        if not request:
            raise BadHeadError(f"{head.line[:60]!r} is not a request that this port serves")
        method, path, self._is_guest = request[1], request[2], facts.scope is not None
        digests = [bytes.fromhex(each) for each in _DIGEST.findall(path)]
        if self._is_guest and not self._is_in_scope(facts, method, path, digests):
            return self._refuse(403, outside_scope(facts), keep=False)
        return self._route(method, path, digests, head)

    def _is_in_scope(self, guest: CertificateFacts, method: str, path: str, digests: list[Digest]) -> bool:
        listed = any(pattern.fullmatch(path) for pattern in _GUEST_REQUESTS[method])
        return listed and all(self._server.may_read(guest, digest) for digest in digests)

    def _route(self, method: str, path: str, digests: list[Digest], head: Head) -> bool:
        """`digests` are those in the path, in order."""
        keep = not head.closes and (MORE_HEADER in head.headers or self._server.keeps())
        blocks = _BLOCKS.fullmatch(path)
        if method == "POST" and blocks:
            return self._with_blob(digests[0], keep, lambda blob: self._send_blocks(digests[0], blob, head, keep))
        if method == "POST" and (relay := _RELAY.fullmatch(path)):
            return self._relay(digests[0], bool(relay[2]), head, keep)
        if (method, path) == ("POST", MIRROR_PATH):
            refusal = self._server.tunnel(self._stream, head)
            return bool(refusal) and self._refuse(503, refusal, keep=False)
        if method == "POST" and path in (GUESS_PATH, FORWARDED_PATH) and self._server.speculative_uploads:
            return self._json(200, self._server.speculative_uploads(self._stream, head), keep)
        if method == "POST":
            if push := _PUSH.fullmatch(path):
                return self._push(int(push[1]), bool(push[2]), head, keep)
            return self._refuse(404, "no such resource", keep=False)
        if head.has_body:
            raise BadHeadError("a GET request has no body")
        if _BLOB.fullmatch(path):
            digest = digests[0]
            return self._with_blob(digest, keep, lambda blob: self._send_blob(digest, blob, head, keep), coming=True)
        if asked := _DIFFERENCE.fullmatch(path):
            send = partial(self._send_xor_delta, asked, digests, head, keep)
            return self._with_blob(digests[0], keep, send, coming=True)
        if remains := _REMAINS.fullmatch(path):
            return self._bytes(200, self._server.blobstore.remains(digests[0], int(remains[2])), keep)
        keep = not head.closes  # regardless of load: after checksums, the request for the payload follows at once
        if blocks:
            first, count = _page_in(blocks)
            return self._with_blob(digests[0], keep, lambda blob: self._send_hints(blob, first, count, keep))
        if chunks := _CHUNKS.fullmatch(path):
            return self._chunks(digests[0], *_page_in(chunks), keep)
        return self._refuse(404, "no such resource", keep=keep)

    def _with_blob(self, digest: Digest, keep: bool, answer: Callable[[Blob], bool], coming: bool = False) -> bool:
        """Call `answer` with the stored blob, or send 404. With `coming`, an unfinished download is served too."""
        try:
            relay_server = self._server.relay_server
            blob = self._server.blobstore.open_blob(digest) or relay_server.open_blob(self._stream.peer, digest)
            if blob is None and coming:
                # The download may be published between the two lookups.
                blob = self._server.blobstore.open_partial(digest) or self._server.blobstore.open_blob(digest)
        except (StoreError, OSError) as error:
            return self._refuse(500, sentence_of(error), keep=keep)
        if blob is None:
            message = f"{self._server.contexts.identity.node} does not hold {digest.hex()}"
            return self._refuse(404, message, keep, NOT_YET)
        try:
            return answer(blob)
        except UnsatisfiableRangeError:
            return self._refuse(416, "the range is out of bounds", keep, {"Content-Range": f"bytes */{blob.size}"})
        except (StoreError, OSError) as error:
            self._server.report("warning", "blob_changed", f"stopped serving {digest.hex()}: {error}")
            return False  # the truncated body signals the failure to the peer
        finally:
            blob.close()

    def _send_blob(self, digest: Digest, blob: Blob, head: Head, keep: bool) -> bool:
        wanted = head.headers.get("range")
        part = byte_range(wanted and wanted.replace(" ", ""), blob.size)
        first, end = part or (0, blob.size)
        if isinstance(blob, PartialBlob) and not blob.covers(first, end):
            return self._refuse(404, f"{self._server.contexts.identity.node} does not have these bytes yet", keep=keep)
        headers: dict[str, str | int] = {"ETag": f'"{digest.hex()}"', "Accept-Ranges": "bytes"}
        if part:
            headers["Content-Range"] = f"bytes {first}-{end - 1}/{blob.size}"
        if HASH_ONLY_HEADER in head.headers and end - first <= CHUNK_BYTES:
            read_checked(blob, view := chunk_buffer()[: end - first], first)
            return self._bytes(200, chunk_digest(view), keep, {**headers, HASH_ONLY_HEADER: 1})
        allow = self._pace(head, digest, blob.size)
        body = self._begin_body(206 if part else 200, end - first, head, allow, keep, headers)
        buffer = buffer_for(end - first)
        for offset in range(first, end, CHUNK_BYTES):
            view = buffer[: min(CHUNK_BYTES, end - offset)]
            read_checked(blob, view, offset)
            body.send(view)
        body.end()
        return keep

    def _begin_body(
        self, status: int, length: int, request: Head, allow: Pace, keep: bool, headers: Headers
    ) -> BodyWriter:
        """Send the head of a response with payload. The body is chunked if parts of it may be compressed."""
        compressor = self._compressor(request)
        if compressor is not None and compressor.may_help(length):
            self._head(status, None, keep, {**headers, LENGTH_HEADER: length})
            return BodyWriter(self._stream, allow, compressor)
        self._head(status, length, keep, headers)
        return BodyWriter(self._stream, allow, None)

    def _compressor(self, request: Head) -> Compressor | None:
        return Compressor(self._stream, self._server.throttle) if accepts(request) else None

    def _send_xor_delta(self, asked: re.Match[str], digests: list[Digest], head: Head, keep: bool, blob: Blob) -> bool:
        digest, older_digest = digests
        run, node = ChunkRange(int(asked["first"]), int(asked["count"])), self._server.contexts.identity.node
        if not run.count or run.first + run.count > chunk_count(blob.size):
            raise BadHeadError(f"the range of {run.count} chunks from chunk {run.first} is empty or out of bounds")
        if isinstance(blob, PartialBlob) and not blob.covers(*span_of(run, blob.size)):
            return self._refuse(404, f"{node} does not have these bytes yet", keep, NOT_YET)
        if isinstance(blob, PartialBlob) and asked["by"] == "path" and blob.layout is None:
            return self._refuse(404, f"{node} does not have the listing yet", not head.closes, NOT_YET)
        older = self._server.blobstore.delta_bases.beside(blob, older_digest, asked["by"] == "path")
        if older is None:  # keep the connection regardless of load: a request for whole chunks follows at once
            return self._refuse(404, f"{node} does not hold {asked['older']}", keep=not head.closes)
        with closing(older):
            xor_delta = XorDeltaWriter(self._stream)
            self._head(200, None, keep)
            allow = self._pace(head, digest, blob.size)
            xor_delta.send(blob, older, run, int(asked["percent"]), allow, self._compressor(head))
        return keep

    def _send_hints(self, blob: Blob, first: int, count: int, keep: bool) -> bool:
        self._head(200, hints_length(blob.size, first, count), keep)
        send_hints(self._stream, blob, first, count, chunk_buffer())
        return keep

    def _send_blocks(self, digest: Digest, blob: Blob, head: Head, keep: bool) -> bool:
        runs = read_runs(self._stream, head.length, blob.size)
        allow = self._pace(head, digest, blob.size)
        body = self._begin_body(200, runs_length(blob.size, runs), head, allow, keep, {})
        send_runs(body, blob, runs, chunk_buffer())
        return keep

    def _pace(self, head: Head, digest: Digest, size_bytes: int) -> Pace:
        priority = head.headers.get(PRIORITY_HEADER, "")
        digests = [route_digest(digest, size_bytes), digest]  # the first is the route, and any may be urgent
        return self._server.throttle.pace(self._stream.peer, id(self._stream), priority, digests)

    def _chunks(self, digest: Digest, first: int, count: int, keep: bool) -> bool:
        try:
            leaves = self._server.blobstore.leaves(digest)
            if leaves is None:
                leaves = self._server.relay_server.leaves(self._stream.peer, digest)
        except (StoreError, OSError) as error:
            return self._refuse(500, sentence_of(error), keep=keep)
        if leaves is None:
            return self._refuse(404, f"there is no chunk list of {digest.hex()} here", keep=keep)
        page = b"".join(leaves[first : first + min(count or LIST_PAGE_CHUNKS, LIST_PAGE_CHUNKS)])
        return self._bytes(200, page, keep)

    def _bytes(self, status: int, content: bytes, keep: bool, more: Headers = NO_HEADERS) -> bool:
        self._head(status, len(content), keep, more)
        self._stream.send(content)
        return keep

    def _relay(self, digest: Digest, done: bool, head: Head, keep: bool) -> bool:
        """Handle a request to relay an artifact, or the confirmation that the peer has received it."""
        relay_server = self._server.relay_server
        if head.has_body:
            raise BadHeadError("this request has no body")
        status, answer = (relay_server.finish if done else relay_server.ask)(self._stream.peer, digest)
        return self._json(status, answer, keep)

    def _push(self, transfer: int, is_side: bool, head: Head, keep: bool) -> bool:
        waits = head.headers.get("expect", "").lower() == "100-continue"
        if head.headers.get("transfer-encoding", "").lower() != "chunked":
            return self._refuse(411, "an upload must use chunked transfer coding", keep=False)
        claim = self._server.inbox.claim_side if is_side else self._server.inbox.claim
        try:
            expected = claim(self._stream.peer, transfer, self._stream.abort)
        except NoSpareConnectionError as error:
            return self._refuse(503, str(error), keep=False)
        if expected is None:
            message = f"transfer {transfer} is not expected from {self._stream.peer}"
            return self._refuse(409, message, keep=keep and waits)
        if not self._receive(expected, waits):
            return False
        failed = [(record.digest.hex(), why) for record, why in expected.failed[:FAILURES_LISTED_MAX]]
        return self._json(200, {"complete": len(expected.complete), "failed": failed}, keep)

    def _receive(self, expected: Expected, waits: bool) -> bool:
        """Receive an upload and report its result exactly once. Return whether the request body was complete."""
        frames = FrameReader(ChunkedBody(self._stream), self._stream.peer)
        possession = self._server.possession if self._is_guest else None
        receiver = Receiver(expected, self._server.blobstore, frames, self._server.hooks.on_wrong_bytes, possession)
        why = "the upload was interrupted"
        try:
            if waits:
                self._stream.send(response_head(100, {}))
            self._stream.flow()
            self._stream.may_be_silent = lambda: bool(expected.sides)
            receiver.receive()
            why = f"{self._stream.peer} ended its upload without sending this artifact"
            return True
        except StreamBrokenError as error:
            why = sentence_of(error)
            if expected.main is None:
                self._server.report("warning", "upload_broken", why)
            return False
        finally:
            self._stream.may_be_silent = lambda: False
            try:
                receiver.close()
            finally:
                self._server.inbox.finish(expected, why)

    def _head(self, status: int, length: int | None, keep: bool, more: Headers = NO_HEADERS) -> None:
        """Send a response head. A length of None selects chunked coding."""
        framing: Headers = {"Transfer-Encoding": "chunked"} if length is None else {"Content-Length": length}
        headers = {**framing, "Content-Type": "application/octet-stream", **more}
        if not keep:
            headers["Connection"] = "close"
        self._stream.send(response_head(status, headers))

    def _refuse(self, status: int, message: str, keep: bool, more: Headers = NO_HEADERS) -> bool:
        return self._json(status, {"error": message}, keep, more)

    def _json(self, status: int, content: object, keep: bool, more: Headers = NO_HEADERS) -> bool:
        body = json.dumps(content, separators=(",", ":")).encode()
        return self._bytes(status, body, keep, {"Content-Type": "application/json", **more})


def _page_in(request: re.Match[str]) -> tuple[int, int]:
    """Return the parameters `from` and `count`, or 0 for each if the request has none."""
    _, first, count = request.groups("0")
    return int(first), int(count)
