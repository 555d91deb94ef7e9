"""A loopback proxy in front of a test's object store, which records every request and injects failures.

It also makes the checks that S3 makes and moto omits: Content-MD5, the signature (computed by botocore), clock skew and
the session token.
"""

import base64
import hashlib
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

KEY, SECRET = "GK" + "7e57" * 6, "5ec2e7" * 10 + "0000"  # Garage accepts only this shape
SKEW_SECONDS = 900


@dataclass
class Asked:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes = field(repr=False)
    size: int = 0  # bytes in the request body, which is not kept
    status: int = 0  # the object store's HTTP status, or 0 if the request was not forwarded

    @property
    def key(self) -> str:
        """Return the object key, prefixed with the bucket."""
        return unquote(urlsplit(self.target).path[1:])

    @property
    def query(self) -> dict[str, str]:
        return dict(parse_qsl(urlsplit(self.target).query, keep_blank_values=True))


@dataclass
class Reply:
    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    cut_at: int | None = None  # close the connection after this many body bytes; -1 closes it before the response
    unsized: bool = False  # add no Content-Length to the response to a HEAD


def error(status: int, code: str, **headers: str) -> Reply:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return Reply(status, named, f"<Error><Code>{code}</Code><Message>As the test says.</Message></Error>".encode())


Rule = Callable[[Asked, Callable[[], Reply]], Reply]  # takes the request and a function that forwards it


class Gate:
    def __init__(self, store_port: int, scheme: str, host: str = "127.0.0.1") -> None:
        self.store_port, self.scheme = store_port, scheme
        self.completes_moto = True  # check the preconditions that moto ignores; off for a real server
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self.reset()
        self._server = _Server((host, 0), _Handler)
        self._server.gate = self
        self.url = f"http://{host}:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def reset(self) -> None:
        self.seen: list[Asked] = []
        self.down = False  # if set, every connection is closed without a response
        self.rule: Rule = lambda asked, store: store()
        self.clock_seconds = 0.0  # how far the server's clock is ahead
        self.token: str | None = None  # the only valid session token

    def close(self) -> None:
        self._server.shutdown()
        self.cut()
        self._server.server_close()

    def cut(self) -> None:
        """Close every open connection."""
        for sock in list(self._open):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def fail(self, times: int, how: Rule | Reply, when: Callable[[Asked], object] = bool) -> None:
        """Answer the next `times` requests that match `when` with `how`."""
        earlier, left = self.rule, [times]

        def rule(asked: Asked, store: Callable[[], Reply]) -> Reply:
            with self._lock:
                due = left[0] > 0 and bool(when(asked))
                left[0] -= due
            if not due:
                return earlier(asked, store)
            return how if isinstance(how, Reply) else how(asked, store)

        self.rule = rule

    def uploaded_bytes(self, url: str = "") -> int:
        """Return the bytes uploaded below `url`. The filter excludes late requests from an earlier test."""
        below = url.partition("://")[2]
        return sum(asked.size for asked in list(self.seen) if asked.method == "PUT" and below in asked.key)

    def answer(self, asked: Asked) -> Reply:
        self.seen.append(asked)
        try:
            return self.rule(asked, lambda: self._refusal(asked) or self._of_store(asked))
        finally:
            asked.body = b""

    def _refusal(self, asked: Asked) -> Reply | None:
        md5 = base64.b64encode(hashlib.md5(asked.body).digest()).decode()
        # Azurite also rejects this, but with a different code than Azure
        if asked.headers.get("content-md5", md5) != md5:
            return error(400, "Md5Mismatch" if self.scheme == "az" else "BadDigest")
        if self.scheme != "s3":
            return None
        if not is_signed(asked, "s3"):
            return error(403, "SignatureDoesNotMatch")
        now = time.time() + self.clock_seconds
        earliest, latest = (
            time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now + by)) for by in (-SKEW_SECONDS, SKEW_SECONDS)
        )
        if not earliest <= asked.headers["x-amz-date"] <= latest:
            return error(403, "RequestTimeTooSkewed")
        if self.token is not None and asked.headers.get("x-amz-security-token") != self.token:
            return error(400, "ExpiredToken")
        return None

    def _of_store(self, asked: Asked) -> Reply:
        reply = self._as_google(asked) if self.scheme == "gs" else self._passed_on(asked, asked.headers)
        asked.status = reply.status
        return reply

    def _passed_on(self, asked: Asked, headers: dict[str, str]) -> Reply:
        # moto ignores preconditions on these requests
        copies_or_completes = "x-amz-copy-source" in headers or asked.method == "POST"
        if self.completes_moto and copies_or_completes and headers.keys() & {"if-match", "if-none-match"}:
            look = Asked("HEAD", asked.target.partition("?")[0], {}, b"")
            there = self._passed_on(look, {"authorization": headers["authorization"]})
            etag = there.headers.get("etag", "") if there.status == 200 else ""
            if etag.strip('"')[:32] != headers.get("if-match", "").strip('"')[:32]:
                return error(412, "PreconditionFailed")
        with closing(HTTPConnection("127.0.0.1", self.store_port, timeout=120)) as connection:
            connection.request(asked.method, asked.target, asked.body or None, headers)
            with connection.getresponse() as answer:
                return Reply(answer.status, {name.lower(): value for name, value in answer.getheaders()}, answer.read())

    def _as_google(self, asked: Asked) -> Reply:
        """Emulate GCS: preconditions use generations instead of ETags, and multipart uploads have no preconditions or
        MD5.
        """
        if any(name.startswith("x-amz-") for name in asked.headers) or "if-none-match" in asked.headers:
            return error(400, "InvalidArgument")
        headers = {re.sub("x-goog-(?=meta|copy)", "x-amz-", name): value for name, value in asked.headers.items()}
        headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY}/20260101/us-east-1/s3/aws4_request"
        if (generation := headers.get("x-goog-if-generation-match")) is not None:
            if asked.query:
                return error(400, "NotImplemented")
            headers |= {"if-none-match": "*"} if generation == "0" else {"if-match": f'"{int(generation):032x}"'}
        reply = self._passed_on(asked, headers)
        reply.headers = {name.replace("x-amz-meta-", "x-goog-meta-"): value for name, value in reply.headers.items()}
        if etag := reply.headers.get("etag", "").strip('"'):
            reply.headers["x-goog-generation"] = str(int(etag[:32], 16))
            if "-" not in etag:
                reply.headers["x-goog-hash"] = f"crc32c=AAAAAA==, md5={base64.b64encode(bytes.fromhex(etag)).decode()}"
        return reply


