"""A TCP proxy on loopback that stands for one host's long link, on which each connection is limited.

It needs neither root nor netem. The kernels at both ends see loopback, so it loses no packets and has no slow start.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from queue import Queue

PIECE_SECONDS = 0.02  # a connection forwards this much of its rate at once, and may catch up on as much
BUFFER_BYTES = 128 << 10  # for receiving; a larger buffer would hide the link's speed from the sender
PIECES_MAX = 32  # on the way in one direction: enough for a delay of 0.6 s


@dataclass(frozen=True, slots=True)
class Shape:
    """The rates are bytes per second in each direction."""

    round_trip_seconds: float
    connection_rate: float
    link_rate: float


class _Pace:
    """Serves bytes in order at a rate. Thread-safe."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._lock = threading.Lock()
        self._free_at = 0.0
        self.total_bytes = 0

    def reserve(self, count_bytes: int) -> float:
        """Return the time at which these bytes have passed."""
        with self._lock:
            self._free_at = max(self._free_at, time.monotonic() - PIECE_SECONDS) + count_bytes / self._rate
            self.total_bytes += count_bytes
            return self._free_at


class LongLink:
    """Forwards connections to a host's port. Its counters cover only the connections that this host has accepted."""

    def __init__(self, target_port: int, shape: Shape) -> None:
        self._target_port = target_port
        self._shape = shape
        self._open: set[socket.socket] = set()
        self.inward = _Pace(shape.link_rate)
        self.outward = _Pace(shape.link_rate)
        self.connections_max = 0  # open at once

    def accept(self, listener: socket.socket) -> None:
        """Serve connections until the listener is shut down."""
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                _start(self._serve, client)

    def _serve(self, client: socket.socket) -> None:
        self._open.add(client)
        self.connections_max = max(self.connections_max, len(self._open))
        with suppress(OSError), client, _new_socket() as server:
            time.sleep(self._shape.round_trip_seconds)  # the TCP handshake
            server.connect(("127.0.0.1", self._target_port))
            responses = _start(self._carry, server, client, self.outward)
            self._carry(client, server, self.inward)
            responses.join()
        self._open.remove(client)

    def _carry(self, source: socket.socket, sink: socket.socket, link: _Pace) -> None:
        delay_seconds = self._shape.round_trip_seconds / 2
        piece_bytes = int(self._shape.connection_rate * PIECE_SECONDS)
        connection = _Pace(self._shape.connection_rate)
        on_the_way: Queue[tuple[float, bytes]] = Queue(PIECES_MAX)
        delivery = _start(_deliver, on_the_way, sink)
        with suppress(OSError):
            while piece := source.recv(piece_bytes):
                _sleep_until(max(connection.reserve(len(piece)), link.reserve(len(piece))))
                on_the_way.put((time.monotonic() + delay_seconds, piece))
        on_the_way.put((time.monotonic() + delay_seconds, b""))
        delivery.join()


@contextmanager
def long_link(port: int, target_port: int, shape: Shape) -> Iterator[LongLink]:
    link = LongLink(target_port, shape)
    with _new_socket() as listener:
        listener.bind(("127.0.0.1", port))
        listener.listen()
        _start(link.accept, listener)
        try:
            yield link
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _deliver(on_the_way: Queue[tuple[float, bytes]], sink: socket.socket) -> None:
    """Send each piece when it is due. An empty piece ends the connection in both directions."""
    while True:
        due, piece = on_the_way.get()
        _sleep_until(due)
        with suppress(OSError):
            sink.sendall(piece) if piece else sink.shutdown(socket.SHUT_RDWR)
        if not piece:
            return


def _new_socket() -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _sleep_until(due: float) -> None:
    if (seconds := due - time.monotonic()) > 0:
        time.sleep(seconds)


def _start[*Ts](work: Callable[[*Ts], None], *arguments: *Ts) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread
