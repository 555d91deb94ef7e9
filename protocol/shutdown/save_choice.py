"""Chooses the save that gets the link when the machine is about to end: the newest one that can finish."""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from protocol.shutdown.first_copies import ASSUMED_MS, NOISE


class UnsentSave(NamedTuple):
    left_bytes: int
    is_in_progress: bool = False


def first_save(saves: Sequence[UnsentSave], bytes_per_second: float, left_ms: float) -> int:
    """Return the position of the save to upload now. `saves` are newest first, and newer than any that is stored.

    The rate is 0 until it has been measured, and `left_ms` is infinite if no notice has stated a deadline. A save
    displaces an older upload only if it fits with a margin, so that a noisy rate does not make the two take turns.
    """
    in_progress = next((at for at, save in enumerate(saves) if save.is_in_progress), None)
    if not bytes_per_second:
        return in_progress or 0
    possible_bytes = bytes_per_second * (ASSUMED_MS if left_ms == inf else left_ms) / 1000
    for at, save in enumerate(saves):
        displaces_older = in_progress is not None and at < in_progress
        if save.left_bytes * (NOISE if displaces_older else 1) <= possible_bytes:
            return at
    if left_ms == inf:
        return 0
    return min(range(len(saves)), key=lambda at: saves[at].left_bytes)  # the rate may rise, or the machine stay longer
