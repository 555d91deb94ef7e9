"""Moves many bytes through a TLS socket, with few wakeups and no copy under the GIL.

Reading takes one call per 16 KiB record (cpython#81536), so that loop is as short as possible. A reader of many bytes
is woken once, and not for each packet.
"""

import io
import select
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

RECORD_BYTES = 16 << 10  # the maximum payload of a TLS record
_CORKED_BYTES_MIN = 128 << 10  # a cork holds up to 64 KiB back, which must not fill half of a `SendQueue`
_GATHERED_BYTES = 512 << 10  # a large read sleeps until this much has arrived
_BEGUN_BYTES = RECORD_BYTES + 512  # this much of the expected data may already be buffered as a partial record
_GATHER_MS = 100  # wait for a large read; then take what has arrived, so that a slow peer shows progress
# Each record releases the GIL. Dozens of threads in that loop would spend more time on handing it over than on TLS.
_DECRYPTING = threading.Lock()


class RecordReader:
    """Reads a non-blocking socket. Raises OSError, and EOFError when the peer closes."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock
        # The C object below `SSLSocket.read`, whose two Python frames per record would double the time under the GIL.
        self._tls: Any = sock._sslobj  # type: ignore[attr-defined]
        self._read_error: OSError | None = None  # raised after the data before it was returned

    def read_into(self, view: memoryview) -> int:
        """Decrypt the records that have arrived into the view. If this returns 0, call `take` to wait for more."""
        if self._read_error is not None:
            raise self._read_error
        count, size, read = 0, len(view), self._tls.read
        try:
            while count < size and (got := read(RECORD_BYTES, view[count:])):
                count += got
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return count
        except ssl.SSLEOFError, ssl.SSLZeroReturnError:
            pass
        except OSError as error:
            self._read_error = error
            if not count:
                raise
        if size and not count:
            raise EOFError  # only after all earlier data was returned
        return count

    def take(self, due_bytes: int, timeout_seconds: float) -> None:
        """Wait for data, or raise TimeoutError. `due_bytes` is how much the caller needs."""
        if due_bytes <= 2 * _BEGUN_BYTES or not self._gather(min(due_bytes - _BEGUN_BYTES, _GATHERED_BYTES)):
            await_event(self._sock, select.POLLIN, timeout_seconds)

    def _gather(self, count_bytes: int) -> bool:
        """Sleep until this many bytes have arrived or the connection ends; False if that takes long.

        `poll` honours SO_RCVLOWAT (socket(7)). Without this option, the thread wakes for each packet.
        """
        with suppress(OSError):
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count_bytes)
            try:
                return _poll(self._sock, select.POLLIN, _GATHER_MS)
            finally:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        return False


class BulkSocket(ssl.SSLSocket):
    """An `SSLContext.sslsocket_class` for HTTP clients, whose large reads return all records that have arrived.

    A read that is larger than the client's own buffer is for a response's content, so that many bytes are due.
    """

    def send(self, data: Any, flags: int = 0) -> int:
        with corked(self, len(data)):
            return super().send(data, flags)

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        timeout_seconds = self.gettimeout()
        if nbytes or flags or not timeout_seconds or len(buffer) <= io.DEFAULT_BUFFER_SIZE:
            return super().recv_into(buffer, nbytes, flags)
        reader, view = RecordReader(self), memoryview(buffer)
        self.setblocking(False)
        try:
            while True:
                with _DECRYPTING:
                    count = reader.read_into(view)
                if count:
                    return count
                reader.take(len(view), timeout_seconds)
        except EOFError:
            return 0
        finally:
            self.settimeout(timeout_seconds)


@contextmanager
def corked(sock: socket.socket, count_bytes: int) -> Iterator[None]:
    """Join the records of a large write into full packets. Otherwise each would be a packet of its own."""
    if count_bytes <= _CORKED_BYTES_MIN:
        yield
        return
    _cork(sock, True)
    try:
        yield
    finally:
        _cork(sock, False)


def _cork(sock: socket.socket, is_corked: bool) -> None:
    with suppress(OSError, AttributeError):  # only Linux has this option
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, is_corked)


def await_event(sock: socket.socket, event: int, timeout_seconds: float) -> None:
    """Wait for an event of `poll`. Raises TimeoutError."""
    if not _poll(sock, event, timeout_seconds * 1000):
        raise TimeoutError("timed out")


def _poll(sock: socket.socket, event: int, milliseconds: float) -> bool:
    waiting = select.poll()
    waiting.register(sock, event)
    return bool(waiting.poll(milliseconds))
