"""Builds packs, which are tar archives of small files, and chooses the packs to rewrite."""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Iterator, Mapping

from protocol.chunks import CHUNK_BYTES
from storage.portable.headers import BLOCK, ZEROS, Entry, header

PACKED_BYTES_MAX = 4 << 20  # a larger file is a part of its own, whose fixed cost is then negligible
PACK_BYTES = 8 << 20  # a pack is closed at this size, so that it is sent while the next one is filled
END = 2 * ZEROS
FAN_IN = 8  # small packs of one size class are merged at this count; a byte is rewritten once per class
CLASS_BYTES = (32 << 10, 256 << 10, 2 << 20)  # the upper bounds of the size classes


class Pack:
    """A tar archive under construction. `clear` keeps the buffer, because page faults cost more than the copying."""

    def __init__(self) -> None:
        self._buffer = io.BytesIO()
        self.size = 0

    def add(self, name: str, mode: int, content: bytes) -> int:
        """Append a member, and return the offset of its content."""
        write = self._buffer.write
        offset = self.size + write(header(Entry(name, mode, len(content))))
        self.size = offset + write(content) + write(ZEROS[: -len(content) % BLOCK])
        return offset

    def blocks(self) -> Iterator[bytes]:
        """Yield the finished archive in chunks."""
        self._buffer.seek(self.size)
        end = self.size + self._buffer.write(END)
        self._buffer.seek(0)
        for offset in range(0, end, CHUNK_BYTES):
            yield self._buffer.read(min(CHUNK_BYTES, end - offset))

    def clear(self) -> None:
        self.size = self._buffer.seek(0)


def footprint(path: str, length: int) -> int:
    """Return at least the bytes that a member occupies in a pack, so that a new pack never counts as wasteful."""
    name_bytes = 0 if path.isascii() and len(path) < 80 else 2 * BLOCK + 4 * len(path)
    return BLOCK + name_bytes + length + -length % BLOCK


def to_rewrite(sizes: Mapping[int, int], live_bytes: Mapping[int, int], budget_bytes: int) -> set[int]:
    """Choose the packs that are more than half garbage, and small packs that have become numerous.

    Both mappings are by part number. The choice ends once the live bytes of the chosen packs reach the budget.
    """
    groups: list[list[int]] = []
    classes: dict[int, list[int]] = defaultdict(list)
    for number in sorted(sizes, key=lambda each: live_bytes[each] / max(1, sizes[each])):
        if 2 * live_bytes[number] < sizes[number] - len(END):
            groups.append([number])
        elif sizes[number] < CLASS_BYTES[-1]:
            classes[sum(sizes[number] >= bound for bound in CLASS_BYTES)].append(number)
    groups[:0] = [numbers for _, numbers in sorted(classes.items()) if len(numbers) >= FAN_IN]
    chosen: set[int] = set()
    for numbers in groups:
        if budget_bytes <= 0:
            break
        chosen.update(numbers)
        budget_bytes -= sum(live_bytes[number] for number in numbers)
    return chosen
