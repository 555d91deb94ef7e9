"""Ranks the trash for removal when room is short.

The ranks depend on the writers' timestamps, so the holders of a snapshot's parts tend to keep the same snapshots.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise

from protocol.multimap import grouped
from protocol.retention.collector.margins import LONG_ATTEMPT_MS
from protocol.retention.collector.snapshots import TrashedSnapshot

# The classes of snapshots, in the order of their removal.
INCOMPLETE = 0
REPEATS_SAVE = 1
ORDINARY = 2
ENDS_LONG_ATTEMPT = 3
ENDS_LONGEST_ATTEMPT = 4
NEWEST_LEVEL = 64


def levels(times: Sequence[int]) -> list[int]:
    """Return a level for each of some ascending times: a time is the last one in an aligned period of 2^(level-1).

    Removing the lowest level first leaves the times evenly spread, so a burst displaces only its own members.
    """
    return [*((earlier ^ later).bit_length() for earlier, later in pairwise(times)), NEWEST_LEVEL]


def removal_order(snapshots: Iterable[TrashedSnapshot]) -> list[str]:
    """Return the units of these snapshots, the least valuable first."""
    oldest_first = sorted(snapshots, key=lambda each: each.index.hlc)
    by_series = grouped(oldest_first, lambda each: each.series)
    ranks: dict[str, tuple[int, int]] = {}
    for series in by_series.values():
        ranks.update(_ranks(series))
    return sorted(ranks, key=lambda unit: ranks[unit])


def _ranks(series: Sequence[TrashedSnapshot]) -> dict[str, tuple[int, int]]:
    """Rank the units of one series, given oldest first. A series of twice the size keeps half as many."""
    incomplete = {each.unit for each in series if not each.was_stored}
    complete = [each for each in series if each.unit not in incomplete]
    saves = list({each.save: each for each in complete}.values())
    cost = max(each.size_bytes for each in series).bit_length()
    ranks: dict[str, tuple[int, int]] = {}
    for rank, members in ((INCOMPLETE, series), (REPEATS_SAVE, complete), (ORDINARY, saves)):
        for member, level in zip(members, levels([each.written_ms for each in members]), strict=False):
            ranks[member.unit] = (rank, level - cost)
    checkpoints_last = sorted(saves, key=lambda each: each.has_checkpoint)
    last_saves = {each.attempt: each for each in checkpoints_last if each.attempt}
    longest_first = sorted(last_saves.values(), key=lambda each: (each.has_checkpoint, _length_ms(each)), reverse=True)
    for last in longest_first:
        length_ms = _length_ms(last)
        if last is longest_first[0]:
            ranks[last.unit] = (ENDS_LONGEST_ATTEMPT, length_ms)
        elif length_ms >= LONG_ATTEMPT_MS:
            ranks[last.unit] = (ENDS_LONG_ATTEMPT, length_ms)
    return ranks


def _length_ms(last: TrashedSnapshot) -> int:
    return last.written_ms - last.began_ms
