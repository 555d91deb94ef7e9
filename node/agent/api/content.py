"""Lets a thread read the content of a large put straight from the client's socket, bypassing the event loop."""

import asyncio
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from node.base.ipc.address import BLOCK_BYTES
from node.base.ipc.errors import ApiError
from protocol.errors import Code
from storage.blobstore.spooling import Clone

POLL_MS = 100  # between checks whether the put was cancelled while its client sends nothing
CLIENT_LEFT = "the client left before it had sent all bytes"


class Content:
    """The bytes of one put: `head`, which the connection has already read, then `left` more from the socket.

    The connection must not read the socket until `left` is 0 or `cut` has returned. `on_end` runs in the reading thread
    when the last byte has arrived or the client has left.
    """

    def __init__(self, head: bytes, left: int, sock: socket.socket, on_end: Callable[[], object]) -> None:
        self._head, self._on_end = memoryview(head), on_end
        self.left = left
        self._sock = sock.dup() if left else None  # non-blocking, and valid even after the connection has closed
        self._reading = threading.Lock()
        self.is_cut = False

    def read_into(self, view: memoryview) -> int:
        """Fill the view and return the byte count, which is short only at the end. Blocks. Raises ApiError."""
        with self._reading:
            done = min(len(view), len(self._head))
            view[:done], self._head = self._head[:done], self._head[done:]
            while self._sock is not None and done < len(view) and not self.is_cut:
                done += self._receive(self._sock, view[done : done + self.left])
            if self.is_cut:
                raise ApiError(CLIENT_LEFT, code=Code.CANCELLED)
            return done

    def clone_next(self, clone: Clone) -> int:
        """If a passed file starts here and `clone` succeeds, skip its bytes and return their count. Blocks."""
        return 0

    def _receive(self, sock: socket.socket, view: memoryview) -> int:
        try:
            count = sock.recv_into(view)
        except BlockingIOError:
            self._wait(sock)
            return 0
        except OSError:
            count = 0
        self._count(count)
        return count

    def _wait(self, sock: socket.socket) -> None:
        waiting = select.poll()
        waiting.register(sock, select.POLLIN)
        waiting.poll(POLL_MS)

    def _count(self, count: int) -> None:
        """Count bytes from the socket. A count of 0 means that the client has left."""
        self.left -= count
        self.is_cut |= not count
        if not count or not self.left:
            self._close()
            with suppress(RuntimeError):  # the event loop has closed
                self._on_end()

    async def cut(self) -> None:
        """Make reads fail, and wait until no thread uses the socket. `left` is then final."""
        self.is_cut = True
        while not self._reading.acquire(blocking=False):  # noqa: ASYNC110 - the reader leaves within POLL_MS
            await asyncio.sleep(0.005)
        self._close()
        self._reading.release()

    def _close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def __aiter__(self) -> Content:
        return self

    async def __anext__(self) -> bytes:
        block = memoryview(bytearray(BLOCK_BYTES))
        if not (count := await asyncio.to_thread(self.read_into, block)):
            raise StopAsyncIteration
        return bytes(block[:count])
