"""Decides when to send a chunk of model weights as a compressed XOR delta against the previous version.

A training step changes every block slightly, so no blocks match, but the XOR of two versions is mostly zeros and
compresses well. Compression takes longer the less it gains. The receiver therefore states the largest compressed size
that pays off on its link, and the sender tests a sample of each chunk against it.
"""

from __future__ import annotations

from protocol.chunks import CHUNK_BYTES

PERCENT_MAX = 70  # unrelated weights compress to 80% because their exponents are similar; skip those
# Measured CPU time of both ends per chunk: the minimum (read the old chunk twice, XOR twice, compress zeros), and the
# extra time to compress and decompress incompressible data.
LEAST_SECONDS = 0.0012
PACKING_SECONDS = 0.008
SAMPLES, SAMPLE_BYTES = 4, 4096  # 1/64 of the chunk, spread out because tensors begin and end anywhere


def percent_worth(bytes_per_second: float | None) -> int:
    """Return the largest compressed size, in percent, at which a delta arrives sooner than the chunk; 0 for never.

    If the speed is unknown, return the maximum, because egress may be billed.
    """
    if bytes_per_second is None:
        return PERCENT_MAX
    whole_seconds = CHUNK_BYTES / bytes_per_second
    share = (whole_seconds - LEAST_SECONDS) / (whole_seconds + PACKING_SECONDS)
    return max(0, min(PERCENT_MAX, int(100 * share)))


def sample_spans(length: int) -> list[slice]:
    """Return the parts of a chunk to sample. A short chunk is sampled whole."""
    if length <= SAMPLES * SAMPLE_BYTES:
        return [slice(0, length)]
    step = length // SAMPLES
    firsts = (number * step + (step - SAMPLE_BYTES) // 2 for number in range(SAMPLES))
    return [slice(first, first + SAMPLE_BYTES) for first in firsts]
