"""Decodes the difference of two sets from their cells by peeling, and estimates how many cells that needs.

`decode` subtracts the cells. A cell with a single item reveals it, and removing that item from its other cells reveals
more, until all cells are empty or none has a single item (Yang et al., see cells.py).

A cell counts as single if its sum is plus or minus its item's tag and the item maps to this cell. A cell i with several
items and a count of one passes that test with probability 2^-36 · 2 / (i + 2). Each of d items is removed from cell i
with probability 2 / (i + 2), after which the cell is tested again. Over all cells, a false item thus appears with
probability below d · 2.6 · 2^-36: once in 2.6 million decodes of 10,000 differences. Even then the result is not
`complete`, because a false item leaves its other cells non-empty or cancels itself. `complete` requires that every cell
is empty and that the count matches both checksums, so it is wrong only if hundreds of independent bits agree by chance.
A caller never acts on an incomplete result.

A malicious peer can send arbitrary cells or search for colliding tags. The result is then incomplete, or misstates the
peer's own set, which the peer could do anyway. The caller verifies an item reported as ours by looking up its row. The
work is bounded for any input.
"""

from dataclasses import dataclass
from math import isqrt

from protocol.sketch.cells import (
    CELLS_MAX,
    COUNT_SPAN,
    PREFIX_CELLS,
    TAG_MASK,
    Cells,
    InvalidCellsError,
    places_of,
    seed_of,
    tag_of,
)
from protocol.sketch.sketch import Sketch

DIFFERENCES_MAX = 10_000  # above this estimate, sorted pages cost less than cells and lookups
TOUCHES_PER_CELL_MAX = 20  # cell visits by peeling, per input cell; a valid difference needs 14 at most
BATCH_CELLS_MIN = 8_192  # 120 ms of pure Python; below that, loading numpy (0.1 s, and 10 MB) does not pay off
SINGLE = (1, COUNT_SPAN - 1)  # the counts of a cell that may contain one item: ours or theirs


@dataclass(frozen=True, slots=True)
class Decoded:
    """The items only in our set and only in the peer's, ascending. Both lists are partial unless `complete`."""

    only_ours: tuple[int, ...]
    only_theirs: tuple[int, ...]
    complete: bool


def decode(own: Sketch, theirs: Cells) -> Decoded:
    """Decode the difference from a peer's cells. Raises `InvalidCellsError` unless they begin at cell 0."""
    items, tags = _subtracted(own, theirs)
    signs = _peel_many(items, tags, own.key)
    ours = tuple(sorted(item for item, sign in signs.items() if sign > 0))
    only_theirs = tuple(sorted(item for item, sign in signs.items() if sign < 0))
    empty = not any(items) and not any(tags)
    counted = len(ours) - len(only_theirs) == own.fold()[0] - theirs.fold[0]
    return Decoded(ours, only_theirs, empty and counted)


def _subtracted(own: Sketch, theirs: Cells) -> tuple[list[int], list[int]]:
    """Return our cells minus theirs, for as many cells as both have."""
    if theirs.first != 0:
        raise InvalidCellsError(f"cannot compare sketches: the peer's starts at cell {theirs.first}, not 0")
    ours = own.cells(0, theirs.end)
    items = [a ^ b for a, b in zip(ours.items, theirs.items, strict=False)]
    tags = [(a - b) & TAG_MASK for a, b in zip(ours.tags, theirs.tags, strict=False)]
    return items, tags


def _peel_many(items: list[int], tags: list[int], key: int) -> dict[int, int]:
    if len(items) < BATCH_CELLS_MIN:
        return _peel(items, tags, key)
    from protocol.sketch import batches as sketch_batches

    signs = sketch_batches.peel(items, tags, key)
    for item, sign in _peel(items, tags, key).items():
        signs[item] = signs.get(item, 0) + sign
    return signs


def _peel(items: list[int], tags: list[int], key: int) -> dict[int, int]:
    """Peel until no cell has a single item. Returns the items with +1 (ours), -1 (theirs) or 0 (cancelled)."""
    signs: dict[int, int] = {}
    touches_left = len(items) * TOUCHES_PER_CELL_MAX
    waiting = list(range(len(items)))  # taken from the end, where cells hold the fewest items
    while waiting and touches_left > 0:
        cell = waiting.pop()
        item, tag = items[cell], tags[cell]
        count = tag % COUNT_SPAN
        if count not in SINGLE:
            continue
        seed = seed_of(item, key)
        if tag != (tag_of(seed) if count == 1 else TAG_MASK + 1 - tag_of(seed)):
            continue
        places = places_of(seed, len(items))
        touches_left -= len(places)
        if cell in places:
            signs[item] = signs.get(item, 0) + (1 if count == 1 else -1)
            waiting += _take_out(items, tags, places, item, tag)
    return signs


def _take_out(items: list[int], tags: list[int], places: list[int], item: int, tag: int) -> list[int]:
    """Remove an item from its cells, and return those that may now contain a single item."""
    for place in places:
        items[place] ^= item
        tags[place] = tags[place] - tag & TAG_MASK
    return [place for place in places if tags[place] % COUNT_SPAN in SINGLE]


def estimate(own: Sketch, theirs: Cells) -> int:
    """Estimate the number d of differing items from cells that could not be decoded.

    The count in difference cell i has mean Δ · p and variance d · p(1-p), where p = 2 / (i+2) and Δ is the known
    difference of the set sizes. Each cell but the first is thus an independent, unbiased estimate of d. The mean over n
    cells has a standard error of √(2/n): 18% for 64 cells and 4% for 1,500, for any d and any split between the sets.
    """
    _, tags = _subtracted(own, theirs)
    surplus = own.fold()[0] - theirs.fold[0]
    total = sum(_spread(cell, tags[cell], surplus) for cell in range(1, len(tags)))
    return max(abs(surplus), total // max(1, len(tags) - 1))


def _spread(cell: int, tag: int, surplus: int) -> int:
    """Estimate the size of the set difference from one cell: its count's squared deviation, over p(1-p)."""
    expected = 2 * surplus // (cell + 2)
    count = expected + (tag - expected + COUNT_SPAN // 2) % COUNT_SPAN - COUNT_SPAN // 2
    return (count * (cell + 2) - 2 * surplus) ** 2 // (2 * cell)


def cells_for(estimated: int, seen: int = PREFIX_CELLS) -> int:
    """Return the total number of cells to request after `seen` cells failed to decode and gave this estimate.

    d differences decode from 1.36 · d + 2.7 · √d cells in 95% of cases (measured for d from 30 to 10,000). d is taken
    as the estimate plus two standard errors, and a difference that n cells did not decode probably exceeds n / 2.
    """
    likely = max(estimated, seen // 2)
    assumed = likely + isqrt(8 * likely * likely // seen)
    wanted = 136 * assumed // 100 + 27 * isqrt(assumed) // 10
    return min(CELLS_MAX, max(wanted, seen + seen // 4))
