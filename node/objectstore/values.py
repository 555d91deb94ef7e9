"""What callers and stores say to each other: objects, sources of bytes, errors, and the hold on running requests."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

from protocol.errors import NO_REASON, Code, SporeError

PATIENCE_SECONDS = 60.0  # of trying again without success: a store's restart fits, and a wrong endpoint is told soon
ANYTHING: Final = "anything"


class BucketError(SporeError):
    """What went wrong, as one sentence that names the object or the bucket, and never a secret."""

    code = Code.BUCKET_ERROR


class Missing(BucketError):
    """There is no such object, or no such unfinished upload."""

    code = Code.NOT_FOUND


class Conflict(BucketError):
    """The object is not the one that the caller expected: somebody else has written it."""

    code = Code.CONFLICT


class BucketDeniedError(BucketError):
    """The store does not let these credentials do this."""

    code = Code.BUCKET_DENIED


class BucketUnusableError(BucketError):
    """No request can succeed: there is no such bucket, or there are no credentials that the store knows."""


class Unavailable(BucketError):
    """The store did not answer, or asked for patience, for as long as it was tried. Later it may work."""

    code = Code.BUCKET_UNAVAILABLE
    store_code = ""  # the error code in the last response, such as `SlowDown`


class Stopped(BucketError):
    """The caller gave up."""

    code = Code.CANCELLED


@dataclass(frozen=True, slots=True)
class Info:
    """One object, as the store describes it."""

    key: str
    size: int
    etag: str  # without quotes
    modified: int = 0  # seconds since 1970
    md5: str = ""  # in hex: of the bytes, or `MD5-N` of the MD5s of N parts. A list may be wrong in it, `stat` is not
    generation: str = ""  # of GCS
    metadata: Mapping[str, str] = field(default_factory=dict)  # not in lists


Replaces = Info | Literal["anything"] | None  # what a write may take the place of; None: nothing


class Source(Protocol):
    """Bytes that are read by ranges, by several threads, and perhaps twice. A `Blob` of the depot is one."""

    @property
    def size(self) -> int: ...

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill `view` from `offset` on; the count is shorter only at the end."""
        ...

    def check(self) -> None:
        """Raises when the bytes are no longer what they were. What it raises reaches the caller as it is."""
        ...


@dataclass(frozen=True, slots=True)
class InMemory:
    """A source of few bytes."""

    content: bytes

    @property
    def size(self) -> int:
        return len(self.content)

    def read_into(self, view: memoryview, offset: int) -> int:
        piece = self.content[offset : offset + len(view)]
        view[: len(piece)] = piece
        return len(piece)

    def check(self) -> None:
        """Memory does not change."""


class Control:
    """The caller's hold on all requests of one bucket: it paces them, counts for them, and ends them.

    `pace` is asked before bytes are sent, says how many of them may go, and returns when they may: `Throttle.allow`.
    `abort` makes it something that a `Job` of the bulk path can hold.
    """

    def __init__(self, pace: Callable[[int], int] = int, patience_seconds: float = PATIENCE_SECONDS) -> None:
        self.pace = pace
        self.patience_seconds = patience_seconds
        self.sent_bytes = self.received_bytes = self.retries = 0  # of objects' contents, with what went twice
        self.trouble = NO_REASON  # why the last request is being tried again; empty once one has succeeded
        self.stopped = threading.Event()
        self._lock = threading.Lock()
        self._cuts: set[Callable[[], None]] = set()  # bounded by the threads

    def count(self, sent_bytes: int = 0, received_bytes: int = 0, retries: int = 0) -> None:
        with self._lock:
            self.sent_bytes += sent_bytes
            self.received_bytes += received_bytes
            self.retries += retries

    def abort(self) -> None:
        """From any thread: requests end with `Stopped`, now and from now on."""
        with self._lock:
            self.stopped.set()
            for cut in self._cuts:
                cut()

    def check(self) -> None:
        if self.stopped.is_set():
            raise Stopped("it was stopped")

    def hold(self, cut: Callable[[], None]) -> None:
        """`abort` calls it, until it is released."""
        with self._lock:
            self.check()
            self._cuts.add(cut)

    def release(self, cut: Callable[[], None]) -> None:
        with self._lock:
            self._cuts.discard(cut)
