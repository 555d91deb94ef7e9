"""Compresses a block of bytes losslessly, as one, two or four byte planes with zstd.

Plane i of n is every nth byte, starting at i. The exponents of floating-point numbers thus get a plane of their own,
which compresses well, while the planes of the mantissas do not. No file format is parsed, and tensors may have any
alignment. A packed block is little-endian: planes (u8), unpacked length (u32), and for each plane a length (u32) and
that many bytes. A plane of its full length is raw, and a shorter one is one zstd frame.
"""

import struct
import threading
from compression.zstd import CompressionParameter, DecompressionParameter, ZstdCompressor, ZstdDecompressor, ZstdError

from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code, SporeError
from protocol.links.compression import PACKING_SECONDS, sample_spans

BLOCK_BYTES_MAX = 2 * CHUNK_BYTES  # a sender packs at most one chunk and the small artifacts gathered before it
LEVEL = 1  # the fastest level with entropy coding; lower levels are no faster on zeros and compress far worse
_PLANE_OPTIONS: dict[int, int] = {
    CompressionParameter.compression_level: LEVEL,
    CompressionParameter.hash_log: 6,
    CompressionParameter.min_match: 7,
}
_WINDOW_OF_A_CHUNK: dict[int, int] = {DecompressionParameter.window_log_max: CHUNK_BYTES.bit_length() - 1}
_HEAD, _LENGTH = struct.Struct("<BI"), struct.Struct("<I")

Buffer = bytes | bytearray | memoryview


class BadBlockError(SporeError):
    """A packed block is malformed."""

    code = Code.PROTOCOL_ERROR


class _Compressors(threading.local):
    """Each thread's zstd contexts, which compress one frame at a time and are costly to create."""

    def __init__(self) -> None:
        self.plain = ZstdCompressor(LEVEL)
        self.plane = ZstdCompressor(options=_PLANE_OPTIONS)


_compressors = _Compressors()


def zstd(content: Buffer, plane: bool = False) -> bytes:
    """Return one zstd frame. For a `plane`, barely search for matches: short ones cost more than their entropy code."""
    compressor = _compressors.plane if plane else _compressors.plain
    return compressor.compress(content, ZstdCompressor.FLUSH_FRAME)


def unzstd(packed: Buffer, length: int) -> bytes:
    """Decompress at most `length` bytes of a frame, or return none if it is invalid.

    Whatever size the frame declares, only those bytes and a window of one chunk are allocated.
    """
    try:
        return ZstdDecompressor(options=_WINDOW_OF_A_CHUNK).decompress(packed, length)
    except ZstdError:
        return b""


def pack(block: Buffer, planes: int) -> bytes:
    parts: list[Buffer] = [_HEAD.pack(planes, len(block))]
    whole = block if planes == 1 else bytes(block)  # a strided memoryview is copied ten times more slowly
    for first in range(planes):
        plane = whole[first::planes]
        packed = zstd(plane, planes > 1)
        shorter = packed if len(packed) < len(plane) else plane
        parts += (_LENGTH.pack(len(shorter)), shorter)
    return b"".join(parts)


def sample_of(block: memoryview) -> bytes:
    return b"".join(block[span] for span in sample_spans(len(block)))


def shares_of(sample: Buffer) -> dict[int, float]:
    """Return the packed size of a sample, relative to the sample, for each number of planes."""
    return {planes: len(pack(sample, planes)) / len(sample) for planes in PACKING_SECONDS}


def unpack(packed: memoryview) -> bytearray:
    """Return the original block. Raises BadBlockError. Whatever the input, memory stays within a few blocks."""
    try:
        planes, length = _HEAD.unpack_from(packed)
        if planes not in PACKING_SECONDS or not 0 < length <= BLOCK_BYTES_MAX:
            raise BadBlockError(f"it announces {length} bytes in {planes} planes")
        block, at = bytearray(length), _HEAD.size
        for first in range(planes):
            end = at + _LENGTH.size + _LENGTH.unpack_from(packed, at)[0]
            block[first::planes] = _plane(packed[at + _LENGTH.size : end], len(range(first, length, planes)))
            at = end
    except struct.error:
        raise BadBlockError("it is truncated") from None
    if at != len(packed):
        raise BadBlockError("its planes do not add up to its length")
    return block


def _plane(stored: memoryview, length: int) -> Buffer:
    if len(stored) == length:
        return stored
    plane = unzstd(stored, length) if len(stored) < length else b""
    if len(plane) != length:
        raise BadBlockError(f"a plane does not decompress to {length} bytes")
    return plane
