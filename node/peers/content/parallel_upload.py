"""Spreads the chunks of one large upload over several connections (see `protocol.links.parallelism`).

After the receiver's `100 Continue`, the sender may open *side connections* with
`POST /v1/push/{transfer}/side`. Each carries the artifact's chunk list and some of its chunks, in the usual frames.
All connections take their next chunk from one queue, so a faster one carries more. The main connection closes the
artifact after the others have been answered, and it alone decides the upload's result.

The connections are numbered from 1, which is the main one. A side connection ends early if its number is no longer
wanted. The number of one that the receiver has refused is not used again.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from node.base.host.daemon_calls import start_thread
from node.peers.content.stream import StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES
from protocol.links.parallelism import CONNECTIONS_MAX, FAR_MS, WIDE_CONNECTIONS_MAX, Widening, connections_for

NEAR_CHUNKS_MIN, FAR_CHUNKS_MIN = 32, 4  # per connection; fewer are sent before a new connection is up to speed
BYTES_PER_SECOND_MIN = 128 << 10  # a slower link is full, and each share of it could look stalled
LIMIT_BYTES_PER_SECOND = 2 << 20  # the part of a rate limit that justifies one more connection
EXTRA_MAX = WIDE_CONNECTIONS_MAX - CONNECTIONS_MAX  # connections above `CONNECTIONS_MAX`, of all uploads together
MAIN = 1


class SharedChunks:
    """The chunks of one artifact that no connection has taken yet. Thread-safe.

    `send_side` runs in a new thread for each side connection, and gets its number. It sends the chunks of `taken`,
    inside `sending`.
    """

    def __init__(
        self,
        indexes: Iterable[int],
        round_trip_ms: int,
        rate_limit: Callable[[], float],
        extras: threading.Semaphore,
        send_side: Callable[[SharedChunks, int], None],
    ) -> None:
        """`rate_limit` returns the bytes per second allowed to this peer. All uploads share `EXTRA_MAX` `extras`."""
        self._left = deque(indexes)
        self._round_trip_ms = round_trip_ms
        self._rate_limit = rate_limit
        self._known_rate_limit = rate_limit()
        self._extras = extras
        self._send_side = send_side
        self._changed = threading.Condition()
        self._widening = Widening(MAIN, WIDE_CONNECTIONS_MAX)
        self._used = {MAIN}  # the numbers of the open and the refused connections
        self._sending = 0  # side connections whose chunks the receiver has not confirmed
        self._failure = ""

    def lead(self) -> Iterator[int]:
        """Yield the main connection's chunks, and open side connections as its speed becomes known."""
        began = time.monotonic()
        for count, index in enumerate(self.taken(MAIN), 1):
            yield index
            self._widen(int(count * CHUNK_BYTES / max(time.monotonic() - began, 0.001)))

    def taken(self, number: int) -> Iterator[int]:
        """Yield the chunks of one connection."""
        while True:
            with self._changed:
                if not self._left or number > self._widening.limit:
                    return
                index = self._left.popleft()
            yield index
            with self._changed:
                if self._round_trip_ms >= FAR_MS:
                    self._widening.moved(CHUNK_BYTES, time.monotonic())

    @contextmanager
    def sending(self, number: int) -> Iterator[bool]:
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
                self._used.remove(number)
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
        rate_limit = self._rate_limit()
        with self._changed:
            if rate_limit != self._known_rate_limit:  # for example, a notice has lifted the default limit
                self._known_rate_limit = rate_limit
                self._widening.reset()
            self._widening.raise_least(connections_for(self._round_trip_ms, bytes_per_second))
            for_size = len(self._left) / (NEAR_CHUNKS_MIN if self._round_trip_ms < FAR_MS else FAR_CHUNKS_MIN)
            wanted = int(min(self._widening.limit, for_size, rate_limit / LIMIT_BYTES_PER_SECOND))
            unused = [number for number in range(MAIN, wanted + 1) if number not in self._used]
        for number in unused:
            self._open(number)

    def _open(self, number: int) -> None:
        is_extra = number > CONNECTIONS_MAX
        if is_extra and not self._extras.acquire(blocking=False):
            return
        with self._changed:
            self._used.add(number)
        with ExitStack() as cleanup:
            if is_extra:
                cleanup.callback(self._extras.release)
            start_thread("bulk-side", self._run_side, number, is_extra)  # raises at the host's limit of threads
            cleanup.pop_all()

    def _run_side(self, number: int, is_extra: bool) -> None:
        try:
            self._send_side(self, number)
        finally:
            if is_extra:
                self._extras.release()
