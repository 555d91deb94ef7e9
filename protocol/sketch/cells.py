"""The cells of the rateless sketch: how items map to cells, what a cell contains, and the wire format.

The algorithm is that of Yang, Gilad and Alizadeh, "Practical Rateless Set Reconciliation", SIGCOMM 2024. A set of
64-bit items has an infinite sequence of cells. Every item is in cell 0, and independently in cell i with probability 2
/ (i + 2). An item alone determines its cells, so subtracting the cells of two sets gives those of their difference.

A cell contains the XOR of its items and the sum of their *tags* modulo 2^48. A tag is a keyed 36-bit checksum of the
item above a 12-bit field with the value 1, so the low bits of a sum count the items modulo 4,096. That is enough to
recognize ±1 and to estimate the size of a difference. Unlike an XOR, a sum keeps the sign: a difference cell with a
single item contains plus or minus its tag, which tells which set has the item.

All arithmetic is exact, and gives the same results on every platform and in `batches`.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b

from protocol.errors import Code, SporeError

CELLS_MAX = 1 << 14  # decodes 10,000 differences at 1.4 cells each, with a margin for the estimate; 230 kB
PREFIX_CELLS = 64  # in the first message: 0.9 kB, which decodes about 40 differences
ROWS_MAX = (1 << 63) - 1  # the largest row count that SQLite can have
CELL_BYTES = 14  # 8 of items, 6 of tags
COUNT_BITS = 12
COUNT_SPAN = 1 << COUNT_BITS
TAG_MASK = (1 << 48) - 1
ITEM_MASK = (1 << 64) - 1
HALF_MASK = (1 << 32) - 1

# The finalizer of MurmurHash3, and a multiplier for 64-bit congruential generators from Steele and Vigna,
# "Computationally easy, spectrally good multipliers" (2021).
MIX_FIRST, MIX_SECOND = 0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53
STEP_FACTOR = 0xD1342543DE82EF95

# One big-integer multiplication makes many draws, a third faster than one by one. Draw n is in lane n, 128 bits wide so
# that lanes do not overlap. An item is in 19 of `CELLS_MAX` cells on average, and rarely in more than 24.
_LANES = 24
_FACTORS = sum(pow(STEP_FACTOR, lane + 1, 1 << 64) << 128 * lane for lane in range(_LANES))
_LOW_HALVES = sum(ITEM_MASK << 128 * lane for lane in range(_LANES))
_ODD = sum((1 << 32 | 1) << 128 * lane for lane in range(_LANES))
_NEXT_LANES = pow(STEP_FACTOR, _LANES, 1 << 64)
_LANE = struct.Struct("<II8x")

_VERSION = 1  # of the wire format and of the mapping from items to cells
_HEADER = struct.Struct("<BHHQQ")  # version, first cell, count of cells, rows, XOR of all items
Fold = tuple[int, int]  # the checksum of a set: the count and the XOR of its items


class InvalidCellsError(SporeError, ValueError):
    """Received cells are malformed or do not fit together."""

    code = Code.PROTOCOL_ERROR


@dataclass(frozen=True, slots=True)
class Cells:
    """A slice of a set's sketch, starting at cell `first`. `fold` is the checksum of the whole set."""

    first: int
    fold: Fold
    items: tuple[int, ...]
    tags: tuple[int, ...]

    @property
    def end(self) -> int:
        return self.first + len(self.items)


def sketch_key(key: bytes) -> int:
    """Derive the key for cell mapping and tags from a cluster key of up to 64 bytes."""
    return int.from_bytes(blake2b(key=key, digest_size=8, person=b"spore.sketch").digest(), "little")


def seed_of(item: int, key: int) -> int:
    """Return the keyed hash that determines an item's checksum and cells. It is nonlinear, so XORs do not match."""
    mixed = (item ^ key) & ITEM_MASK
    mixed = ((mixed ^ mixed >> 33) * MIX_FIRST) & ITEM_MASK
    mixed = ((mixed ^ mixed >> 33) * MIX_SECOND) & ITEM_MASK
    return mixed ^ mixed >> 33


