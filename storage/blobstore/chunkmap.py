"""The chunk map, a file that records which chunks of a partly received artifact are verified and durable.

The map is replaced atomically, and only after the chunks are synced. After a crash it may therefore omit chunks, but it
never lists a missing one. A map with a wrong checksum is ignored.
"""

import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from protocol.chunks import chunk_count
from protocol.values import DIGEST_BYTES, ChunkRange, Digest
from storage.blobstore.file_io import read_up_to
from storage.files import FileLayer, opened, replace_synced
from storage.portable.no_follow import FILE_FLAGS

MAGIC = b"SPOREMAP"
VERSION = 1
SIZE_AT = len(MAGIC) + 2
DIGEST_AT = SIZE_AT + 8
BITS_AT = DIGEST_AT + DIGEST_BYTES
CRC_BYTES = 4


class ChunkSet:
    """A bitmap of an artifact's chunk indexes: 12.5 KiB for 100 GiB. Not thread-safe."""

    def __init__(self, total: int, bits: bytes = b"") -> None:
        self.total = total
        self.bits = bytearray(bits or bytes(-(-total // 8)))
        self.count = sum(byte.bit_count() for byte in self.bits)

    def __contains__(self, index: int) -> bool:
        return bool(self.bits[index >> 3] & (1 << (index & 7)))

    def add(self, index: int) -> None:
        if index not in self:
            self.bits[index >> 3] |= 1 << (index & 7)
            self.count += 1

    def discard(self, index: int) -> None:
        if index in self:
            self.bits[index >> 3] &= ~(1 << (index & 7))
            self.count -= 1

    def missing(self, within: ChunkRange | None = None) -> tuple[ChunkRange, ...]:
        """Return the ranges of chunks that are not in the set, in order."""
        run = within or ChunkRange(0, self.total)
        indexes = range(run.first, min(run.first + run.count, self.total))
        return tuple(runs_of(index for index in indexes if index not in self))


def runs_of(indexes: Iterable[int]) -> Iterator[ChunkRange]:
    """Join consecutive chunk indexes into ranges."""
    first = count = 0
    for index in indexes:
        if count and index == first + count:
            count += 1
            continue
        if count:
            yield ChunkRange(first, count)
        first, count = index, 1
    if count:
        yield ChunkRange(first, count)


def map_bytes(total: int) -> int:
    return BITS_AT + -(-total // 8) + CRC_BYTES


def encode_map(digest: Digest, size: int, marks: ChunkSet) -> bytes:
    """Encode a chunk map: magic, version (u16), size (u64), digest, bitmap (LSB first), CRC-32; little endian."""
    body = MAGIC + VERSION.to_bytes(2, "little") + size.to_bytes(8, "little") + digest + marks.bits
    return body + zlib.crc32(body).to_bytes(CRC_BYTES, "little")


def decode_map(content: bytes, digest: Digest, size: int) -> ChunkSet | None:
    """Decode a map; None if it is torn, has another format version, or belongs to another artifact."""
    total = chunk_count(size)
    empty = encode_map(digest, size, ChunkSet(total))
    body, crc = content[:-CRC_BYTES], content[-CRC_BYTES:]
    if len(content) != len(empty) or zlib.crc32(body).to_bytes(CRC_BYTES, "little") != crc:
        return None
    if body[:BITS_AT] != empty[:BITS_AT] or (total % 8 and body[-1] >> (total % 8)):
        return None
    return ChunkSet(total, body[BITS_AT:])


def replace_file(files: FileLayer, path: Path, content: bytes) -> None:
    """Replace a small file atomically. After a crash the path has either the old or the new content."""
    replace_synced(files, path, path.with_name(f"{path.name}.new"), content, 0o600)


def read_file(files: FileLayer, path: Path, size_bytes_max: int) -> bytes | None:
    """Read a small internal file; None if it is missing, too large or unreadable."""
    with suppress(OSError), opened(files, path, FILE_FLAGS) as fd:
        size_bytes = files.fstat(fd).st_size
        if size_bytes <= size_bytes_max:
            return read_up_to(files, fd, size_bytes)
    return None
