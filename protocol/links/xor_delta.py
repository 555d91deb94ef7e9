"""Weights that were saved anew: when a chunk is worth sending as its difference from the version before.

A training step changes a little of every block, so that no block is equal. But the XOR of the two versions is nearly
all zeros, and packs to a small share of the chunk. Packing takes time, the more the less it gains; so the receiver
names the largest share that pays on its link, and the holder tries a sample of each chunk against it.
"""

from __future__ import annotations

from protocol.chunks import CHUNK_BYTES

PERCENT_MAX = 70  # unrelated weights pack to 80%, for their exponents are alike: they are to cost no work
# Processor time of both ends for one chunk, as measured: to read the older chunk twice, XOR twice and pack zeros; and
# what packing and unpacking would add if nothing were gained.
LEAST_SECONDS = 0.0012
PACKING_SECONDS = 0.008
SAMPLES, SAMPLE_BYTES = 4, 4096  # a 64th of the chunk, from several places: tensors begin and end anywhere


def percent_worth(bytes_per_second: float | None) -> int:
    """The largest share of a chunk at which its difference is there sooner than the chunk; 0: none is. On an unknown
    link, bytes are somebody's money."""
    if bytes_per_second is None:
        return PERCENT_MAX
    whole_seconds = CHUNK_BYTES / bytes_per_second
    share = (whole_seconds - LEAST_SECONDS) / (whole_seconds + PACKING_SECONDS)
    return max(0, min(PERCENT_MAX, int(100 * share)))


def sample_spans(length: int) -> list[slice]:
    """The parts of a chunk by which it is judged; all of a short one."""
    if length <= SAMPLES * SAMPLE_BYTES:
        return [slice(0, length)]
    step = length // SAMPLES
    firsts = (number * step + (step - SAMPLE_BYTES) // 2 for number in range(SAMPLES))
    return [slice(first, first + SAMPLE_BYTES) for first in firsts]
