"""The argument `skip` of a download: the ranges that the client has already."""

from collections.abc import Sequence

from node.base.ipc.errors import EXIT_USAGE, ApiError
from protocol.chunks import CHUNK_BYTES
from protocol.links.ranges import Span


def skipped_spans(command: str, skip: list[object]) -> list[Span]:
    """Validate a request's argument `skip`. Raises ApiError."""
    spans: list[Span] = []
    for pair in skip:
        match pair:
            case [int(start), int(end)] if (spans[-1][1] if spans else 0) <= start < end:
                spans.append((start, end))
            case _:
                raise ApiError(f"{command}: 'skip' must be pairs of a start and an end, in ascending order", EXIT_USAGE)
    return spans


def spans_without(size: int, skipped: Sequence[Span]) -> list[Span]:
    """Return the ranges of `size` bytes that remain between ascending ranges."""
    spans, at = [], 0
    for start, end in (*skipped, (size, size)):
        if at < start:
            spans.append((at, start))
        at = end
    return spans


def chunks_without(size: int, skipped: Sequence[Span]) -> set[int]:
    """Return the offsets of the chunks that are not wholly within ascending ranges."""
    offsets: set[int] = set()
    for start, end in spans_without(size, skipped):
        offsets.update(range(start - start % CHUNK_BYTES, min(end, size), CHUNK_BYTES))
    return offsets
