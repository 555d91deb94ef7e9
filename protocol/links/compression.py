"""Decides whether and how to compress a block of payload, from a sample of it and the speed of the link.

A block is compressed only if the link would need longer for the saved bytes than the sender needs to compress it. The
receiver decompresses faster than that, and both work while the link carries another block.
"""

from collections import deque
from collections.abc import Mapping
from math import inf

from protocol.chunks import CHUNK_BYTES
from protocol.links.tables import forget_oldest
from protocol.values import NodeId

# Measured CPU time per chunk on a slow core, by the number of byte planes. One plane is plain zstd on text. Two suit
# bf16 and fp16, and four suit fp32; planes need only entropy coding, which is faster.
PACKING_SECONDS: Mapping[int, float] = {1: 0.005, 2: 0.003, 4: 0.003}
SHARE_MAX = 0.95  # smaller savings are within the error of a sample
BLOCK_BYTES_MIN = 1 << 10  # a shorter block is one packet anyway
SAMPLES, SAMPLE_BYTES = 4, 4096  # 1/64 of a chunk, spread out because tensors begin and end anywhere
MEASURED_BYTES_MIN = 128 << 10  # the time for fewer bytes is mostly the wait for an acknowledgement
MEASUREMENTS = 7  # per peer; their median ignores a stall or a burst
PEERS_MAX = 4_096  # remembered


def sample_spans(length: int) -> list[slice]:
    """Return the parts of a block to sample, all at the same phase of its elements. A short block is sampled whole."""
    if length <= SAMPLES * SAMPLE_BYTES:
        return [slice(0, length)]
    step = length // SAMPLES
    firsts = ((number * step + (step - SAMPLE_BYTES) // 2) // 4 * 4 for number in range(SAMPLES))
    return [slice(first, first + SAMPLE_BYTES) for first in firsts]


def may_pay(bytes_per_second: float) -> bool:
    """Whether a link is slow enough that any block could be worth compressing, and therefore worth sampling."""
    return CHUNK_BYTES / bytes_per_second > min(PACKING_SECONDS.values())


def planes_worth(shares: Mapping[int, float], bytes_per_second: float) -> int:
    """Return the number of planes with which a block arrives soonest, or 0 to send it raw.

    `shares` is the compressed size of a sample, relative to the sample, by the number of planes.
    """
    raw_seconds = CHUNK_BYTES / bytes_per_second
    seconds = {n: PACKING_SECONDS[n] + share * raw_seconds for n, share in shares.items() if share <= SHARE_MAX}
    seconds = {0: raw_seconds, **seconds}
    return min(seconds, key=seconds.__getitem__)


class LinkSpeeds:
    """The recent speed at which each peer's link has carried this node's bytes. Not thread-safe."""

    def __init__(self) -> None:
        self._recent: dict[NodeId, deque[float]] = {}

    def note(self, peer: NodeId, count_bytes: int, seconds: float) -> None:
        """Record that the link was busy with these bytes for this long. A fast link may take no measurable time."""
        if count_bytes < MEASURED_BYTES_MIN:
            return
        recent = self._recent[peer] = self._recent.pop(peer, deque(maxlen=MEASUREMENTS))
        recent.append(count_bytes / seconds if seconds > 0 else inf)
        forget_oldest(self._recent, PEERS_MAX)

    def of(self, peer: NodeId) -> float | None:
        recent = sorted(self._recent.get(peer, ()))
        return recent[len(recent) // 2] if recent else None
