"""The types of the object store client: object attributes, byte sources, errors and request control."""

import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol
from weakref import WeakSet

from node.objectstore.pool import RequestPool
from protocol.errors import NO_REASON, Code, SporeError

RETRY_SECONDS = 60.0  # retry period: outlasts a store's restart, yet reports a wrong endpoint soon
ANYTHING: Final = "anything"


class BucketError(SporeError):
    """An object store request failed. The message names the object or bucket, and never contains a secret."""

    code = Code.BUCKET_ERROR
    status = 0  # the HTTP status of a rejection
    store_code = ""  # the error code in the last response, such as `SlowDown`


class ObjectMissingError(BucketError):
    """The object or unfinished upload does not exist."""

    code = Code.NOT_FOUND


class UploadDiscardedError(ObjectMissingError):
    """The store rejected the parts of an unfinished upload, so it was aborted. A new upload may succeed."""


class UnsupportedRequestError(BucketError):
    """The store does not implement this request, or one of its headers."""


class ObjectConflictError(BucketError):
    """Another writer has changed the object."""

    code = Code.CONFLICT


class ObjectArchivedError(BucketError):
    """The object is in an archive tier."""

    code = Code.BUCKET_ARCHIVED


class BucketDeniedError(BucketError):
    """The credentials lack permission for this request."""

    code = Code.BUCKET_DENIED


class BucketUnusableError(BucketError):
    """No request can succeed: the bucket does not exist, or there are no valid credentials."""


class BucketCredentialsError(BucketUnusableError):
    """The credentials are missing, wrong or expired, even after they were loaded again."""

    code = Code.BUCKET_CREDENTIALS


class BucketUnavailableError(BucketError):
    """The store was unreachable or throttling for the whole retry period. A later attempt may succeed."""

    code = Code.BUCKET_UNAVAILABLE


class RequestAbortedError(BucketError):
    """The caller aborted the request."""

    code = Code.CANCELLED


@dataclass(frozen=True, slots=True)
class Info:
    key: str
    size: int
    etag: str  # without quotes
    modified: int = 0  # Unix time
    md5: str = ""  # hex MD5, or `MD5-N` over N parts' MD5s; reliable from `stat`, not from a listing
    generation: str = ""  # GCS only
    metadata: Mapping[str, str] = field(default_factory=dict)  # empty in listings
    archived: bool = False  # it needs a restore before a read; in a listing, it may need one


@dataclass(frozen=True, slots=True)
class Noncurrent:
    """A replaced or deleted version of an object, or a delete marker. A versioned bucket bills for it."""

    key: str
    version: str
    size: int
    is_marker: bool = False


Replaces = Info | Literal["anything"] | None  # what a write may overwrite; None requires that the key is absent


class Source(Protocol):
    """Bytes that several threads read by range, possibly twice. A blob store's `Blob` is one."""

    @property
    def size(self) -> int: ...

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill `view` from `offset`, and return the count, which is short only at the end."""

    def check(self) -> None:
        """Raise if the bytes have changed. The exception reaches the caller unchanged."""


@dataclass(frozen=True, slots=True)
class InMemory:
    content: bytes

    @property
    def size(self) -> int:
        return len(self.content)

    def read_into(self, view: memoryview, offset: int) -> int:
        piece = self.content[offset : offset + len(view)]
        view[: len(piece)] = piece
        return len(piece)

    def check(self) -> None:
        """Do nothing: the content is immutable."""


class RequestControl:
    """Schedules, rate-limits, counts and aborts all requests to one bucket.

    `pace(n)` blocks before a send and returns how many of `n` bytes may be sent. `download_pace` limits reads.
    For `streams`, see `RequestPool`.
    """

    def __init__(
        self, pace: Callable[[int], int] = int, patience_seconds: float = RETRY_SECONDS, streams: int = 0
    ) -> None:
        self.pool = RequestPool(streams)
        self.pace = pace
        self.download_pace: Callable[[int], int] = int
        self.patience_seconds = patience_seconds
        self.sent_bytes = self.received_bytes = self.retries = 0  # object content, including retransmissions
        self.trouble = NO_REASON  # why the last request is being retried; cleared by a success
        self.stopped = threading.Event()
        self._lock = threading.Lock()
        self._sockets: WeakSet[socket.socket] = WeakSet()

    def count(self, sent_bytes: int = 0, received_bytes: int = 0, retries: int = 0) -> None:
        with self._lock:
            self.sent_bytes += sent_bytes
            self.received_bytes += received_bytes
            self.retries += retries
        if sent_bytes:
            self.pool.uploads.count(sent_bytes)
        if received_bytes:
            self.pool.downloads.count(received_bytes)

    def abort(self) -> None:
        """Make current and future requests raise RequestAbortedError. Any thread may call this."""
        with self._lock:
            self.stopped.set()
            for sock in self._sockets:
                with suppress(OSError):
                    socket.socket.shutdown(sock, socket.SHUT_RDWR)  # below TLS, whose state another thread uses

    def check(self) -> None:
        if self.stopped.is_set():
            raise RequestAbortedError("it was stopped")

    def watch(self, sock: socket.socket) -> None:
        """Make `abort` shut down a connection."""
        with self._lock:
            self.check()
            self._sockets.add(sock)
