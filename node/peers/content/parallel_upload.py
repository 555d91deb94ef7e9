"""Spreads the chunks of one large upload over several connections (see `protocol.links.parallelism`).

After the receiver's `100 Continue`, the sender may open *side connections* with
`POST /v1/push/{transfer}/side`. Each carries the artifact's chunk list and some of its chunks, in the usual frames.
All connections take their next chunk from one queue, so a faster one carries more. The main connection closes the
artifact after the others have been answered, and it alone decides the upload's result.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from node.base.host.daemon_calls import start_thread
from node.peers.content.stream import StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES
from protocol.links.parallelism import FAR_MS, connections_for

NEAR_CHUNKS_MIN, FAR_CHUNKS_MIN = 32, 4  # per connection; fewer are sent before a new connection is up to speed
BYTES_PER_SECOND_MIN = 128 << 10  # a slower link is full, and each share of it could look stalled
LIMIT_BYTES_PER_SECOND = 2 << 20  # the part of a rate limit that justifies one more connection


class SharedChunks:
    """The chunks of one artifact that no connection has taken yet. Thread-safe.

    `send_side` runs in a new thread for each side connection. It sends the chunks of `taken`, inside `sending`.
    """

    def __init__(
        self, indexes: Iterable[int], round_trip_ms: int, limit: float, send_side: Callable[[SharedChunks], None]
    ) -> None:
        """`limit` is the rate limit for this peer, in bytes per second."""
        self._left = deque(indexes)
        self._round_trip_ms = round_trip_ms
        self._limit = limit
        self._send_side = send_side
        self._changed = threading.Condition()
        self._connections = 1
        self._sending = 0  # side connections whose chunks the receiver has not confirmed
        self._failure = ""

    def lead(self) -> Iterator[int]:
        """Yield the main connection's chunks, and open side connections as its speed becomes known."""
        began = time.monotonic()
        for count, index in enumerate(self.taken(), 1):
            yield index
            self._widen(int(count * CHUNK_BYTES / max(time.monotonic() - began, 0.001)))

    def taken(self) -> Iterator[int]:
        while True:
            with self._changed:
                if not self._left:
                    return
                index = self._left.popleft()
            yield index

    @contextmanager
    def sending(self) -> Iterator[bool]:
        """Count a side connection until its response. Yields whether chunks are left. Its failure fails the upload."""
        with self._changed:
            is_needed = bool(self._left)
            self._sending += is_needed
        try:
            yield is_needed
        except BaseException as error:
            if is_needed:
                self._failure = self._failure or sentence_of(error)
                self.stop()
            raise
        finally:
            with self._changed:
                self._sending -= is_needed
                self._changed.notify_all()

    def stop(self) -> None:
        """Let no connection take another chunk."""
        with self._changed:
            self._left.clear()

    def wait(self) -> None:
        """Wait until the receiver has the chunks of all side connections. Raises StreamBrokenError if one failed."""
        with self._changed:
            self._changed.wait_for(lambda: not self._sending)
        if self._failure:
            raise StreamBrokenError(self._failure)

    def _widen(self, bytes_per_second: int) -> None:
        if bytes_per_second < BYTES_PER_SECOND_MIN:
            return
        for_link = connections_for(self._round_trip_ms, bytes_per_second)
        for_size = len(self._left) / (NEAR_CHUNKS_MIN if self._round_trip_ms < FAR_MS else FAR_CHUNKS_MIN)
        wanted = min(for_link, for_size, self._limit / LIMIT_BYTES_PER_SECOND)
        while self._connections + 1 <= wanted:
            self._connections += 1
            start_thread("bulk-side", self._send_side, self)
