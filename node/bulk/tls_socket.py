"""TLS on the sockets of the bulk path: many records to a system call.

`ssl.SSLSocket` asks the kernel twice for every record of 16 KiB that comes, and once for each that goes: 200,000 calls
for a GiB, more work than the cipher on many machines. Here whatever has come is taken at once and its records are
decrypted out of memory; records that go leave together. A thread that waits for many bytes is woken when
they are there, not for each packet. On the wire nothing differs.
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

RECORD_BYTES = 16 << 10  # the most that a record holds
SENT_BYTES = 64 << 10  # what a peer must take within the socket's time-out
_TAKEN_BYTES = 256 << 10  # taken from the socket at once: with more than fits into the processor's cache nothing is won
_SEALED_BYTES = 128 << 10  # encrypted at once: their three copies stay in the processor's cache
_BEGUN_BYTES = RECORD_BYTES + 512  # of what is due, so much may have come already, as a part of a record
_GATHER_MS = 100  # for much to come at once; then whatever has come is taken, so that a slow peer is seen to move
_BUSY_AT, _TCP_INFO_BYTES = 168, 192  # of tcpi_busy_time, tcpi_rwnd_limited (microseconds) in struct tcp_info


class TlsSocket:
    """One side of a TLS connection, over a connected socket that it owns. For one thread; `abort` for any.

    Raises OSError, of which TimeoutError says that the peer did nothing for the time-out, and EOFError when it closed.
    """

    def __init__(self, context: CheckedContext, sock: socket.socket, server_side: bool) -> None:
        self._sock = sock
        self._came, self._goes = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._came, self._goes, server_side)
        self._taken = memoryview(bytearray(_TAKEN_BYTES))

    @property
    def certificate(self) -> bytes | None:
        return self._tls.getpeercert(binary_form=True)

    def settimeout(self, seconds: float) -> None:
        self._sock.settimeout(seconds)

    def expect_acknowledged(self, seconds: float) -> None:
        """The peer's kernel must acknowledge what is sent within `seconds`, where ours knows that (Linux, RFC 5482)."""
        option = getattr(socket, "TCP_USER_TIMEOUT", None)
        if option is not None:
            with suppress(OSError):
                self._sock.setsockopt(socket.IPPROTO_TCP, option, int(seconds * 1000))

    def keep_alive(self, seconds: int) -> None:
        """Have the kernel ask an idle peer this often whether it is there, which also keeps a NAT's entry."""
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
            if hasattr(socket, name):
                self._sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), seconds)

    def fileno(self) -> int:
        return self._sock.fileno()

    def handshake(self, seconds: float) -> None:
        """Complete the handshake, and the context's check of the peer, within so many seconds."""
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
                    self._send_records()  # they say why
                raise

    def _take_greeting(self) -> None:
        try:
            self.take()
        except EOFError:
            raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the other side closed the connection") from None

    def read_into(self, view: memoryview) -> int:
        """Fill the view as far as the records that were taken reach; when that is not a byte, `take` more."""
        count, size = 0, len(view)
        read: Any = self._tls.read  # with a buffer it gives a count, whatever its annotation says
        try:
            while count < size and (got := read(size - count, view[count:])):
                count += got
        except ssl.SSLWantReadError:
            return count
        if size and not count:
            raise EOFError  # told once what came before it was read
        return count

    def take(self, due_bytes: int = 0) -> int:
        """Wait for bytes from the peer and take all that have come; how many. `due_bytes`: so many are to be read."""
        if self._goes.pending:
            self._send_records()
        if due_bytes > 2 * _BEGUN_BYTES:
            self._gather(min(due_bytes - _BEGUN_BYTES, _TAKEN_BYTES))
        count = self._sock.recv_into(self._taken)
        if not count:
            raise EOFError
        self._came.write(self._taken[:count])
        return count

    def _gather(self, count_bytes: int) -> None:
        """Sleep until so many bytes have come, or the connection ends: `poll` heeds SO_RCVLOWAT (socket(7))."""
        waiting = select.poll()
        waiting.register(self._sock, select.POLLIN)
        with suppress(OSError):  # where the kernel refuses, it wakes for each packet
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count_bytes)
            try:
                waiting.poll(_GATHER_MS)
            finally:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def send(self, view: memoryview) -> None:
        """Send all of it."""
        while view:
            piece, view = view[:_SEALED_BYTES], view[_SEALED_BYTES:]
            while piece:
                piece = piece[self._tls.write(piece) :]
            self._send_records()

    def _send_records(self) -> None:
        """Mostly there is room for all of them at once."""
        records = memoryview(self._goes.read())
        while records:
            records = records[self._sock.send(records) :]
            if records:
                self._sock.sendall(records[:SENT_BYTES])
                records = records[SENT_BYTES:]

    def abort(self) -> None:
        """Whoever reads or writes wakes up at once."""
        self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._sock.close()

    def is_held_up(self) -> bool:
        return is_held_up(self._sock)


def is_held_up(sock: socket.socket) -> bool:
    """Whether the peer, not the link, held up most of what was sent so far: it left no room in its window.

    As the kernel counts it (struct tcp_info of linux/tcp.h); False where it does not tell.
    """
    try:
        told = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        busy, window_shut = struct.unpack_from("=QQ", told, _BUSY_AT)
        return bool(window_shut * 2 > busy > 0)
    except (OSError, struct.error, AttributeError):
        return False