def tag_of(seed: int) -> int:
    """Return what an item adds to a cell's sum: a 36-bit checksum in the high bits, and a count of 1 in the low."""
    return seed >> 28 << COUNT_BITS | 1


def places_of(seed: int, cells: int) -> list[int]:
    """Return the cells below `cells` that contain an item, ascending from 0.

    After cell i, the next is beyond j with probability (i+1)(i+2) / (j+1)(j+2). (The paper approximates this with a
    square root.) That is a product of two independent events, so the next cell is exactly the nearer of two draws: the
    least j with j+1 ≥ (i+1)/u or j+2 ≥ (i+2)/v, where u and v are uniform in (0, 1).
    """
    places = [0]
    place = 0
    state = seed | 1
    while True:
        for second, first in _draws(state):
            near = ((place + 1 << 32) - 1) // first
            if first < second:  # else the second draw is never the nearer one
                far = ((place + 2 << 32) - 1) // second - 1
                near = near if near < far else far
            place = near
            if place >= cells:
                return places
            places.append(place)
        state = state * _NEXT_LANES & ITEM_MASK


def _draws(state: int) -> Iterator[tuple[int, int]]:
    """Return pairs of odd 32-bit pseudorandom numbers, one per generator state: (low XOR high half, high half)."""
    states = state * _FACTORS & _LOW_HALVES
    return _LANE.iter_unpack((states ^ states >> 32 | _ODD).to_bytes(16 * _LANES, "little"))


def pack(cells: Cells) -> bytes:
    """Encode cells, little-endian: a 21-byte header, all items, then all tags. At most 230 kB."""
    count = len(cells.items)
    header = _HEADER.pack(_VERSION, cells.first, count, *cells.fold)
    return header + pack_fields(cells.items, cells.tags)


def parse(frame: bytes) -> Cells:
    """Decode cells from a peer. Raises `InvalidCellsError`."""
    size_bytes = len(frame)
    if size_bytes < _HEADER.size:
        raise InvalidCellsError(f"the peer's sketch is truncated: {size_bytes} bytes are too few for its header")
    version, first, count, rows, combined = _HEADER.unpack_from(frame)
    if version != _VERSION:
        raise InvalidCellsError(f"the peer's sketch has version {version}, ours {_VERSION}: upgrade the older node")
    if not count or first + count > CELLS_MAX or size_bytes != _HEADER.size + count * CELL_BYTES or rows > ROWS_MAX:
        raise InvalidCellsError(
            f"invalid sketch: {size_bytes} bytes cannot be {count} cells from {first} on, for a set of {rows} rows"
        )
    items, tags = unpack_fields(frame[_HEADER.size :], count)
    if first == 0 and (items[0] != combined or (tags[0] - rows) % COUNT_SPAN):
        raise InvalidCellsError("the peer's sketch is invalid: its first cell contradicts its checksum")
    return Cells(first, (rows, combined), items, tags)


def continued(head: Cells, tail: Cells) -> Cells:
    """Join two consecutive slices of one sketch. Raises `InvalidCellsError` if they do not fit together."""
    if tail.first != head.end or tail.fold != head.fold:
        raise InvalidCellsError(f"cells from {tail.first} on do not continue those before {head.end}: ask from 0 on")
    return Cells(head.first, head.fold, head.items + tail.items, head.tags + tail.tags)


def pack_fields(items: tuple[int, ...], tags: tuple[int, ...]) -> bytes:
    """Encode all items in 8 bytes each, then all tags in 6 bytes each."""
    count = len(items)
    wide = struct.pack(f"<{count}Q", *tags)
    narrow = bytearray(count * 6)
    for byte in range(6):
        narrow[byte::6] = wide[byte::8]
    return struct.pack(f"<{count}Q", *items) + narrow


def unpack_fields(frame: bytes, count: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Decode `count` 8-byte items followed by as many 6-byte tags. `frame` must have exactly that length."""
    wide = bytearray(count * 8)
    narrow = frame[count * 8 :]
    for byte in range(6):
        wide[byte::8] = narrow[byte::6]
    return struct.unpack_from(f"<{count}Q", frame), struct.unpack(f"<{count}Q", wide)
