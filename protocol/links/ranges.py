"""Plans the downloads for a list of byte ranges: runs of whole chunks, or only the needed spans of a chunk.

Only a whole chunk can be checked against an artifact's digest. A rank that loads a checkpoint also needs hundreds of
scalars from other ranks' files, however, and a chunk for each would exceed its own shard. Such spans are downloaded
alone, and a second holder confirms them.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from protocol.chunks import CHUNK_BYTES
from protocol.values import Record

STEP_BYTES = 4 * CHUNK_BYTES  # per request: small enough to balance holders, and to repeat after a failure
WASTE_SHARE_MAX = 0.03  # whole chunks are preferred while they add no more than this to the bytes that are needed
GAP_BYTES = 1024  # about the heads of one request and its confirmation; a smaller gap is downloaded too
SPAN_COST_BYTES = 16 << 10  # the time of those two requests, as bytes on a link in one region

Span = tuple[int, int]  # the first byte, and the byte after the last


class Extent(NamedTuple):
    """Consecutive bytes of an artifact. Without a record, they are zeros that are not stored."""

    record: Record | None
    start: int
    end: int


@dataclass(slots=True)
class Step:
    """One download, and the pieces of it that the reader gets, in order."""

    record: Record | None
    chunks: Span  # begins and ends at chunk borders, or at the artifact's end
    pieces: list[Span]
    spans: Sequence[Span] = ()  # if any, these disjoint spans contain all pieces, and cost less than the chunk

    @property
    def size(self) -> int:
        return sum(end - start for start, end in self.pieces)


def within(extents: Iterable[Extent], offset: int, length: int) -> Iterator[Extent]:
    """Yield the extents of a range of a file, given those of the whole file."""
    for record, start, end in extents:
        if length and offset < end - start:
            taken = min(length, end - start - offset)
            yield Extent(record, start + offset, start + offset + taken)
            length -= taken
        offset = max(0, offset - (end - start))


def steps(extents: Sequence[Extent]) -> Iterator[Step]:
    """Yield the steps whose pieces are these extents. Neighbors in the list share a download if they share a chunk."""
    is_sparse, run = _is_sparse(extents), None
    for record, first, pieces in _by_chunk(extents):
        chunk = first, min(first + CHUNK_BYTES, record.size) if record else first + CHUNK_BYTES
        step = Step(record, chunk, pieces, _cheaper_spans(pieces, chunk) if is_sparse and record else ())
        if run is None:
            run = step
        elif _continues(run, step):
            run.chunks = run.chunks[0], chunk[1]
            run.pieces += pieces
        else:
            yield run
            run = step
    if run is not None:
        yield run


def _by_chunk(extents: Iterable[Extent]) -> Iterator[tuple[Record | None, int, list[Span]]]:
    """Group consecutive pieces of one chunk, and yield its offset too. Pieces may repeat, so a group has a bound."""
    chunk: tuple[Record | None, int] = None, -1
    pieces, size = list[Span](), 0
    for record, start, end in _cut(extents):
        here = record, start - start % CHUNK_BYTES
        if pieces and (here != chunk or size + end - start > STEP_BYTES):
            yield *chunk, pieces
            pieces, size = [], 0
        chunk, size = here, size + end - start
        pieces.append((start, end))
    if pieces:
        yield *chunk, pieces


def _cut(extents: Iterable[Extent]) -> Iterator[Extent]:
    for record, first, end in extents:
        start = first
        while start < end:
            border = min(end, start - start % CHUNK_BYTES + CHUNK_BYTES)
            yield Extent(record, start, border)
            start = border


def _continues(run: Step, step: Step) -> bool:
    is_next = run.record == step.record and run.chunks[1] == step.chunks[0]
    if not is_next or run.spans or step.spans:
        return False
    return max(step.chunks[1] - run.chunks[0], run.size + step.size) <= STEP_BYTES


def _is_sparse(extents: Iterable[Extent]) -> bool:
    """Whether whole chunks would waste too much."""
    needed = downloaded = 0
    before = None  # the last chunk of the previous extent
    for record, start, end in extents:
        if record is not None and start < end:
            first, last = start // CHUNK_BYTES, (end - 1) // CHUNK_BYTES
            first += before == (record, first)
            downloaded += max(0, min(record.size, (last + 1) * CHUNK_BYTES) - first * CHUNK_BYTES)
            needed, before = needed + end - start, (record, last)
    return downloaded > needed * (1 + WASTE_SHARE_MAX)


def _cheaper_spans(pieces: Iterable[Span], chunk: Span) -> list[Span]:
    """Merge the pieces into spans. Return none if the whole chunk costs no more."""
    spans: list[Span] = []
    for start, end in sorted(pieces):
        if spans and start - spans[-1][1] <= GAP_BYTES:
            spans[-1] = spans[-1][0], max(end, spans[-1][1])
        else:
            spans.append((start, end))
    cost = sum(end - start + SPAN_COST_BYTES for start, end in spans)
    return spans if cost < chunk[1] - chunk[0] else []
