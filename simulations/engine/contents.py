"""Miniature content for files whose chunks matter: sixteen bytes represent a chunk and its digest.

That is enough to compare samples, XOR two versions and detect a wrong chunk. All other content is only a digest.
"""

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
    """Return the chunk with `count` bytes changed."""
    made = bytearray(chunk)
    for at in random.sample(range(MINIATURE_BYTES), count):
        made[at] ^= random.randint(1, 255)
    return bytes(made)


def packed_percent(difference: bytes) -> int:
    """Model compression: zeros compress to almost nothing, and other bytes not at all."""
    return max(1, 100 * (MINIATURE_BYTES - difference.count(0)) // MINIATURE_BYTES)
