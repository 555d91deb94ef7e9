"""A buffered, blocking TLS connection that detects stalled and very slow peers.

One thread uses a stream; only `abort` may be called from another. Network failures raise `StreamBrokenError`, so that
an `OSError` always means a disk error.

Socket buffer sizes are left to the kernel. Setting SO_RCVBUF or SO_SNDBUF disables autotuning and is capped by
net.core.*mem_max, which on most hosts is far below what autotuning reaches.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from node.base.host.tls_records import RECORD_BYTES
from node.peers.content.tls_socket import TlsSocket
from protocol.errors import Code, Reason, SporeError, code_in, code_of

PIECE_BYTES = 256 << 10  # a tunnel forwards this much in one direction before it serves the other
_SENT_BYTES = (1 << 20) + 4096  # sent at once, unless a rate limit allows less: a chunk with its framing
_BUFFER_BYTES = 64 << 10  # four TLS records, for heads and small artifacts; longer reads bypass it

MESSAGE_CHARACTERS_MAX = 400  # reasons are forwarded in receipts, which limit them (REASON_CHARS_MAX of the codec)


def sentence_of(problem: object) -> str:
    """Format an error as one bounded, printable line. It is never empty, because "" means success."""
    text = str(problem) or repr(problem)
    return "".join(c if c.isprintable() else " " for c in text[:MESSAGE_CHARACTERS_MAX])


def reason_for(problem: Exception | str) -> Reason:
    """Return an error as a `Reason`: one bounded, printable line with the error's code."""
    code = code_in(problem, Code.TRANSFER_FAILED) if isinstance(problem, str) else code_of(problem)
    return Reason(code, sentence_of(problem))


class StreamBrokenError(SporeError):
    """The connection has failed. The message names the peer."""

    code = Code.TRANSFER_FAILED


class ConnectionClosedError(StreamBrokenError):
    """The peer closed the connection during a send."""


@dataclass(frozen=True, slots=True)
class Timeouts:
    stall_bytes: int = 64 << 10  # a peer that delivers fewer bytes in `stall_seconds` is too slow
    stall_seconds: float = 30.0  # longer than a transient pause of a busy disk or a rerouted link
    head_seconds: float = 10.0  # total for a handshake or a request head
    answer_seconds: float = 60.0  # for the response to an upload: the receiver may still be writing its last batch
    idle_seconds: float = 30.0  # for the next request on an idle connection; a reconnect costs 5 ms of CPU


