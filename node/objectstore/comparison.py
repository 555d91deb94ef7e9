"""Compares an object with a source by content. Equal sizes or times are never sufficient."""

import hashlib

from node.objectstore.bucket import COMMON_PARTS_MAX, Bucket
from node.objectstore.session import PIECE_BYTES, Body
from node.objectstore.uploads import VERSION, WIDE_PART_BYTES, part_bytes
from node.objectstore.values import Info, Source

# The part sizes of other tools. Only the sizes that give the object's part count are tried.
USUAL_PART_MIB = (8, 5, 16, 50, 64, 100, 15, 10, 32, 128)


def is_same(bucket: Bucket, listed: Info, source: Source, version: str) -> bool:
    """Return True only if object and source provably match. Hashes a large source only if `version` differs."""
    if listed.size != source.size:
        return False
    if source.size <= PIECE_BYTES and has_md5(source, listed.md5):
        return True
    there = bucket.stat(listed.key)
    if there is None or there.size != source.size:
        return False
    return there.metadata.get(VERSION) == version or has_md5(source, there.md5)


def has_md5(source: Source, md5: str) -> bool:
    """Return whether the source has this MD5. For a multipart `MD5-N`, the part size is inferred from N."""
    if "-" not in md5:
        return bool(md5) and Body(source, 0, source.size).md5().hex() == md5
    steps = [*own_part_sizes(source.size), *(mib << 20 for mib in USUAL_PART_MIB)]
    return any(md5_of_parts(source, step) == md5 for step in fitting(steps, source.size, md5)[:2])


def own_part_sizes(size: int) -> list[int]:
    return [part_bytes(size), part_bytes(size, COMMON_PARTS_MAX), max(WIDE_PART_BYTES, part_bytes(size))]


def fitting(steps: list[int], size: int, md5: str) -> list[int]:
    """Return the part sizes that give the count in `MD5-N`."""
    return [step for step in dict.fromkeys(steps) if md5.endswith(f"-{-(-size // step)}")]


def md5_of_parts(source: Source, step: int) -> str:
    return summed([Body(source, at, min(step, source.size - at)).md5() for at in range(0, source.size, step)])


def summed(md5s: list[bytes]) -> str:
    return f"{hashlib.md5(b''.join(md5s), usedforsecurity=False).hexdigest()}-{len(md5s)}"
