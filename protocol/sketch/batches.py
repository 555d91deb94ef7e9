"""Vectorized insertion and peeling with numpy, for rebuilds and large differences.

numpy takes 0.1 s and 25 MiB to load, so it is imported for the first large batch. The results equal those of `cells`
and `differences` bit for bit; tests compare them.
"""

from array import array
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from protocol.sketch import cells

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    Words = NDArray[np.uint64]
    Places = NDArray[np.int64]

CHUNK_ITEMS = 1 << 15  # 2 MB of intermediate vectors, which fit the CPU cache
ROUND_ITEMS_MIN = 32  # a round that peels fewer items costs more than peeling them one by one


def put(items: array[int], tags: array[int], key: int, batch: Sequence[int], sign: int) -> None:
    """Add (`sign` 1) or remove (-1) a batch of items in a sketch's cell arrays, `items` and `tags`, in place."""
    import numpy as np

    item_sums, tag_sums = np.frombuffer(items, np.uint64), np.frombuffer(tags, np.uint64)
    for start in range(0, len(batch), CHUNK_ITEMS):
        chunk = np.array(batch[start : start + CHUNK_ITEMS], np.uint64)
        seeds = _seeds(np, chunk, key)
        signed = _tags(np, seeds)
        _sum_up(np, item_sums, tag_sums, chunk, signed if sign > 0 else -signed, seeds)


def peel(items: list[int], tags: list[int], key: int) -> dict[int, int]:
    """Peel most of a difference in rounds, each of which removes all isolated items. Modifies `items` and `tags`.

    Returns the items with +1 (ours) or -1 (theirs). The caller peels the rest one by one. A valid difference has no
    more items than cells, so the rounds stop at that number.
    """
    import numpy as np

    item_sums, tag_sums = np.array(items, np.uint64), np.array(tags, np.uint64)
    signs: dict[int, int] = {}
    items_left = len(items)
    while True:
        found, signed, seeds = _shown(np, item_sums, tag_sums, key)
        items_left -= len(found)
        if len(found) < ROUND_ITEMS_MIN or items_left < 0:
            break
        _sum_up(np, item_sums, tag_sums, found, -signed, seeds)
        ours = (signed & cells.COUNT_SPAN - 1) == 1
        for item, is_ours in zip(found.tolist(), ours.tolist(), strict=True):
            signs[item] = signs.get(item, 0) + (1 if is_ours else -1)
    items[:], tags[:] = item_sums.tolist(), tag_sums.tolist()
    return signs


def _shown(np: Any, item_sums: Words, tag_sums: Words, key: int) -> tuple[Words, Words, Words]:
    """Return the distinct items that are alone in a cell, with their signed tags and seeds."""
    seeds = _seeds(np, item_sums, key)
    tags = _tags(np, seeds)
    minus = -tags & np.uint64(cells.TAG_MASK)
    alone = np.flatnonzero((tag_sums == tags) | (tag_sums == minus))
    alone = alone[_are_in(np, alone, seeds[alone], len(item_sums))]
    found, at = np.unique(item_sums[alone], return_index=True)
    alone = alone[at]
    return found, tag_sums[alone], seeds[alone]


def _are_in(np: Any, places: Places, seeds: Words, count: int) -> Any:
    """Return, for each item's hash in `seeds`, whether the item maps to the corresponding cell in `places`."""
    inside = places == 0
    for positions, reached in _walk(np, seeds, count):
        inside[positions] |= reached == places[positions]
    return inside


def _sum_up(np: Any, item_sums: Words, tag_sums: Words, items: Words, tags: Words, seeds: Words) -> None:
    item_sums[0] ^= np.bitwise_xor.reduce(items)
    tag_sums[:1] += tags.sum()  # an array operation, because a scalar would warn on overflow
    for positions, places in _walk(np, seeds, len(item_sums)):
        np.bitwise_xor.at(item_sums, places, items[positions])
        np.add.at(tag_sums, places, tags[positions])
    tag_sums &= np.uint64(cells.TAG_MASK)  # the sums wrapped at 2^64, a multiple of 2^48


def _walk(np: Any, seeds: Words, count: int) -> Iterator[tuple[Places, Places]]:
    """Yield, step by step, the positions of seeds and their next cells below `count`: a vectorized `cells.places_of`.

    Division in doubles is exact here. A non-integer quotient below 2^14 is at least 2^-32 from an integer, where
    doubles are 2^-39 apart, and larger quotients are beyond every sketch.
    """
    states = seeds | np.uint64(1)
    positions = np.arange(len(seeds))
    places = np.zeros(len(seeds), np.int64)
    while len(positions):
        states = states * np.uint64(cells.STEP_FACTOR)
        high = states >> np.uint64(32) | np.uint64(1)
        low = (states ^ high) & np.uint64(cells.HALF_MASK) | np.uint64(1)
        near = ((places + 1 << 32) - 1) / high
        far = ((places + 2 << 32) - 1) / low - 1
        places = np.minimum(near, far).astype(np.int64)  # truncates; both are at least 0
        within = np.flatnonzero(places < count)
        positions, places, states = positions[within], places[within], states[within]
        yield positions, places


def _seeds(np: Any, items: Words, key: int) -> Words:
    mixed = items ^ np.uint64(key)
    mixed = (mixed ^ mixed >> np.uint64(33)) * np.uint64(cells.MIX_FIRST)
    mixed = (mixed ^ mixed >> np.uint64(33)) * np.uint64(cells.MIX_SECOND)
    return mixed ^ mixed >> np.uint64(33)  # type: ignore[no-any-return]


def _tags(np: Any, seeds: Words) -> Words:
    return seeds >> np.uint64(28) << np.uint64(cells.COUNT_BITS) | np.uint64(1)  # type: ignore[no-any-return]
