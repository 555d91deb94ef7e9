"""Builds packs, which are tar archives of small files, and chooses the packs to rewrite."""

import io
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.composites import EPOCH_RECORDS_MAX, PARTS_MAX
from storage.errors import storage_errors
from storage.files import FileLayer
from storage.portable.headers import BLOCK, ZEROS, Entry, header

PACKED_BYTES_MAX = 4 << 20  # a larger file is a part of its own, whose fixed cost is then negligible
PACK_BYTES = 8 << 20  # a pack is closed at this size, so that it is sent while the next one is filled
END = 2 * ZEROS
FAN_IN = 8  # small packs of one size class are merged at this count; a byte is rewritten once per class
CLASS_BYTES = (32 << 10, 256 << 10, 2 << 20)  # the upper bounds of the size classes
GROWTH_STEPS = 20  # `PARTS_MAX` is divided into this many steps
STEPS_WITHOUT_GROWTH = 8  # a packed file is a copy, so ordinary runs must keep their large files out of packs
_DOING = "store a pack"


def scale_at(parts: int, hosts: int = 1) -> int:
    """Return the factor for `PACK_BYTES` and `PACKED_BYTES_MAX` in a snapshot that has this many parts.

    It is 1 up to 20,000 parts, and doubles with every 2,500 more. A snapshot then reaches `PARTS_MAX` at 78 TiB.
    The shares of many `hosts` grow sooner, because together they must stay below `EPOCH_RECORDS_MAX`.
    """
    parts_max = min(PARTS_MAX, EPOCH_RECORDS_MAX // hosts)
    steps = min(parts, parts_max) * GROWTH_STEPS // parts_max
    return 1 << max(0, steps - STEPS_WITHOUT_GROWTH + 1)


class PackFile:
    """A new temp file for a pack that is too large for memory. Raises StoreError, and never OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offset = 0
        with storage_errors(_DOING):
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def seek(self, offset: int) -> int:
        self._offset = offset
        return offset

    def write(self, content: bytes | memoryview) -> int:
        with storage_errors(_DOING):
            self._offset += FileLayer().pwrite(self._fd, content, self._offset)
        return len(content)

    def truncate(self) -> None:
        with storage_errors(_DOING):
            os.ftruncate(self._fd, self._offset)

    def discard(self) -> None:
        """Close the file, and delete it unless it was moved. The next start deletes it after an error."""
        with suppress(OSError):
            os.close(self._fd)
        with suppress(OSError):
            self.path.unlink()


class Pack:
    """A tar archive under construction. `clear` keeps the buffer, because page faults cost more than the copying."""

    def __init__(self) -> None:
        self._buffer = io.BytesIO()
        self._target: io.BytesIO | PackFile = self._buffer
        self.size = 0

    def add(self, name: str, mode: int, size: int, content: Iterable[bytes]) -> int:
        """Append a member of `size` bytes, and return the offset of its content. An exception adds nothing."""
        write = self._target.write
        self._target.seek(self.size)
        offset = self.size + write(header(Entry(name, mode, size)))
        for block in content:
            write(block)
        self.size = offset + size + write(ZEROS[: -size % BLOCK])
        return offset

    def move_to(self, file: PackFile) -> None:
        """Continue the archive in a file."""
        file.write(self._buffer.getvalue()[: self.size])
        self._buffer = io.BytesIO()
        self._target = file

    def finish(self) -> None:
        """End an archive that is in a file."""
        self._target.seek(self.size)
        self._target.write(END)
        self._target.truncate()

    def blocks(self) -> Iterator[bytes]:
        """Yield a finished archive that is in memory, in chunks."""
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


def to_rewrite(sizes: Mapping[int, int], live_bytes: Mapping[int, int], budget_bytes: int, scale: int = 1) -> set[int]:
    """Choose the packs that are more than half garbage, and small packs that have become numerous.

    Both mappings are by part number. The choice ends once the live bytes of the chosen packs reach the budget.
    """
    groups: list[list[int]] = []
    classes: dict[int, list[int]] = defaultdict(list)
    outgrown: dict[int, list[int]] = defaultdict(list)  # small only at this scale; each class spans a factor of eight
    for number in sorted(sizes, key=lambda each: live_bytes[each] / max(1, sizes[each])):
        if 2 * live_bytes[number] < sizes[number] - len(END):
            groups.append([number])
        elif sizes[number] < CLASS_BYTES[-1]:
            classes[sum(sizes[number] >= bound for bound in CLASS_BYTES)].append(number)
        elif sizes[number] < CLASS_BYTES[-1] * scale:
            outgrown[sizes[number].bit_length() // 3].append(number)
    groups += [numbers[:FAN_IN] for _, numbers in sorted(outgrown.items()) if len(numbers) >= FAN_IN]
    groups[:0] = [numbers for _, numbers in sorted(classes.items()) if len(numbers) >= FAN_IN]
    chosen: set[int] = set()
    for numbers in groups:
        if budget_bytes <= 0:
            break
        chosen.update(numbers)
        budget_bytes -= sum(live_bytes[number] for number in numbers)
    return chosen
