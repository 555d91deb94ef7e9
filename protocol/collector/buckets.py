"""Decides which retired snapshots of a run or a watched directory a backup keeps for a grace period.

A bucket never runs out of space, and its space costs money, so the bound is a number of saves.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence

from protocol.collector.margins import KEPT_MS
from protocol.composites import position_of
from protocol.values import Record, number_in, text_in

SAVES_MAX = 3  # per name: the end of the longest attempt, the furthest save, and the newest


def in_grace(retired: Mapping[Record, int], kept: Sequence[Record], now_ms: int) -> list[Record]:
    """Return the indexes that stay. `retired` has the time at which each was retired, and is ordered newest first."""
    kept_states = set(map(_state_of, kept))
    saves: dict[Hashable, list[Record]] = {}
    for index, retired_ms in retired.items():
        if now_ms - retired_ms < KEPT_MS and _state_of(index) not in kept_states:
            indexes = saves.setdefault(_save_of(index), [])
            if text_in(index.meta, "job") or not indexes:
                indexes.append(index)
    # These differ from a kept snapshot only in files beside the checkpoint, so they do not count.
    staying = [index for each in kept for index in saves.pop(_save_of(each), ())]
    newest = [indexes[0] for indexes in saves.values()]
    oldest_first = sorted([*retired, *kept], key=lambda index: index.hlc)
    ends = {_attempt_of(index): index for index in oldest_first}.values()
    longest = sorted((index for index in newest if index in ends), key=_attempt_length)[-1:]
    furthest = sorted(newest, key=_progress_of)[-1:]
    for index in list(dict.fromkeys([*longest, *furthest, *newest]))[:SAVES_MAX]:
        staying += saves[_save_of(index)]
    return staying


def _attempt_of(index: Record) -> Hashable:
    return text_in(index.meta, "line"), number_in(index.meta, "generation")


def _attempt_length(index: Record) -> int:
    """An attempt's generation is the timestamp at which it took its lease."""
    return index.hlc - (number_in(index.meta, "generation") or 0)


def _progress_of(index: Record) -> list[int]:
    return [number_in(index.meta, field) or 0 for field in ("step", "trained", "size")]


def _save_of(index: Record) -> Hashable:
    """Return what the indexes of one save have in common. Without checkpoints, each change counts as a save."""
    if text_in(index.meta, "job"):  # the share of one host
        return position_of(index.name).epoch
    return _attempt_of(index), number_in(index.meta, "save"), text_in(index.meta, "checkpoint") or _change_of(index)


def _state_of(index: Record) -> Hashable:
    """Return what snapshots that differ only in logs have in common."""
    return _save_of(index), _change_of(index)


def _change_of(index: Record) -> Hashable:
    return number_in(index.meta, "change") or index.name
