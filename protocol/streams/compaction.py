"""Chooses the segments whose pages the next snapshot writes again, so that a stream keeps few parts and little garbage.

Segments are merged in three tiers by their live size, and once more if most of their pages were replaced. A page is
therefore written at most five times on average, and a snapshot has at most about 350 parts.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol, TypeVar

FAN_IN = 32  # segments merged at once: a merge every 20 seconds for a database that commits all the time
SMALL_BYTES = 128 << 10
MEDIUM_BYTES = FAN_IN * SMALL_BYTES  # a merge of up to twice this delays replication by a fraction of a second
FINAL_PARTS = 256  # a segment with this share of the file is never merged
GARBAGE_BYTES_MIN = 1 << 20  # less is not worth a rewrite


class PageCounts(Protocol):
    """The number of a segment's pages that are still current, and of those that were replaced."""

    @property
    def live(self) -> int: ...

    @property
    def garbage(self) -> int: ...


Layer = TypeVar("Layer", bound=PageCounts)


class _Tier(NamedTuple):
    """The segments whose live bytes are at least `bytes_min` and below `bytes_max`."""

    bytes_min: int
    bytes_max: int
    merge_bytes: int  # they are merged once they have this much together, or once there are FAN_IN of them


def to_rewrite(layers: Collection[Layer], page_bytes: int) -> list[Layer]:
    """Return the segments whose live pages the next snapshot should store again, so that they can be deleted.

    These are the segments of the lowest tier that is full, and of no other, so that the snapshot stays small. If no
    tier is full and replaced pages outweigh the file, it is the one segment that frees the most for the least work.
    """
    file_bytes = page_bytes * sum(layer.live for layer in layers)
    final_bytes = max(MEDIUM_BYTES, file_bytes // FINAL_PARTS)
    tiers = (
        _Tier(0, SMALL_BYTES, merge_bytes=MEDIUM_BYTES),
        _Tier(SMALL_BYTES, MEDIUM_BYTES, merge_bytes=2 * MEDIUM_BYTES),
        _Tier(MEDIUM_BYTES, final_bytes, merge_bytes=final_bytes),
    )
    for tier in tiers:
        members = [layer for layer in layers if tier.bytes_min <= layer.live * page_bytes < tier.bytes_max]
        live_bytes = page_bytes * sum(layer.live for layer in members)
        if len(members) >= FAN_IN or live_bytes >= tier.merge_bytes:
            return members
    garbage_bytes = page_bytes * sum(layer.garbage for layer in layers)
    if garbage_bytes > max(GARBAGE_BYTES_MIN, file_bytes):  # so some segment is more than half garbage
        return [max(layers, key=lambda layer: layer.garbage - layer.live)]
    return []
