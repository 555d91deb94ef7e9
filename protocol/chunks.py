"""The digest of an artifact: a BLAKE3 root over its size and the digests of its 1 MiB chunks.

Every chunk can be verified alone, in any order and from any source, and resuming hashes nothing twice. Chunk and root
hashes use different derive-key contexts, so a chunk can never pass for a root. An empty artifact has no chunks.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import overload

from blake3 import blake3

from protocol.values import DIGEST_BYTES, ChunkRange, Digest

CHUNK_BYTES = 1 << 20
CHUNK_CONTEXT = "spore artifact chunk v1"
ROOT_CONTEXT = "spore artifact root v1"
LIST_PAGE_CHUNKS = 16_384  # one page of a chunk list is 512 KiB: a list of any size streams in bounded memory


class ChunkList(Sequence[Digest]):
    """Chunk digests in one buffer. A tuple would take three times the memory, and joining it as much again."""

    def __init__(self, content: bytes | bytearray = b"") -> None:
        self.content = content

    def __len__(self) -> int:
        return (len(self.content) + DIGEST_BYTES - 1) // DIGEST_BYTES

    def __iter__(self) -> Iterator[Digest]:
        for at in range(0, len(self.content), DIGEST_BYTES):
            yield bytes(self.content[at : at + DIGEST_BYTES])

    @overload
    def __getitem__(self, index: int) -> Digest: ...

    @overload
    def __getitem__(self, index: slice) -> ChunkList: ...

    def __getitem__(self, index: int | slice) -> Digest | ChunkList:
        if isinstance(index, slice):
            first, end, step = index.indices(len(self))
            if step != 1:
                return ChunkList(packed_leaves(self[at] for at in range(first, end, step)))
            return ChunkList(self.content[first * DIGEST_BYTES : end * DIGEST_BYTES])
        at = range(0, len(self.content), DIGEST_BYTES)[index]
        return bytes(self.content[at : at + DIGEST_BYTES])

    def __eq__(self, other: object) -> bool:
        if isinstance(other, ChunkList):
            return self.content == other.content
        return isinstance(other, tuple | list) and list(self) == list(other)

    def __hash__(self) -> int:
        return hash(tuple(self))


def packed_leaves(leaves: Iterable[Digest]) -> bytes | bytearray:
    """Concatenate chunk digests. The result may be a `ChunkList`'s own buffer, so do not modify it."""
    if isinstance(leaves, ChunkList):
        return leaves.content
    content = bytearray()
    for leaf in leaves:
        content.extend(leaf)
    return content


def chunk_count(size: int) -> int:
    return -(-size // CHUNK_BYTES)


def chunk_length(size: int, index: int) -> int:
    """Return the length in bytes of chunk `index` of an artifact of `size` bytes."""
    return min(CHUNK_BYTES, size - index * CHUNK_BYTES)


def chunk_digest(chunk: bytes | bytearray | memoryview) -> Digest:
    return blake3(chunk, derive_key_context=CHUNK_CONTEXT).digest()


def root_digest(size: int, leaves: Iterable[Digest]) -> Digest:
    """Return an artifact's digest, from its size (8 bytes, little endian) and its chunk digests in order."""
    root = blake3(size.to_bytes(8, "little"), derive_key_context=ROOT_CONTEXT)
    root.update(packed_leaves(leaves))
    return root.digest()


def list_matches(digest: Digest, size: int, leaves: Sequence[Digest]) -> bool:
    """Whether an untrusted chunk list belongs to the artifact with this digest and size."""
    if len(leaves) != chunk_count(size) or any(len(leaf) != DIGEST_BYTES for leaf in leaves):
        return False  # the root hashes the concatenation, so it does not fix the boundaries between leaves
    return root_digest(size, leaves) == digest


def digest_of(content: bytes) -> tuple[Digest, Digest]:
    """Return the artifact digest and the plain BLAKE3 hash of bytes in memory."""
    if 0 < len(content) <= CHUNK_BYTES:  # the common case, thousands per second
        return root_digest(len(content), (chunk_digest(content),)), blake3(content).digest()
    hasher = Hasher()
    hasher.update(content)
    return hasher.finish()[:2]


@dataclass(slots=True)
class Hasher:
    """Computes digest, plain BLAKE3 and chunk list in one pass over blocks of any size.

    Whole chunks are hashed in place; smaller blocks are collected in a buffer.
    """

    size: int
    leaves: ChunkList

    def __init__(self) -> None:
        self.size = 0
        self._packed = bytearray()
        self.leaves = ChunkList(self._packed)
        self._plain = blake3()
        self._gathered = bytearray()

    _plain: blake3
    _gathered: bytearray
    _packed: bytearray  # the buffer of `leaves`

    def update(self, block: bytes | bytearray | memoryview) -> None:
        self._plain.update(block)
        self.size += len(block)
        view = memoryview(block)
        while view:
            if not self._gathered and len(view) >= CHUNK_BYTES:
                self._packed.extend(chunk_digest(view[:CHUNK_BYTES]))
                view = view[CHUNK_BYTES:]
                continue
            taken = CHUNK_BYTES - len(self._gathered)
            self._gathered += view[:taken]
            view = view[taken:]
            self._close_chunk_if(len(self._gathered) == CHUNK_BYTES)

    def add_chunk(self, chunk: bytes | bytearray | memoryview, leaf: Digest) -> None:
        """Add the next whole chunk, reusing its digest `leaf`, which another thread has already computed."""
        assert not self.size % CHUNK_BYTES, "only the last chunk is short"
        self._plain.update(chunk)
        self.size += len(chunk)
        self._packed.extend(leaf)

    def finish(self) -> tuple[Digest, Digest, ChunkList]:
        """Return the digest, the plain BLAKE3 hash and the chunk digests. The hasher cannot be used again."""
        self._close_chunk_if(bool(self._gathered))
        return root_digest(self.size, self.leaves), self._plain.digest(), self.leaves

    def _close_chunk_if(self, complete: bool) -> None:
        if complete:
            self._packed.extend(chunk_digest(self._gathered))
            self._gathered = bytearray()


def split_leaves(packed: bytes | bytearray) -> ChunkList:
    """Return the chunk digests of a stored or received chunk list, without copying it."""
    return ChunkList(packed)


def overlap(missing: Iterable[ChunkRange], wanted: Iterable[ChunkRange]) -> tuple[ChunkRange, ...]:
    """Return the intersection of the `wanted` chunk ranges with the `missing` ones."""
    found = []
    for want in wanted:
        for gap in missing:
            first = max(want.first, gap.first)
            end = min(want.first + want.count, gap.first + gap.count)
            if first < end:
                found.append(ChunkRange(first, end - first))
    return tuple(found)
