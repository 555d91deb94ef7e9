"""Fills an incoming artifact with chunks that are already stored locally.

Chunks are identified by digest, so any artifact can supply them. Older versions of the same name are searched first.
The search of all other chunk lists is limited in proportion to the number of missing chunks. Copied chunks are verified
like chunks from a peer.

In a directory artifact, a file whose size changes shifts all later small files and so changes every chunk. The older
version's files are therefore rearranged by the new listing before chunks are copied or compared.

There is no index of chunks, because it would cost a write and 60 bytes per MiB on every node.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import batched, islice

from protocol.chunks import CHUNK_BYTES, chunk_length, split_leaves
from protocol.multimap import grouped
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, OpenBlob, read_range
from storage.blobstore.delta_base import open_base, try_open
from storage.blobstore.folder_blob import RearrangedBlob
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.partials import ChunkedPartial, Partial
from storage.errors import StoreError, WrongBytesError

LEAVES_SEARCHED = 16_384  # per missing chunk: about 2 ms, in which a gigabit link transfers a quarter of a chunk
WANTED_MAX = 32_768  # chunks that are searched for at once: 32 GiB of content in 8 MB of memory

Places = dict[Digest, list[int]]  # the indexes at which each chunk digest is needed


class Reuse:
    """Fills incoming artifacts with identical chunks that are already stored here. Thread-safe."""

    def __init__(self, lookups: BlobStoreLookups, open_blob: OpenBlob) -> None:
        self._lookups = lookups
        self._open_blob = open_blob

    def fill(self, partial: ChunkedPartial) -> int:
        """Copy the missing chunks that exist locally, and return the bytes copied. Raises StorageFailedError."""
        copied = sum(self._copy_wanted(partial, wanted) for wanted in _wanted(partial))
        return copied + self._copy_moved(partial)

    def _copy_wanted(self, partial: ChunkedPartial, wanted: Places) -> int:
        copied = 0
        for digest, leaves in self._candidates(partial.record, len(wanted)):
            if not wanted.keys().isdisjoint(leaves):
                copied += self._copy(partial, digest, leaves, wanted)
            if not wanted:
                break
        return copied

    def _copy_moved(self, partial: ChunkedPartial) -> int:
        older = self.older(partial) if partial.layout is not None else None
        if older is None:
            return 0
        copied = 0
        with closing(older):
            for index in _missing_indexes(partial):
                if isinstance(older, RearrangedBlob) and older.has_moved(index * CHUNK_BYTES):
                    with suppress(WrongBytesError):  # a file in this chunk has changed
                        copied += self._copy_one(partial, older, index, [index])
        return copied

    def older(self, partial: Partial) -> Blob | None:
        """Open the newest other multi-chunk version of the same name that is stored here. The caller closes it."""
        base = open_base(self._open_blob, partial, self._lookups.versions_of(partial.record.name))
        return base.blob if base else None

    def chunks(self, count_max: int) -> frozenset[Digest]:
        """Return the digests of up to `count_max` chunks from the local chunk lists."""
        leaves = (leaf for _, packed in self._lookups.chunk_lists() for leaf in split_leaves(packed))
        return frozenset(islice(leaves, count_max))

    def _candidates(self, record: Record, missing: int) -> Iterator[tuple[Digest, Sequence[Digest]]]:
        """Yield the chunk lists of this name's versions, then of other artifacts, within the search budget."""
        seen = {record.digest}
        for digest in self._lookups.versions_of(record.name):
            if digest not in seen and (leaves := self._lookups.load_leaves(digest)):
                seen.add(digest)
                yield digest, leaves
        budget = LEAVES_SEARCHED * missing
        for digest, packed in self._lookups.chunk_lists():
            if budget <= 0:
                return
            leaves = split_leaves(packed)
            budget -= len(leaves)
            if digest not in seen:
                yield digest, leaves

    def _copy(self, partial: ChunkedPartial, digest: Digest, leaves: Sequence[Digest], wanted: Places) -> int:
        blob = try_open(self._open_blob, digest)
        if blob is None:
            return 0
        copied = 0
        with closing(blob), suppress(WrongBytesError):  # a scrub finds a corrupt source, and a peer supplies the chunk
            for index, leaf in enumerate(leaves):
                if leaf in wanted:
                    copied += self._copy_one(partial, blob, index, wanted.pop(leaf))
        return copied

    def _copy_one(self, partial: ChunkedPartial, blob: Blob, index: int, targets: list[int]) -> int:
        try:
            chunk = read_range(blob, chunk_length(blob.size, index), index * CHUNK_BYTES)
        except StoreError:
            return 0  # the source changed or is unreadable
        for target in targets:
            partial.write_chunk(target, chunk)
        return len(chunk) * len(targets)


def _wanted(partial: ChunkedPartial) -> Iterator[Places]:
    """Yield the missing chunks, at most `WANTED_MAX` at a time."""
    leaves = partial.leaves()
    if leaves is None:
        return
    missing = _missing_indexes(partial)
    for indexes in batched(missing, WANTED_MAX, strict=False):
        yield grouped(indexes, leaves.__getitem__)


def _missing_indexes(partial: ChunkedPartial) -> Iterator[int]:
    return (index for run in partial.missing() for index in range(run.first, run.first + run.count))
