"""Maintains and serializes the sketch of a set: a prefix of its cells (see cells.py).

The items are the fingerprints of all committed rows (see fingerprints.py). One node sends its first 64 cells. The other
subtracts its own and usually decodes the difference (`differences`), or else requests more cells.

A sketch cannot test membership, so its owner must add and remove each item exactly once.
"""

import struct
import zlib
from array import array
from collections.abc import Sequence
from typing import Self

from protocol.errors import Code, SporeError
from protocol.sketch.cells import (
    CELLS_MAX,
    TAG_MASK,
    Cells,
    Fold,
    pack,
    pack_fields,
    places_of,
    seed_of,
    sketch_key,
    tag_of,
    unpack_fields,
)

BATCH_ITEMS_MIN = 4_096  # 65 ms of pure Python; below that, loading numpy does not pay off
WARM_ITEMS_MIN = 96  # the same once numpy is loaded: twice as fast as one by one
WAITING_ITEMS_MAX = 16_384  # buffered changes are applied at this count or on the next read: about 10 ms

_MAGIC = b"SPS1"  # change it with the format, or with the cells or tag of any item
_HEADER = struct.Struct("<4sIQqI")  # magic, count of cells, key, rows, checksum


class SketchDamagedError(SporeError, ValueError):
    """A saved sketch is damaged or from another release or cluster, and must be rebuilt."""

    code = Code.DATA_DAMAGED


class Sketch:
    """A fixed-size summary of a set, for finding its difference from another. More cells decode larger ones."""

    __slots__ = ("_added", "_items", "_key", "_removed", "_rows", "_tags", "_warm")

    def __init__(self, key: bytes, cells: int = CELLS_MAX) -> None:
        """Create an empty sketch whose hashes are keyed with the cluster's `key`."""
        assert 1 <= cells <= CELLS_MAX, "a sketch has from 1 to CELLS_MAX cells"
        self._key = sketch_key(key)
        self._rows = 0
        self._warm = False  # numpy is loaded, so smaller batches pay off too
        zeros = bytes(8 * cells)
        self._items = array("Q", zeros)
        self._tags = array("Q", zeros)
        self._added, self._removed = array("Q"), array("Q")  # not in the cells yet

    @property
    def key(self) -> int:
        return self._key

    def __len__(self) -> int:
        return len(self._items)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sketch):
            return NotImplemented
        self._settle()
        other._settle()
        return (self._key, self._rows, self._items, self._tags) == (other._key, other._rows, other._items, other._tags)

    __hash__ = None  # type: ignore[assignment]

    def copy(self) -> Self:
        self._settle()
        twin = type(self)(b"", 1)  # a compiled class cannot be instantiated without its constructor
        twin._key, twin._rows, twin._warm = self._key, self._rows, self._warm
        twin._items, twin._tags = self._items[:], self._tags[:]
        return twin

    def add(self, item: int) -> None:
        """Add an item that is not in the set."""
        tag, places = self._find(item)
        self._put(item, tag, places)
        self._rows += 1

    def remove(self, item: int) -> None:
        """Remove an item that is in the set."""
        tag, places = self._find(item)
        self._put(item, -tag, places)
        self._rows -= 1

    def _find(self, item: int) -> tuple[int, list[int]]:
        seed = seed_of(item, self._key)
        return tag_of(seed), places_of(seed, len(self._items))

    def _put(self, item: int, tag: int, places: list[int]) -> None:
        items, tags = self._items, self._tags
        for place in places:
            items[place] ^= item
            tags[place] = tags[place] + tag & TAG_MASK

    def apply(self, added: Sequence[int], removed: Sequence[int] = ()) -> None:
        """Add and remove many items in any order, much faster than one by one."""
        self._added.extend(added)
        self._removed.extend(removed)
        if len(self._added) + len(self._removed) >= WAITING_ITEMS_MAX:
            self._settle()

    def _settle(self) -> None:
        """Apply the buffered changes to the cells."""
        added, removed = self._added, self._removed
        if not added and not removed:
            return
        self._added, self._removed = array("Q"), array("Q")
        if len(added) + len(removed) < (WARM_ITEMS_MIN if self._warm else BATCH_ITEMS_MIN):
            for item in added:
                self.add(item)
            for item in removed:
                self.remove(item)
            return
        from protocol.sketch import batches as sketch_batches

        self._warm = True
        for sign, batch in ((1, added), (-1, removed)):
            sketch_batches.put(self._items, self._tags, self._key, batch, sign)
            self._rows += sign * len(batch)

    def fold(self) -> Fold:
        """Return the count and XOR of all items. Sets with equal results are almost certainly equal."""
        self._settle()
        return self._rows, self._items[0]

    def cells(self, first: int, end: int) -> Cells:
        fold = self.fold()
        return Cells(first, fold, tuple(self._items[first:end]), tuple(self._tags[first:end]))

    def prefix(self, count: int) -> bytes:
        """Return the first cells in the wire format, which `cells.parse` reads."""
        return pack(self.cells(0, count))

    def to_bytes(self) -> bytes:
        """Serialize the sketch: 229 kB at full size."""
        self._settle()
        fields = pack_fields(tuple(self._items), tuple(self._tags))
        head = (_MAGIC, len(self._items), self._key, self._rows)
        return _HEADER.pack(*head, _checksum(_HEADER.pack(*head, 0), fields)) + fields

    @classmethod
    def from_bytes(cls, key: bytes, frame: bytes, cells: int = CELLS_MAX) -> Sketch:
        """Load the output of `to_bytes`, which must have this key and size. Raises `SketchDamagedError`."""
        sketch = cls(key, cells)
        if len(frame) < _HEADER.size or frame[:4] != _MAGIC:
            raise SketchDamagedError("the saved sketch is from another release: it will be rebuilt from the rows")
        _, count, its_key, rows, checksum = _HEADER.unpack_from(frame)
        fields = frame[_HEADER.size :]
        if checksum != _checksum(_HEADER.pack(_MAGIC, count, its_key, rows, 0), fields):
            raise SketchDamagedError("the saved sketch is damaged: it will be rebuilt from the rows")
        if count != cells or its_key != sketch._key:
            raise SketchDamagedError(
                "the saved sketch is for another cluster or size: it will be rebuilt from the rows"
            )
        items, tags = unpack_fields(fields, count)
        sketch._rows, sketch._items, sketch._tags = rows, array("Q", items), array("Q", tags)
        return sketch


def _checksum(header: bytes, fields: bytes) -> int:
    return zlib.crc32(fields, zlib.crc32(header))
