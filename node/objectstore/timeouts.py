"""Decides how long an attempt may be silent before its request is repeated on a new connection.

AWS advises a repeat after a few seconds, because it probably takes another path
(https://docs.aws.amazon.com/AmazonS3/latest/userguide/optimizing-performance-design-patterns.html). A slow store must
still succeed, so the timeout follows the store's recent delays, and grows with each repeat.
"""

import fcntl
import select
import socket
import sys
import termios
import time
from dataclasses import dataclass, field

SILENT_SECONDS = 3.0  # a tenth of the shortest preemption notice
GROWTH = 5  # two silent attempts fit into that notice, and the third outlasts a gateway that needs a minute
ATTEMPTS_MIN = 3  # silence proves no outage before this attempt, however short the retry period is
ANSWER_SECONDS_MAX = 100.0  # Cloudflare's gateway gives up then
LINK_SECONDS_MAX = 30.0  # for connecting and sending: TCP has retransmitted five times by then
# The store may still apply an abandoned attempt. Without a condition, that could undo the next write to the same key.
UNGUARDED_SECONDS = 30.0
MARGIN = 3  # times the slowest recent delay
DECAY = 0.9  # of that delay, with each faster one
WORK_BYTES_PER_SECOND = 100e6  # one disk, which syncs a part, joins parts or copies an object
WORK_SLOWDOWN_MAX = 20  # the repeats allow for a store that is this much slower
POLL_SECONDS = 0.25  # between two checks of a send queue that does not drain at once
CONNECT = "connect"  # a kind of delay


@dataclass(slots=True)
class Delays:
    """The slowest recent delay of one store for each kind of request. A race between threads loses one sample."""

    silent_at: float = 0.0  # when an attempt last timed out; the connections of that time may be dead too
    _seconds: dict[str, float] = field(default_factory=dict)

    def observe(self, kind: str, seconds: float) -> None:
        self._seconds[kind] = max(seconds, self._seconds.get(kind, 0.0) * DECAY)

    def allowed_seconds(self, kind: str) -> float:
        """Return the timeout of a first attempt. A new kind of request is at least as slow as the fastest known one."""
        answers = [seconds for known, seconds in self._seconds.copy().items() if CONNECT not in (known, kind)]
        return max(SILENT_SECONDS, MARGIN * self._seconds.get(kind, min(answers, default=0.0)))


@dataclass(slots=True)
class Attempt:
    """The timeouts of one attempt of a request."""

    delays: Delays
    kind: str
    silences: int  # the earlier attempts that timed out
    work_bytes: int  # the store processes them before it answers
    is_unguarded: bool
    _began: float = field(default_factory=time.monotonic)
    _moved_at: float = field(default_factory=time.monotonic)  # when the request last made progress
    _queued_bytes: int = 0

    def link_seconds(self) -> float:
        """Return the timeout for connecting, and for sending without progress."""
        return self._grown(self.delays.allowed_seconds(CONNECT), LINK_SECONDS_MAX)

    def answer_seconds(self) -> float:
        """Return the timeout for each read of the response."""
        work_seconds = self.work_bytes / WORK_BYTES_PER_SECOND
        usual_seconds = self.delays.allowed_seconds(self.kind)
        seconds_max = max(usual_seconds, ANSWER_SECONDS_MAX) + work_seconds * WORK_SLOWDOWN_MAX
        seconds = self._grown(usual_seconds + work_seconds, seconds_max)
        return max(seconds, UNGUARDED_SECONDS * self.is_unguarded)

    def observe_answer(self, seconds: float) -> None:
        self.delays.observe(self.kind, seconds)

    def _grown(self, first_seconds: float, seconds_max: float) -> float:
        """Grow a timeout with each repeat, and by the time that a repeat would need to get as far."""
        growth: int = GROWTH ** min(self.silences, ATTEMPTS_MIN + 1)
        return min(first_seconds * growth + self._moved_at - self._began, seconds_max)

    def send(self, sock: socket.socket, data: bytes | memoryview) -> None:
        """Send all bytes, however slowly the peer accepts them. The socket's timeout must be POLL_SECONDS."""
        rest = memoryview(data)
        self._moved_at = time.monotonic()  # the wait for a rate limit is no silence
        while rest:
            try:
                rest = rest[sock.send(rest) :]
                self._moved_at = time.monotonic()
            except TimeoutError:
                if self._is_stalled(_unacknowledged_bytes(sock)):
                    raise

    def drain(self, sock: socket.socket) -> None:
        """Wait until the peer has the whole request, or has rejected it. Raises TimeoutError."""
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        events = 0
        while (queued_bytes := _unacknowledged_bytes(sock)) and events in (0, select.POLLIN):
            if self._is_stalled(queued_bytes):
                if events or self.is_unguarded:
                    return
                raise TimeoutError("timed out")
            if events:  # an early rejection, or only a session ticket of TLS
                time.sleep(POLL_SECONDS / 50)
            events = sum(flags for _, flags in poll.poll(POLL_SECONDS * 1000))

    def _is_stalled(self, queued_bytes: int) -> bool:
        if queued_bytes != self._queued_bytes:
            self._queued_bytes = queued_bytes
            self._moved_at = time.monotonic()
        return time.monotonic() - self._moved_at > self.link_seconds()


def is_timeout(error: BaseException | None) -> bool:
    """Whether a socket's timeout caused an error. urllib3's own class also covers refused connections."""
    return isinstance(error, TimeoutError) or (error is not None and is_timeout(error.__cause__ or error.__context__))


def _unacknowledged_bytes(sock: socket.socket) -> int:
    """Return SIOCOUTQ of tcp(7), or 0 on a system without it."""
    try:
        return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0
