"""Contents in miniature, for the files whose chunks matter: sixteen bytes stand for a chunk, and for its digest.

That is enough to compare samples, to take the XOR of two versions, and to tell a wrong chunk from the right one. All
other contents are their digests and no more.
"""

from __future__ import annotations

from hashlib import blake2b
from random import Random

from protocol.values import Digest

MINIATURE_BYTES = 16
ZEROS = bytes(MINIATURE_BYTES)

Chunks = tuple[bytes, ...]


def digest_of(chunks: Chunks) -> Digest:
    return blake2b(b"".join(chunks), digest_size=32).digest()


def xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one, "big") ^ int.from_bytes(other, "big")).to_bytes(MINIATURE_BYTES, "big")


def changed(chunk: bytes, count: int, random: Random) -> bytes:
    """With so many of its bytes different."""
    made = bytearray(chunk)
    for at in random.sample(range(MINIATURE_BYTES), count):
        made[at] ^= random.randint(1, 255)
    return bytes(made)


def packed_percent(difference: bytes) -> int:
    """Zeros pack to next to nothing, and the rest not at all."""
    return max(1, 100 * (MINIATURE_BYTES - difference.count(0)) // MINIATURE_BYTES)
