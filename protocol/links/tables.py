"""Bounds the tables in which a node remembers facts about its peers and their transfers."""

from typing import Any


def forget_oldest(entries: dict[Any, Any], count_max: int) -> None:
    """Call this after an insertion. Above `count_max` entries, it deletes the one that was inserted first."""
    if len(entries) > count_max:
        del entries[next(iter(entries))]
