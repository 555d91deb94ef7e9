"""Maps offsets in a directory artifact's archive to its entries, and parses the listing at its end.

`storage.portable.tar_format` defines the format.
"""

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
from storage.portable.headers import BLOCK, Entry, padded_header
from storage.portable.tar_format import ALIGNED_BYTES as ALIGNED_BYTES  # noqa: PLC0414
from storage.portable.tar_format import ENTRIES_MAX, FORMAT

LISTING_BYTES_MAX = 512 << 20
FOOTER_BYTES = 5 * BLOCK
_FOOTER = re.compile(tar_format.FOOTER.replace(b"%016d", rb"(\d{16})").replace(b"%012d", rb"(\d{12})"))
_TYPES = {letter: name for name, letter in tar_format.LETTERS.items()}

Read = Callable[[int, int], bytes]  # (size, offset) -> bytes; a short read means the end


class InvalidListingError(StoreError):
    """A listing is malformed, or describes a directory that cannot be created safely."""

    code = Code.DATA_DAMAGED


@dataclass(frozen=True, slots=True)
class Listing:
    """Everything that determines a directory's archive, except the contents of its files."""

    entries: tuple[Entry, ...]  # sorted by the bytes of their paths
    mode: int = 0o755  # of the directory itself

    def encode(self) -> bytes:
        return tar_format.encode_listing(self.entries, self.mode)

    @classmethod
    def decode(cls, packed: bytes) -> Listing:
        """Parse an untrusted listing. Raises InvalidListingError if it is malformed or escapes its directory."""
        try:
            version, mode, rows = json.loads(packed)
            if version != FORMAT:
                raise InvalidListingError(f"directory format {version!r} is unknown to this release; upgrade it")
            entries = tuple(_entry(row) for row in rows)
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise InvalidListingError("the directory's listing is malformed") from error
        check_entries(entries)
        return cls(entries, _mode(mode))


@dataclass(slots=True)
class Layout:
    """The offsets of all headers and file contents in the archive of a listing."""

    listing: Listing
    begins: array[int] = field(init=False)  # offset of each entry's padding and header, then of the trailer
    contents: array[int] = field(init=False)  # offset of each entry's content
    end: bytes = field(init=False)
    size: int = field(init=False)
    _indexes: dict[str, int] | None = field(default=None, init=False, compare=False)

    def __post_init__(self) -> None:
        self.begins, self.contents = tar_format.offsets(self.listing.entries)
        self.end = tar_format.trailer(self.listing.entries, self.listing.mode, self.begins[-1])
        self.size = self.begins[-1] + len(self.end)

    def before(self, index: int) -> bytes:
        """Return the padding and header that precede an entry's content."""
        return padded_header(self.listing.entries[index], self.contents[index] - self.begins[index])

    def after(self, index: int) -> bytes:
        """Return the padding that follows an entry's content."""
        return bytes(self.begins[index + 1] - self.contents[index] - self.listing.entries[index].size)

    def large_files(self) -> list[tuple[int, int]]:
        """Return the offset and size of each file that is aligned to a chunk boundary."""
        entries = enumerate(self.listing.entries)
        return [(self.contents[index], entry.size) for index, entry in entries if entry.size >= ALIGNED_BYTES]

    def index_of(self, path: str) -> int | None:
        if self._indexes is None:
            self._indexes = {entry.path: index for index, entry in enumerate(self.listing.entries)}
        return self._indexes.get(path)

    def at(self, offset: int) -> int:
        """Return the index of the entry that contains this offset, or the number of entries for the trailer."""
        return bisect_right(self.begins, offset) - 1


def find_listing(size: int, read: Read) -> tuple[int, int]:
    """Return the offset and length of the listing in an archive of this size. Raises InvalidListingError."""
    found = _FOOTER.search(read(FOOTER_BYTES, max(0, size - FOOTER_BYTES)))
    if found is None:
        raise InvalidListingError("the archive has no footer, so these are not the bytes of a folder")
    begin, length = map(int, found.groups())
    if not 0 <= begin <= size - FOOTER_BYTES or length > LISTING_BYTES_MAX:
        raise InvalidListingError("the archive's footer has an invalid offset or length for the listing")
    return begin, length


def read_listing(size: int, read: Read) -> Listing:
    """Read the listing from an archive of this size. Raises InvalidListingError."""
    begin, length = find_listing(size, read)
    packed = _text_of(read(size - FOOTER_BYTES - begin, begin))
    if len(packed) != length:
        raise InvalidListingError("the directory's listing is malformed")
    return Listing.decode(packed)


def _text_of(comments: bytes) -> bytes:
    """Extract the text from a sequence of pax comment headers."""
    pieces, at = [], 0
    while at < len(comments):
        body = at + BLOCK
        length = comments[body : body + 20].partition(b" ")[0]
        if not length.isdigit():
            raise InvalidListingError("the directory's listing is malformed")
        record = comments[body : body + int(length)]
        pieces.append(record.partition(b"=")[2][:-1])
        at = body + len(record) + -len(record) % BLOCK
    return b"".join(pieces)


def check_entries(entries: Sequence[Entry]) -> None:
    """Raise InvalidListingError unless the entries are sorted and can all be created inside one directory."""
    if len(entries) > ENTRIES_MAX:
        raise InvalidListingError(
            f"the directory has {len(entries)} entries, over the limit of {ENTRIES_MAX}; split it"
        )
    before, leaves, folders = b"", set[bytes](), set[bytes]()
    for entry in entries:
        path = os.fsencode(entry.path)
        problem = tar_format.problem_of(entry)
        if not problem and path <= before:
            problem = "is duplicated or out of order in the listing"
        folder = path.rpartition(b"/")[0]  # checked once, because a file of that name would sort earlier
        if not problem and folder not in folders and any(parent in leaves for parent in _parents(path)):
            problem = "has a file as its parent"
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


def _mode(value: object) -> int:
    if not isinstance(value, int) or not 0 <= value <= 0o777:
        raise ValueError
    return value
