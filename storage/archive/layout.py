"""Maps offsets in a directory artifact's archive to its entries, and parses the listing at its end.

`storage.portable.tar_format` defines the format.
"""

from __future__ import annotations

import json
import os
import re
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from protocol.errors import Code
from storage.errors import StoreError
from storage.portable import tar_format
from storage.portable.headers import BLOCK, Entry, header, padding
from storage.portable.tar_format import ALIGNED_BYTES as ALIGNED_BYTES  # noqa: PLC0414
from storage.portable.tar_format import ENTRIES_MAX, FORMAT

LISTING_BYTES_MAX = 512 << 20
FOOTER_BYTES = 5 * BLOCK
_FOOTER = re.compile(tar_format.FOOTER.replace(b"%016d", rb"(\d{16})").replace(b"%012d", rb"(\d{12})"))
_TYPES = {letter: name for name, letter in tar_format.LETTERS.items()}

Read = Callable[[int, int], bytes]  # (size, offset) → that many bytes, fewer only at the end


class InvalidListingError(StoreError):
    """What came is not the listing of a folder, or one that no folder can have."""

    code = Code.DATA_DAMAGED


@dataclass(frozen=True, slots=True)
class Listing:
    """What a folder has: all that its archive is made from, but for the bytes of the files."""

    entries: tuple[Entry, ...]  # by path, in bytes
    mode: int = 0o755  # of the folder itself

    def encode(self) -> bytes:
        return tar_format.encode_listing(self.entries, self.mode)

    @classmethod
    def decode(cls, packed: bytes) -> Listing:
        """Of bytes from anywhere. Raises InvalidListingError unless a folder can be made of it, within itself."""
        try:
            version, mode, rows = json.loads(packed)
            if version != FORMAT:
                raise InvalidListingError(
                    f"a folder of format {version!r} came; this release knows {FORMAT}: upgrade it"
                )
            entries = tuple(_entry(row) for row in rows)
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise InvalidListingError("the listing of the folder is garbled") from error
        check_entries(entries)
        return cls(entries, _mode(mode))


@dataclass(slots=True)
class Layout:
    """The archive of a listing: `size` bytes, of which any range can be told apart into headers and pieces of files."""

    listing: Listing
    begins: array[int] = field(init=False)  # of each entry with what stands before its content, and of the end
    contents: array[int] = field(init=False)  # where its content begins
    end: bytes = field(init=False)
    size: int = field(init=False)
    _indexes: dict[str, int] | None = field(default=None, init=False, compare=False)

    def __post_init__(self) -> None:
        self.begins, self.contents = tar_format.offsets(self.listing.entries)
        self.end = tar_format.trailer(self.listing.entries, self.listing.mode, self.begins[-1])
        self.size = self.begins[-1] + len(self.end)

    def before(self, index: int) -> bytes:
        """What stands before the content of an entry."""
        made = header(self.listing.entries[index])
        return padding(self.contents[index] - self.begins[index] - len(made)) + made

    def large_files(self) -> list[tuple[int, int]]:
        """Those that begin at the border of a chunk: offset and size."""
        entries = enumerate(self.listing.entries)
        return [(self.contents[index], entry.size) for index, entry in entries if entry.size >= ALIGNED_BYTES]

    def index_of(self, path: str) -> int | None:
        """Which entry has this path."""
        if self._indexes is None:
            self._indexes = {entry.path: index for index, entry in enumerate(self.listing.entries)}
        return self._indexes.get(path)

    def at(self, offset: int) -> int:
        """Which entry has this byte, with what stands around its content; their number for the end."""
        return bisect_right(self.begins, offset) - 1 if offset < self.begins[-1] else len(self.contents)


def find_listing(size: int, read: Read) -> tuple[int, int]:
    """Where the listing begins in an archive of this size, and its length. Raises InvalidListingError."""
    found = _FOOTER.search(read(FOOTER_BYTES, max(0, size - FOOTER_BYTES)))
    if found is None:
        raise InvalidListingError("these are not the bytes of a folder")
    begin, length = map(int, found.groups())
    if not 0 <= begin <= size - FOOTER_BYTES or length > LISTING_BYTES_MAX:
        raise InvalidListingError("the listing of the folder is not where it should be")
    return begin, length


def read_listing(size: int, read: Read) -> Listing:
    """Of an archive of this size. Raises InvalidListingError."""
    begin, length = find_listing(size, read)
    packed = _text_of(read(size - FOOTER_BYTES - begin, begin))
    if len(packed) != length:
        raise InvalidListingError("the listing of the folder is garbled")
    return Listing.decode(packed)


def _text_of(comments: bytes) -> bytes:
    """The text of comments, as `headers.comment` writes them."""
    pieces, at = [], 0
    while at < len(comments):
        body = at + BLOCK
        length = comments[body : body + 20].partition(b" ")[0]
        if not length.isdigit():
            raise InvalidListingError("the listing of the folder is garbled")
        record = comments[body : body + int(length)]
        pieces.append(record.partition(b"=")[2][:-1])
        at = body + len(record) + -len(record) % BLOCK
    return b"".join(pieces)


def check_entries(entries: Sequence[Entry]) -> None:
    """Raises InvalidListingError for what would leave the folder, or cannot lie in one."""
    if len(entries) > ENTRIES_MAX:
        raise InvalidListingError(f"the folder has {len(entries)} entries, and {ENTRIES_MAX} is the most; divide it")
    before, leaves, folders = b"", set[bytes](), set[bytes]()
    for entry in entries:
        path = os.fsencode(entry.path)
        problem = tar_format.problem_of(entry)
        if not problem and path <= before:
            problem = "stands twice in the listing, or at a wrong place"
        folder = path.rpartition(b"/")[0]  # looked at once: a file of its name would have stood before
        if not problem and folder not in folders and any(parent in leaves for parent in _parents(path)):
            problem = "lies below a file"
        folders.add(folder)
        if problem:
            raise InvalidListingError(f"{entry.path[:80]!r} {problem}")
        leaves.add(path)
        before = path


def _parents(path: bytes) -> Iterable[bytes]:
    while (path := path.rpartition(b"/")[0]) != b"":
        yield path


def _entry(row: Sequence[object]) -> Entry:
    path, mode, size, letter, target = row if len(row) == 5 else (*row, "f", "")
    if not (isinstance(path, str) and isinstance(size, int) and isinstance(letter, str) and isinstance(target, str)):
        raise TypeError
    return Entry(path, _mode(mode), size, _TYPES[letter], target)


def _mode(said: object) -> int:
    if not isinstance(said, int) or not 0 <= said <= 0o777:
        raise ValueError
    return said
