"""Sends the HTTP chunks of a body compressed, wherever that is faster (see `protocol.links.compression`).

A client asks for them with the header in `ACCEPTED`. Any upload may have them. A compressed HTTP chunk has the
extension `;z`, and is one block of `byte_planes`. `ChunkedBody` unpacks it, so the frames and chunks above never see
compression, and are verified as usual.
"""

from collections.abc import Callable

from node.peers.content.byte_planes import pack, sample_of, shares_of
from node.peers.content.http1 import Head
from node.peers.content.stream import Stream
from node.peers.content.throttle import Throttle
from protocol.chunks import CHUNK_BYTES
from protocol.links.compression import BLOCK_BYTES_MIN, may_pay, planes_worth

ACCEPT, CODING = "spore-accept", "planes"
ACCEPTED = {ACCEPT: CODING}
SIZE_LINE_BYTES = 10  # of a raw HTTP chunk: eight hexadecimal digits and CRLF
FAST_BLOCKS = 8  # a link that was too fast for this many blocks is measured only this often

Pace = Callable[[int], int]


def accepts(head: Head) -> bool:
    """Whether the sender of a request can read compressed HTTP chunks."""
    return CODING in map(str.strip, head.headers.get(ACCEPT, "").split(","))


class Compressor:
    """Compresses for one stream. `on_saved` receives the number of payload bytes that need not be sent."""

    def __init__(self, stream: Stream, throttle: Throttle, on_saved: Callable[[int], None] = lambda _: None) -> None:
        self._stream, self._throttle, self._on_saved = stream, throttle, on_saved
        self._fast_blocks = 0  # consecutive blocks for which the link was too fast

    def may_help(self, length: int) -> bool:
        """Whether any part of a body may be compressed. An unknown link is measured during a body's first chunk."""
        speed = self._speed()
        return length > CHUNK_BYTES if speed is None else length >= BLOCK_BYTES_MIN and may_pay(speed)

    def send(self, block: memoryview, pace: Pace | None) -> bool:
        """Send a block as a compressed HTTP chunk. Return False, having sent nothing, if it is better sent raw."""
        if self._fast_blocks > FAST_BLOCKS and self._fast_blocks % FAST_BLOCKS:
            self._fast_blocks += 1
            return False
        speed = self._speed() if len(block) >= BLOCK_BYTES_MIN else None
        if speed and not may_pay(speed):
            self._fast_blocks += 1
            return False
        self._fast_blocks = 0
        planes = planes_worth(shares_of(sample_of(block)), speed) if speed else 0
        if not planes or len(packed := pack(block, planes)) >= len(block):
            return False
        self._stream.send(b"%x;z\r\n%b\r\n" % (len(packed), packed), pace)
        self._on_saved(len(block) - len(packed))
        return True

    def _speed(self) -> float | None:
        return self._throttle.speed_to(self._stream.peer, *self._stream.delivered())


def send_http_chunk(stream: Stream, buffer: memoryview, pace: Pace | None, compressor: Compressor | None) -> None:
    """Send a block in one write. `buffer` has space for the size line before the block, and for CRLF after it."""
    block = buffer[SIZE_LINE_BYTES:-2]
    if not (compressor and compressor.send(block, pace)):
        buffer[:SIZE_LINE_BYTES] = b"%08x\r\n" % len(block)
        buffer[-2:] = b"\r\n"
        stream.send(buffer, pace)


class BodyWriter:
    """Sends a response body within the rate limits: in HTTP chunks if there is a `compressor`, else as it is."""

    def __init__(self, stream: Stream, pace: Pace, compressor: Compressor | None) -> None:
        self._stream, self._pace, self._compressor = stream, pace, compressor

    def send(self, block: memoryview) -> None:
        if self._compressor is None:
            self._stream.send(block, self._pace)
        elif block and not self._compressor.send(block, self._pace):
            self._stream.send(b"%x\r\n" % len(block))
            self._stream.send(block, self._pace)
            self._stream.send(b"\r\n")

    def end(self) -> None:
        if self._compressor is not None:
            self._stream.send(b"0\r\n\r\n")
