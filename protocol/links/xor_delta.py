"""Decides when to send a chunk of model weights as a compressed XOR delta against the previous version.

A training step changes every block slightly, so no blocks match, but the XOR of two versions is mostly zeros and
compresses well. Compression takes longer the less it gains. The receiver therefore states the largest compressed size
that pays off on its link, and the sender tests a sample of each chunk against it.
"""

from collections.abc import Mapping

from protocol.chunks import CHUNK_BYTES

PERCENT_MAX = 70  # unrelated weights compress to 80% because their exponents are similar; skip those
# Measured CPU time of both ends per chunk: the minimum (read the old chunk twice, XOR twice, compress zeros), and the
# extra time to compress and decompress incompressible data.
LEAST_SECONDS = 0.0012
PACKING_SECONDS = 0.008
PLANES_GAIN_MIN = 0.03  # of a chunk; plain zstd is several times faster on a delta that is nearly all zeros


def percent_worth(bytes_per_second: float | None) -> int:
    """Return the largest compressed size, in percent, at which a delta arrives sooner than the chunk; 0 for never.

    If the speed is unknown, return the maximum, because egress may be billed.
    """
    if bytes_per_second is None:
        return PERCENT_MAX
    whole_seconds = CHUNK_BYTES / bytes_per_second
    share = (whole_seconds - LEAST_SECONDS) / (whole_seconds + PACKING_SECONDS)
    return max(0, min(PERCENT_MAX, int(100 * share)))


def planes_for(shares: Mapping[int, float]) -> int:
    """Return the number of byte planes for a delta. `shares` is the compressed share of its sample with each."""
    best = min(shares, key=shares.__getitem__)
    return best if shares[1] - shares[best] >= PLANES_GAIN_MIN else 1
