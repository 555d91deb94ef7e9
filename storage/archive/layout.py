"""Where each piece of a folder stands in its archive, and the listing at its end that says so.

    for each entry, by path: padding (before a large file), header, content, zeros up to a whole block
    the listing, as comments: JSON
    a footer of fixed size: where the listing begins; the folder itself; two blocks of zeros

Large files begin at the border of a chunk: one that did not change has the same chunks in the next version, whatever
the small ones before it do. The listing is last, so that one pass over a folder makes the whole archive. With it the
other end knows what comes where before it has the rest, and one file is fetched alone.
"""

from __future__ import annotations

import json
import os
import re
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code
from storage.archive.headers import BLOCK, ZEROS, Entry, Type, comment, header, is_plain, padding
from storage.errors import StoreError

FORMAT = 1
ALIGNED_BYTES = 16 << 20  # of a file that begins at a border: the padding costs at most a sixteenth of it
ENTRIES_MAX = 1_000_000  # about 500 MB of memory while such a folder is read or made
LISTING_BYTES_MAX = 512 << 20
PATH_BYTES_MAX = 3_000  # below a root, within PATH_MAX (4096)
FOOTER_BYTES = 5 * BLOCK
_FOOTER = b"spore-folder 1 listing at %016d of %012d"
_SAID = re.compile(_FOOTER.replace(b"%016d", rb"(\d{16})").replace(b"%012d", rb"(\d{12})"))
_NOT_PARTS = frozenset((b"", b".", b".."))
_TYPES: dict[str, Type] = {"f": "file", "d": "folder", "l": "link"}
_LETTERS = {said: letter for letter, said in _TYPES.items()}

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
        rows = [
            [e.path, e.mode, e.size] if e.type == "file" else [e.path, e.mode, e.size, _LETTERS[e.type], e.target]
            for e in self.entries
        ]
        return json.dumps([FORMAT, self.mode, rows], separators=(",", ":")).encode()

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
        self.begins, self.contents = array("Q"), array("Q")
        at = 0
        for entry in self.listing.entries:
            self.begins.append(at)
            at += BLOCK if is_plain(entry) else len(header(entry))
            if entry.size >= ALIGNED_BYTES:
                at += _gap(at)
            self.contents.append(at)
            at += entry.size + -entry.size % BLOCK
        self.begins.append(at)
        listing = self.listing.encode()
        footer = comment(_FOOTER % (at, len(listing)), flag=b"x")
        self.end = comment(listing) + footer + header(Entry(".", self.listing.mode, type="folder")) + 2 * ZEROS
        self.size = at + len(self.end)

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
    found = _SAID.search(read(FOOTER_BYTES, max(0, size - FOOTER_BYTES)))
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
        problem = problem_of(entry)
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


def problem_of(entry: Entry) -> str:
    """What is wrong with one entry by itself, in words; "" when nothing is."""
    path = os.fsencode(entry.path)
    parts = path.split(b"/")
    if not _NOT_PARTS.isdisjoint(parts) or b"\0" in path:
        return "does not stay in the folder"
    if len(path) > PATH_BYTES_MAX or (len(path) > 255 and max(map(len, parts)) > 255):
        return "is too long a name"
    if entry.size < 0 or (entry.size and entry.type != "file"):
        return "has a size that it cannot have"
    if entry.type == "link" and not stays_inside(entry.path, entry.target):
        return "is a link out of the folder"
    return ""


def stays_inside(path: str, target: str) -> bool:
    """Whether a link at this path of a folder leads to something in it, wherever other links there lead.

    So `..` stands only at the beginning: behind a name that is a link, it goes up from where that one leads.
    """
    if not target or target.startswith("/") or "\0" in target:
        return False
    parts = [part for part in target.split("/") if part not in ("", ".")]
    up = next((count for count, part in enumerate(parts) if part != ".."), len(parts))
    return up <= path.count("/") and ".." not in parts[up:]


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


def _gap(at: int) -> int:
    """What is missing to the next border; one block alone cannot be padding."""
    gap = -at % CHUNK_BYTES
    return gap + CHUNK_BYTES if gap == BLOCK else gap
