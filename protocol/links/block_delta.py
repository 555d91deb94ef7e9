"""Finds the 4 KiB blocks of a chunk that differ from the receiver's older version at the same offset.

The sender provides an 8-byte checksum (a *hint*) for each block. The receiver hashes its own blocks and requests those
that differ. The assembled chunk is still verified by its digest, so a wrong or colliding checksum only costs a full
download of the chunk.

Blocks are aligned to 4 KiB, like database pages. Data that moved to another offset is not detected.

rsync's rolling checksums would find moved data. Databases and logs keep their pages in place, however, and a rolling
search in Python costs more than the transfer. The receiver compares, so that any holder can serve the blocks.
"""

from collections.abc import Iterator

from blake3 import blake3

from protocol.chunks import CHUNK_BYTES

BLOCK_BYTES = 4096  # the page size of SQLite and of most file systems
HINT_BYTES = 8
CHUNK_BLOCKS = CHUNK_BYTES // BLOCK_BYTES
HINTS_CHUNKS_MAX = 64  # chunks per checksum request: 128 KiB
BLOCK_RUNS_MAX = HINTS_CHUNKS_MAX * CHUNK_BLOCKS // 2  # the worst case, in which every second block differs
FAST_BYTES_PER_SECOND = 150_000_000  # above this, a whole chunk arrives before its blocks can be compared (two
# passes over its bytes and a round trip: 3 to 6 ms on a busy core)
SAVED_SHARE_MIN = 0.25  # a version that shares less than this with the older one is fetched by whole chunks
COMPARED_BYTES_MIN = 8 << 20  # compared before deciding that, since a few chunks may have changed entirely

Block = bytes | bytearray | memoryview


def block_count(length: int) -> int:
    return -(-length // BLOCK_BYTES)


def block_hints(chunk: Block) -> bytes:
    view = memoryview(chunk)
    return b"".join([blake3(view[at : at + BLOCK_BYTES]).digest(HINT_BYTES) for at in range(0, len(view), BLOCK_BYTES)])


def differing(theirs: bytes, ours: bytes) -> Iterator[tuple[int, int]]:
    """Yield the runs (first block, count) in which their checksums differ from ours."""
    first = count = 0
    for index in range(len(theirs) // HINT_BYTES):
        at = index * HINT_BYTES
        if theirs[at : at + HINT_BYTES] == ours[at : at + HINT_BYTES]:
            if count:
                yield first, count
            count = 0
            continue
        first, count = (first, count + 1) if count else (index, 1)
    if count:
        yield first, count


def worth_comparing(bytes_per_second: float | None) -> bool:
    """Whether to compare blocks on a link of this speed. If the speed is unknown, yes, because egress may be billed."""
    return bytes_per_second is None or bytes_per_second < FAST_BYTES_PER_SECOND
