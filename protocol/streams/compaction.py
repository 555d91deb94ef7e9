"""Chooses the segments whose pages the next snapshot writes again, so that a stream keeps few parts and little garbage.

Every rewritten page is sent again. Small segments are therefore merged once, or twice if they have only a few pages,
and the results stay until there are hundreds of them. A snapshot has at most about 400 parts.
"""

from bisect import bisect
from collections.abc import Collection
from itertools import accumulate
from typing import Protocol

FAN_IN = 32  # the fewest segments that fill a tier: a merge every 20 seconds for a database that commits all the time
TIERS = ((0, 128 << 10), (128 << 10, 512 << 10))  # ranges of live bytes; a merge of 20 kB rows skips the second
MERGE_BYTES = 4 << 20  # this much also fills a tier, because later commits wait for the upload of a merge
LARGE_PARTS_MAX = 256  # segments above the tiers; every snapshot looks up all of them
GARBAGE_BYTES_MIN = 1 << 20  # less is not worth a rewrite


class PageCounts(Protocol):
    """The number of a segment's pages that are still current, and of those that were replaced."""

    @property
    def live(self) -> int: ...

    @property
    def garbage(self) -> int: ...


def to_rewrite[Layer: PageCounts](layers: Collection[Layer], page_bytes: int) -> list[Layer]:
    """Return the segments whose live pages the next snapshot should store again, so that they can be deleted.

    The first of these rules applies, and no other, so that the snapshot stays small:

    - A full tier is merged. A tier takes more segments as the file grows, so that the large ones accumulate slowly.
    - If there are too many large segments, the smallest of them are merged.
    - If replaced pages outweigh the file, the segment is rewritten that frees the most for the least work.
    """
    file_bytes = page_bytes * sum(layer.live for layer in layers)
    _, large_bytes = TIERS[-1]
    large = [layer for layer in layers if layer.live * page_bytes >= large_bytes]
    for bytes_min, bytes_max in TIERS:
        members = [layer for layer in layers if bytes_min <= layer.live * page_bytes < bytes_max]
        live_bytes = page_bytes * sum(layer.live for layer in members)
        if len(members) >= max(FAN_IN, len(large) // 2) or live_bytes >= MERGE_BYTES:
            return members
    if len(large) > LARGE_PARTS_MAX:
        large.sort(key=lambda layer: layer.live)
        totals = list(accumulate(layer.live * page_bytes for layer in large))
        merge_bytes = 2 * max(MERGE_BYTES, file_bytes // LARGE_PARTS_MAX)  # at least the two smallest
        return large[: bisect(totals, merge_bytes)]
    garbage_bytes = page_bytes * sum(layer.garbage for layer in layers)
    if garbage_bytes > max(GARBAGE_BYTES_MIN, file_bytes):  # so some segment is more than half garbage
        return [max(layers, key=lambda layer: layer.garbage - layer.live)]
    return []