class Stream:
    """Reads and writes one TLS connection. Reads have a deadline until `flow` switches to stall detection."""

    def __init__(self, tls: TlsSocket, peer: str, timeouts: Timeouts) -> None:
        self.peer = peer
        self.timeouts = timeouts
        self._tls = tls
        self._closed = False
        self._ending = threading.Lock()  # keeps `abort` from using a descriptor that was closed and reused
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._start = self._end = 0
        self._deadline: float | None = None
        self._waited_seconds, self._window_bytes = 0.0, 0
        self.may_be_silent: Callable[[], bool] = lambda: False  # the peer is sending on other connections
        self.expect_within(timeouts.head_seconds)

    @property
    def certificate(self) -> bytes | None:
        return self._tls.certificate

    def handshake(self) -> None:
        """Complete the TLS handshake within `head_seconds`. Raises OSError, including PeerRejectedError."""
        self._tls.handshake(self.timeouts.head_seconds)

    def expect_within(self, seconds: float) -> None:
        """Set a deadline for all following reads."""
        self._deadline = time.monotonic() + seconds

    def flow(self) -> None:
        """Remove the deadline. From now on, only a stall ends the connection."""
        self._deadline = None
        self._waited_seconds, self._window_bytes = 0.0, 0

    def expect_acknowledged(self, seconds: float) -> None:
        """Require TCP acknowledgements within `seconds` (0 disables it), to detect a dead path early."""
        self._tls.expect_acknowledged(seconds)

    def keep_alive(self, seconds: int) -> None:
        """Allow the connection to idle indefinitely, but break it if the peer's host is silent for this long."""
        self._tls.keep_alive(seconds // 3)
        self._tls.expect_acknowledged(seconds)

    def fileno(self) -> int:
        return self._tls.fileno()

    def await_byte(self, seconds: float) -> bool:
        """Wait up to `seconds` for data. Return False on a timeout or a close, which is normal between requests."""
        if self._start < self._end:
            return True
        self.expect_within(seconds)
        try:
            self._fill()
        except StreamBrokenError:
            return False
        return True

    def readline(self, bytes_max: int) -> bytes:
        """Read a line without its terminator. A line over `bytes_max` breaks the stream."""
        while True:
            window = bytes(self._buffer[self._start : min(self._end, self._start + bytes_max + 2)])
            at = window.find(b"\n")
            if at >= 0:
                self._start += at + 1
                return window[:at].removesuffix(b"\r")
            if len(window) == bytes_max + 2:
                raise StreamBrokenError(f"{self.peer} sent a line of more than {bytes_max} bytes: closed")
            self._fill()

    def read_into(self, view: memoryview) -> None:
        """Block until the whole view is filled. Raises StreamBrokenError."""
        at = 0
        while at < len(view):
            due_bytes = len(view) - at
            if taken := min(due_bytes, self._end - self._start):
                view[at : at + taken] = self._buffer[self._start : self._start + taken]
                self._start += taken
                at += taken
            elif due_bytes >= RECORD_BYTES:
                at += self._receive(view[at:], due_bytes)
            else:
                self._fill()

    def read(self, count: int) -> bytes:
        content = bytearray(count)
        self.read_into(memoryview(content))
        return bytes(content)

    def arrived(self, readable: bool) -> Iterator[memoryview]:
        """Yield the data that has arrived, without blocking, for a caller that polls. May also raise OSError."""
        if self._start < self._end:
            yield self._buffer[self._start : self._end]
        self._start = self._end = 0
        left_bytes = PIECE_BYTES if readable else 0
        try:
            while (left_bytes > 0 or self._tls.has_buffered) and (count := self._tls.read_into(self._buffer)):
                left_bytes -= count
                yield self._buffer[:count]
        except EOFError:
            raise StreamBrokenError(f"{self.peer} closed the connection") from None

    def _fill(self) -> None:
        if self._start == self._end:
            self._start = self._end = 0
        elif self._end == _BUFFER_BYTES:  # a line crosses the end of the buffer: move it to the front
            kept = bytes(self._buffer[self._start : self._end])
            self._buffer[: len(kept)] = kept
            self._start, self._end = 0, len(kept)
        self._end += self._receive(self._buffer[self._end :])

    def _receive(self, view: memoryview, due_bytes: int = 0) -> int:
        """Read at least one byte. `due_bytes` is how many the caller needs, which allows fewer wakeups."""
        try:
            while not (count := self._tls.read_into(view)):
                self._take(due_bytes)
        except TimeoutError:
            raise StreamBrokenError(f"{self.peer} timed out while sending; the received data is kept") from None
        except EOFError:
            raise StreamBrokenError(f"{self.peer} closed the connection") from None
        except (OSError, ValueError) as error:
            raise StreamBrokenError(f"the connection with {self.peer} broke: {error}") from error
        self._watch(count, 0.0)
        return count

    def _take(self, due_bytes: int) -> None:
        began = time.monotonic()
        timeout_seconds = self.timeouts.stall_seconds if self._deadline is None else max(self._deadline - began, 0)
        was_excused = self.may_be_silent()
        try:
            self._tls.take(due_bytes, timeout_seconds)
        except TimeoutError:
            if not was_excused:
                raise
        if self._deadline is None and not was_excused:
            self._watch(0, time.monotonic() - began)

    def credit(self, count_bytes: int) -> None:
        """Count bytes that compression has saved as progress, so that a stream of zeros does not look stalled."""
        self._watch(count_bytes, 0.0)

    def _watch(self, count_bytes: int, waited_seconds: float) -> None:
        """Raise if the peer is too slow. Only time spent waiting for the peer counts, not local disk time."""
        self._window_bytes += count_bytes
        self._waited_seconds += waited_seconds
        if self._window_bytes >= self.timeouts.stall_bytes:
            self._waited_seconds, self._window_bytes = 0.0, 0
        elif self._waited_seconds > self.timeouts.stall_seconds:
            rate = f"{self._window_bytes} bytes in {self._waited_seconds:.0f} s"
            raise StreamBrokenError(f"{self.peer} is too slow ({rate}) and was disconnected; the received data is kept")

    def send(self, payload: bytes | memoryview, pace: Callable[[int], int] | None = None) -> None:
        """Send the payload in pieces. `pace(n)` blocks before each piece and returns how many bytes may be sent."""
        view = memoryview(payload)
        while view:
            piece_bytes = min(len(view), _SENT_BYTES, self._tls.limit_unsent())
            if pace is not None:
                piece_bytes = pace(piece_bytes)
            try:
                self._tls.send(view[:piece_bytes], self.timeouts.stall_seconds)
            except TimeoutError:
                raise StreamBrokenError(f"{self.peer} stopped receiving: closed") from None
            except (BrokenPipeError, ConnectionResetError) as error:
                raise ConnectionClosedError(f"the connection with {self.peer} broke: {error}") from error
            except (OSError, ValueError) as error:
                raise StreamBrokenError(f"the connection with {self.peer} broke: {error}") from error
            view = view[piece_bytes:]

    def delivered(self) -> tuple[int, float]:
        """Return the bytes that the link has carried to the peer since the last call, and the seconds that it took."""
        return self._tls.delivered()

    def slowed_by_peer(self) -> bool:
        """Return whether the peer, rather than the link, has been the bottleneck so far."""
        with self._ending:
            return not self._closed and self._tls.is_held_up()

    def abort(self) -> None:
        """Abort from any thread. A blocked read or write raises `StreamBrokenError` at once."""
        with self._ending, contextlib.suppress(OSError):
            if not self._closed:
                self._tls.abort()

    def close(self) -> None:
        with self._ending:
            self._closed = True
            self._tls.close()
