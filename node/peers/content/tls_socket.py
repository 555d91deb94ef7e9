"""TLS on a non-blocking bulk socket, with few wakeups and no copy under the GIL.

OpenSSL reads and writes the socket itself. One call encrypts and sends a whole chunk without the GIL.
"""

import select
import socket
import ssl
import struct
from contextlib import suppress
from typing import Any

from node.base.host.send_queue import SendQueue
from node.base.host.tls_records import RecordReader, await_event, corked
from node.peers.pki.tls import CheckedContext

_DELIVERY = struct.Struct("=120xQ32xQQQ")  # tcpi_bytes_acked, tcpi_delivery_rate, tcpi_busy_time, tcpi_rwnd_limited
_BUSY_AT, _TCP_INFO_BYTES = 168, 192  # offset of tcpi_busy_time, tcpi_rwnd_limited; size of struct tcp_info
_ROUND_TRIP = struct.Struct("=68xI")  # tcpi_rtt, in microseconds
_LONG_MICROSECONDS = 20_000  # from this round trip, recovering from a loss takes CUBIC seconds


class TlsSocket:
    """One side of a TLS connection. It owns its socket and is for one thread, except for `abort`.

    Raises OSError (TimeoutError if the peer is idle for the timeout), and EOFError when the peer closes.
    """

    def __init__(self, context: CheckedContext, sock: socket.socket, server_side: bool) -> None:
        tolerate_loss(sock)
        sock.setblocking(False)
        self._sock = context.wrap_socket(sock, server_side, do_handshake_on_connect=False)
        self._tls: Any = self._sock._sslobj  # type: ignore[attr-defined]
        if self._tls is None:
            self._sock.close()
            raise ConnectionResetError("the connection was closed before its handshake")
        self._queue = SendQueue()
        self._records = RecordReader(self._sock)
        self._acked_bytes, self._busy_seconds = 0, 0.0  # at the last call of `delivered`
        self._is_local: bool | None = None
        self.certificate: bytes | None = None  # the peer's, after the handshake

    def expect_acknowledged(self, seconds: float) -> None:
        expect_acknowledged(self._sock, seconds)

    def limit_unsent(self) -> int:
        """Return the most that the next `send` should have."""
        return self._queue.limit(self._sock)

    def keep_alive(self, seconds: int) -> None:
        """Send TCP keepalives at this interval. They also keep NAT mappings alive."""
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
            if hasattr(socket, name):
                self._sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), seconds)

    def fileno(self) -> int:
        return self._sock.fileno()

    def handshake(self, seconds: float) -> None:
        """Complete the handshake and the context's peer check within `seconds`."""
        self._sock.settimeout(seconds)  # one deadline for the whole call
        try:
            self._sock.do_handshake()
        finally:
            self._sock.setblocking(False)
        self.certificate = self._sock.getpeercert(binary_form=True)

    @property
    def has_buffered(self) -> bool:
        """Whether decrypted data is waiting, which polling the socket would not show."""
        return bool(self._tls.pending())

    def read_into(self, view: memoryview) -> int:
        """Decrypt the records that have arrived into the view. If this returns 0, call `take` to wait for more."""
        return self._records.read_into(view)

    def take(self, due_bytes: int, timeout_seconds: float) -> None:
        """Wait for data. `due_bytes` is how much the caller needs."""
        self._records.take(due_bytes, timeout_seconds)

    def send(self, view: memoryview, timeout_seconds: float) -> None:
        self._queue.recent_bytes += len(view)
        with corked(self._sock, len(view)):
            self._write(view, timeout_seconds)

    def _write(self, view: memoryview, timeout_seconds: float) -> None:
        while view:
            try:
                view = view[self._tls.write(view) :]
            except ssl.SSLWantWriteError:  # OpenSSL continues where it stopped, if given the same data (SSL_write(3))
                await_event(self._sock, select.POLLOUT, timeout_seconds)
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
                raise BrokenPipeError("the other side closed the connection") from error

    def abort(self) -> None:
        """Wake any thread that is blocked in a read or write."""
        socket.socket.shutdown(self._sock, socket.SHUT_RDWR)  # `SSLSocket.shutdown` would also discard the TLS state

    def close(self) -> None:
        self._sock.close()

    def is_held_up(self) -> bool:
        return is_held_up(self._sock)

    def delivered(self) -> tuple[int, float]:
        """Return the bytes that the peer has acknowledged since the last call, and the seconds that the link needed.

        The time is the lower of two estimates by the kernel, because delayed acknowledgements inflate each at times:
        how long it had data to send and the peer's window was open, and its latest delivery rate. They are in struct
        tcp_info (linux/tcp.h) since Linux 4.10; without them, nothing counts as delivered. Loopback takes no time.
        """
        try:
            result = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
            acked, rate, busy, window_shut = _DELIVERY.unpack_from(result)
            self._is_local = _is_local(self._sock) if self._is_local is None else self._is_local
        except OSError, struct.error, AttributeError:
            return 0, 0.0
        count_bytes, seconds = acked - self._acked_bytes, (busy - window_shut) / 1e6 - self._busy_seconds
        self._acked_bytes, self._busy_seconds = acked, self._busy_seconds + seconds
        return count_bytes, 0.0 if self._is_local else min(seconds, count_bytes / max(rate, 1))


def expect_acknowledged(sock: socket.socket, seconds: float) -> None:
    """Require TCP acknowledgements within `seconds`, if the kernel supports it (Linux, RFC 5482)."""
    with suppress(OSError, AttributeError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))


def tolerate_loss(sock: socket.socket) -> None:
    """Use BBR on a long link, if the kernel lets this process choose it (TCP_CONGESTION in tcp(7)).

    The usual default, CUBIC, takes every lost packet for congestion. With 150 ms and 0.1% loss it carries less than
    1 MB/s (RFC 9438, section 5.1).
    """
    with suppress(OSError, struct.error, AttributeError):
        (microseconds,) = _ROUND_TRIP.unpack_from(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES))
        if microseconds >= _LONG_MICROSECONDS:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def _is_local(sock: socket.socket) -> bool:
    peer, own = str(sock.getpeername()[0]), str(sock.getsockname()[0])
    return peer == own or peer.startswith(("127.", "::ffff:127."))


def is_held_up(sock: socket.socket) -> bool:
    """Return whether the peer's receive window, rather than the link, limited most of the sending so far.

    Uses struct tcp_info of linux/tcp.h, and returns False if that is unavailable.
    """
    try:
        result = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        busy, window_shut = struct.unpack_from("=QQ", result, _BUSY_AT)
        return bool(window_shut * 2 > busy > 0)
    except OSError, struct.error, AttributeError:
        return False
