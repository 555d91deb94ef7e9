"""Chooses the segments whose pages the next snapshot writes again, so that a stream keeps few parts and little garbage.

Segments are merged in three tiers by their live size, and once more if most of their pages were replaced. A page is
therefore written at most five times on average, and a snapshot has at most about 350 parts.
"""

from __future__ import annotations

from collections.abc import Collection

from node.live.page_table import Layer

FAN_IN = 32  # segments merged at once: a merge every 20 seconds for a database that commits all the time
SMALL_BYTES = 128 << 10
MEDIUM_BYTES = FAN_IN * SMALL_BYTES  # a merge of up to twice this delays replication by a fraction of a second
FINAL_PARTS = 256  # a segment with this share of the file is never merged
GARBAGE_BYTES_MIN = 1 << 20  # less is not worth a rewrite


def to_rewrite(layers: Collection[Layer], page_bytes: int) -> list[Layer]:
    """Return the segments to replace, or none. They are of one tier, so that a snapshot stays small."""
    file_bytes = page_bytes * sum(layer.live for layer in layers)
    final_bytes = max(MEDIUM_BYTES, file_bytes // FINAL_PARTS)
    tiers = (
        (0, SMALL_BYTES, MEDIUM_BYTES),
        (SMALL_BYTES, MEDIUM_BYTES, 2 * MEDIUM_BYTES),
        (MEDIUM_BYTES, final_bytes, final_bytes),
    )
    for least, most, enough in tiers:
        tier = [layer for layer in layers if least <= layer.live * page_bytes < most]
        if len(tier) >= FAN_IN or page_bytes * sum(layer.live for layer in tier) >= enough:
            return tier
    garbage_bytes = page_bytes * sum(layer.stored - layer.live for layer in layers)
    if garbage_bytes > max(GARBAGE_BYTES_MIN, file_bytes):  # so some segment is more than half garbage
        return [max(layers, key=lambda layer: layer.stored - 2 * layer.live)]
    return []
