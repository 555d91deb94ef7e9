"""A pool of connections to an object store, which honours the proxy settings of the environment."""

from __future__ import annotations

import base64
import os
import socket
import ssl
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from http.client import HTTPConnection, HTTPSConnection
from io import BufferedReader
from urllib.parse import unquote, urlsplit

from node.objectstore.values import BucketUnusableError

STALL_SECONDS = 30.0  # without a byte in either direction
KEPT_SECONDS = 4.0  # servers close idle connections, the quickest (Node.js) after 5 s


class Connection:
    """A connection to one server. The caller must return it to the pool or close it."""

    def __init__(self, origin: str, http: HTTPConnection) -> None:
        self.origin = origin
        self.http = http
        self.idle_since = 0.0  # 0 until first used
        self._incoming: BufferedReader | None = None

    def opened(self) -> tuple[socket.socket, BufferedReader]:
        if self._incoming is None:
            self.http.connect()
            self._incoming = self.http.sock.makefile("rb")
        return self.http.sock, self._incoming

    def close(self) -> None:
        if self._incoming is not None:
            self._incoming.close()
        self.http.close()

    def cut(self) -> None:
        """Abort the connection. Any thread may call this."""
        if (sock := self.http.sock) is not None:
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)


class Connections:
    """The pool of one bucket. Its size is bounded by the number of concurrent threads."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._env = env
        self._lock = threading.Lock()
        self._idle: list[Connection] = []

    def take(self, origin: str) -> Connection:
        with self._lock:
            while self._idle:
                kept = self._idle.pop()
                if kept.origin == origin and time.monotonic() - kept.idle_since < KEPT_SECONDS:
                    return kept
                kept.close()
            return Connection(origin, self._new(origin))

    def give_back(self, connection: Connection) -> None:
        connection.idle_since = time.monotonic()
        with self._lock:
            self._idle.append(connection)

    def close(self) -> None:
        with self._lock:
            while self._idle:
                self._idle.pop().close()

    def _new(self, origin: str) -> HTTPConnection:
        parts = urlsplit(origin)
        host = parts.hostname or ""
        if parts.scheme == "http":
            return HTTPConnection(host, parts.port or 80, timeout=STALL_SECONDS)
        if not (named := self._proxy_for(host)):
            return HTTPSConnection(host, parts.port or 443, timeout=STALL_SECONDS, context=self._context)
        proxy, headers = urlsplit(named if "://" in named else f"http://{named}"), {}
        if proxy.username:
            login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
            headers["Proxy-Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        http = HTTPSConnection(proxy.hostname or "", proxy.port or 80, timeout=STALL_SECONDS, context=self._context)
        http.set_tunnel(host, parts.port or 443, headers)
        return http

    def _proxy_for(self, host: str) -> str:
        spared = (self._env.get("no_proxy") or self._env.get("NO_PROXY", "")).replace(" ", "").split(",")
        if any(name == "*" or f".{host}".endswith(f".{name.lstrip('.')}") for name in spared if name):
            return ""
        return self._env.get("https_proxy") or self._env.get("HTTPS_PROXY", "")

    @cached_property
    def _context(self) -> ssl.SSLContext:
        bundle = self._env.get("AWS_CA_BUNDLE") or self._env.get("SSL_CERT_FILE")
        try:
            return ssl.create_default_context(cafile=os.path.expanduser(bundle) if bundle else None)
        except OSError as error:
            raise BucketUnusableError(f"the certificates in {bundle} cannot be read: {error.strerror}") from None
