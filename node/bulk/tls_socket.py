"""TLS for bulk sockets, with many records per system call.

`ssl.SSLSocket` makes two system calls per received 16 KiB record and one per sent record. That is 200,000 calls per
GiB, which on many machines costs more than the cipher. This class reads all available data at once, decrypts it from
memory, and sends records in batches. A reader that needs many bytes is woken once. The wire format is unchanged.
"""

from __future__ import annotations

import select
import socket
import ssl
import struct
import time
from contextlib import suppress
from typing import Any

from node.pki.tls import CheckedContext

RECORD_BYTES = 16 << 10  # the maximum payload of a TLS record
SENT_BYTES = 64 << 10  # the minimum that a peer must accept within the socket timeout
_TAKEN_BYTES = 256 << 10  # read from the socket at once; exceeding the CPU cache gains nothing
_SEALED_BYTES = 128 << 10  # encrypted at once, so that all three copies fit in the CPU cache
_BEGUN_BYTES = RECORD_BYTES + 512  # this much of the expected data may already be buffered as a partial record
_GATHER_MS = 100  # wait for a large read; then take what has arrived, so that a slow peer shows progress
_DELIVERY = struct.Struct("=120xQ32xQQQ")  # tcpi_bytes_acked, tcpi_delivery_rate, tcpi_busy_time, tcpi_rwnd_limited
_BUSY_AT, _TCP_INFO_BYTES = 168, 192  # offset of tcpi_busy_time, tcpi_rwnd_limited; size of struct tcp_info


class TlsSocket:
    """One side of a TLS connection. It owns its socket and is for one thread, except for `abort`.

    Raises OSError (TimeoutError if the peer is idle for the timeout), and EOFError when the peer closes.
    """

    def __init__(self, context: CheckedContext, sock: socket.socket, server_side: bool) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side)
        self._taken = memoryview(bytearray(_TAKEN_BYTES))
        self._acked_bytes, self._busy_seconds = 0, 0.0  # at the last call of `delivered`
        self._is_local: bool | None = None

    @property
    def certificate(self) -> bytes | None:
        return self._tls.getpeercert(binary_form=True)

    def settimeout(self, seconds: float) -> None:
        self._sock.settimeout(seconds)

    def expect_acknowledged(self, seconds: float) -> None:
        """Require TCP acknowledgements within `seconds`, if the kernel supports it (Linux, RFC 5482)."""
        option = getattr(socket, "TCP_USER_TIMEOUT", None)
        if option is not None:
            with suppress(OSError):
                self._sock.setsockopt(socket.IPPROTO_TCP, option, int(seconds * 1000))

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
        deadline = time.monotonic() + seconds
        while True:
            self.settimeout(max(deadline - time.monotonic(), 0.001))
            try:
                self._tls.do_handshake()
                self._send_records()
                return
            except ssl.SSLWantReadError:
                self._take_greeting()
            except OSError:
                with suppress(OSError):
                    self._send_records()  # the TLS alert gives the peer the reason
                raise

    def _take_greeting(self) -> None:
        try:
            self.take()
        except EOFError:
            raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the other side closed the connection") from None

    def read_into(self, view: memoryview) -> int:
        """Decrypt buffered records into the view. If this returns 0, call `take` for more."""
        count, size = 0, len(view)
        read: Any = self._tls.read  # with a buffer it returns a count, despite its annotation
        try:
            while count < size and (got := read(size - count, view[count:])):
                count += got
        except ssl.SSLWantReadError:
            return count
        if size and not count:
            raise EOFError  # only after all earlier data was returned
        return count

    def take(self, due_bytes: int = 0) -> int:
        """Wait for data, buffer all that has arrived, and return its size. `due_bytes` is how much the caller needs."""
        if self._outgoing.pending:
            self._send_records()
        if due_bytes > 2 * _BEGUN_BYTES:
            self._gather(min(due_bytes - _BEGUN_BYTES, _TAKEN_BYTES))
        count = self._sock.recv_into(self._taken)
        if not count:
            raise EOFError
        self._incoming.write(self._taken[:count])
        return count

    def _gather(self, count_bytes: int) -> None:
        """Sleep until this many bytes have arrived or the connection ends. `poll` honours SO_RCVLOWAT (socket(7))."""
        waiting = select.poll()
        waiting.register(self._sock, select.POLLIN)
        with suppress(OSError):  # without this option, the thread wakes for each packet
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count_bytes)
            try:
                waiting.poll(_GATHER_MS)
            finally:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def send(self, view: memoryview) -> None:
        while view:
            piece, view = view[:_SEALED_BYTES], view[_SEALED_BYTES:]
            while piece:
                piece = piece[self._tls.write(piece) :]
            self._send_records()

    def _send_records(self) -> None:
        """Send the pending records. Usually the first `send` takes them all."""
        records = memoryview(self._outgoing.read())
        while records:
            records = records[self._sock.send(records) :]
            if records:
                self._sock.sendall(records[:SENT_BYTES])
                records = records[SENT_BYTES:]

    def abort(self) -> None:
        """Wake any thread that is blocked in a read or write."""
        self._sock.shutdown(socket.SHUT_RDWR)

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
        except (OSError, struct.error, AttributeError):
            return 0, 0.0
        count_bytes, seconds = acked - self._acked_bytes, (busy - window_shut) / 1e6 - self._busy_seconds
        self._acked_bytes, self._busy_seconds = acked, self._busy_seconds + seconds
        return count_bytes, 0.0 if self._is_local else min(seconds, count_bytes / max(rate, 1))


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
    except (OSError, struct.error, AttributeError):
        return False