def is_signed(asked: Asked, service: str) -> bool:
    """Return whether botocore computes the same signature."""
    from botocore.auth import S3SigV4Auth, SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    said = re.search(
        r"=\w+/\d+/([\w-]+)/.*SignedHeaders=([^,]+), ?Signature=(\w+)", asked.headers.get("authorization", "")
    )
    if not said or any(name.startswith("x-amz-") and name not in said[2].split(";") for name in asked.headers):
        return False
    headers = {name: asked.headers[name] for name in said[2].split(";")}
    request = AWSRequest(asked.method, f"http://{headers['host']}{asked.target}", headers, asked.body)
    request.context["timestamp"] = headers["x-amz-date"]
    signer = (S3SigV4Auth if service == "s3" else SigV4Auth)(Credentials(KEY, SECRET), service, said[1])
    return bool(signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request) == said[3])


class _Server(ThreadingHTTPServer):
    gate: Gate
    request_queue_size = 128


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def handle(self) -> None:
        self.server.gate._open.add(self.connection)
        with suppress(OSError, HTTPException):
            super().handle()
        self.server.gate._open.discard(self.connection)

    def _serve(self) -> None:
        gate, size = self.server.gate, int(self.headers.get("content-length", 0))
        self.close_connection = True
        if gate.down:
            return
        body = self.rfile.read(size)
        asked = Asked(
            self.command, self.path, {name.lower(): value for name, value in self.headers.items()}, body, len(body)
        )
        if len(body) < size:
            asked.body = b""
            gate.seen.append(asked)
            return
        reply = gate.answer(asked)
        if reply.cut_at == -1:
            return
        headers = {
            name: value for name, value in reply.headers.items() if name not in ("connection", "transfer-encoding")
        }
        headers["date"] = formatdate(time.time() + gate.clock_seconds, usegmt=True)
        if self.command != "HEAD" or ("content-length" not in headers and not reply.unsized):
            headers["content-length"] = str(len(reply.body))
        self.send_response_only(reply.status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply.body[: reply.cut_at])
        self.close_connection = reply.cut_at is not None

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _serve

    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""
