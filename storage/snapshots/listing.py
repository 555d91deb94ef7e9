"""The listing of a snapshot: all entries in memory, and their storage as a stack of layers.

A snapshot stores only the rows that changed. The newest ones are in its index. When there are too many, they become a
layer of gzipped pages, and a layer is merged into the one below it once it has a quarter of that one's rows.
"""

import json
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import accumulate, islice
from typing import Any

from protocol.values import size_of_all
from storage.archive.tree import clamp_time_ns
from storage.snapshots.entries import HOLE, NUMBER_MAX, Entry, InvalidSnapshotError, decode, encode, line_of, parse
from storage.snapshots.index import Index, Part
from storage.snapshots.packs import footprint

INDEX_ROWS_MAX = 128  # about 20 KiB, so that a typical index fits into its WAL entry
PAGE_ROWS = 10_000  # about 500 KiB compressed, and 10 MB while it is parsed
PAGE_BYTES_MAX = 256 << 20  # uncompressed; 10,000 of the longest paths with every byte escaped take 180 MB
MERGE_RATIO = 4
REWRITTEN_MAX = 1_000  # enough to tell whether more than a few logs have changed
GZIP = 31  # zlib's `wbits` for the gzip container


def joined(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name


class Subset:
    """The rows that a reader of a few files needs: some paths with their parents, and all that have some prefixes."""

    def __init__(self, paths: Iterable[str] = (), prefixes: Collection[str] = ()) -> None:
        self._prefixes = tuple(prefixes)
        self._paths = {parent for path in (*paths, *prefixes) for parent in accumulate(path.split("/"), joined)}
        texts = [*map(json.dumps, self._paths), *(json.dumps(prefix).removesuffix('"') for prefix in prefixes)]
        self.in_page = re.compile("|".join(map(re.escape, texts)).encode()).search

    def has(self, row: Any) -> bool:
        """Whether a row is needed. A malformed one is, so that it is reported."""
        match row:
            case [str(path), *_]:
                return path in self._paths or path.startswith(self._prefixes)
        return True


class Listing:
    """The entries of a directory tree, and the index that describes them. An entry takes about 300 bytes of memory.

    Every entry's parent is a directory entry, so no path leads through a symlink.
    """

    def __init__(self, index: Index | None = None) -> None:
        self.index = index or Index()
        self.folders: dict[str, dict[str, bytes]] = {"": {}}  # the encoded entries in each directory, by name
        self.files = self.size = 0
        self.live_bytes: dict[int, int] = defaultdict(int)  # by part: how much of it the entries still use
        self.changed = False  # by more than stamps and the times of directories; the caller resets it
        self.rewritten: set[str] = set()  # files that were added or removed or have other content; likewise
        self.touched: set[str] = set()  # paths that were put or removed, even with equal content; likewise
        self.remounted = False  # a directory has become a mount point, or has ceased to be one; likewise
        self.lost_pages = 0  # that `load` could not read
        self.unconfirmed: list[Entry] = []  # files that `load` left out, because a lost page may replace or remove them
        self._users: dict[int, set[str]] = defaultdict(set)  # by part: the directories that may use it
        self._upper: list[set[str]] = []  # the paths in each stored layer but the lowest
        self._recent: set[str] | None = set()  # the paths that no stored layer has yet; None means most of them
        self._lowest_rows = 0
        self._last_number = max(self.index.parts, default=HOLE)

    def new_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def __contains__(self, path: str) -> bool:
        return self._row(path) is not None

    def get(self, path: str) -> Entry | None:
        row = self._row(path)
        return None if row is None else decode(path, row)

    def _row(self, path: str) -> bytes | None:
        folder, _, name = path.rpartition("/")
        rows = self.folders.get(folder)
        return rows.get(name) if rows else None

    def below(self, top: str = "") -> Iterator[Entry]:
        """Yield the entries below a directory, each directory before its contents."""
        return (decode(path, row) for path, row in self._rows_below(top))

    def _rows_below(self, top: str) -> Iterator[tuple[str, bytes]]:
        stack = [top] if top in self.folders else []
        while stack:
            folder = stack.pop()
            for name, row in self.folders[folder].items():
                path = joined(folder, name)
                yield path, row
                if path in self.folders:
                    stack.append(path)

    def files_in(self, top: str) -> int:
        """Count the files and symlinks at or below a path."""
        return sum(path not in self.folders for path, _ in self._rows_below(top)) if top in self.folders else 1

    def size_of(self, top: str) -> int:
        """Return the bytes of the files at or below a path."""
        entries = self.below(top) if top in self.folders else filter(None, [self.get(top)])
        return size_of_all(entries)

    def using(self, numbers: Collection[int]) -> list[Entry]:
        """Return the files that have content in these parts."""
        found = []
        for folder in sorted({folder for number in numbers for folder in self._users.get(number, ())}):
            entries = (decode(joined(folder, name), row) for name, row in self.folders.get(folder, {}).items())
            found += [entry for entry in entries if entry.uses(numbers)]
        return found

    def put(self, entry: Entry) -> None:
        """Add or replace an entry. Raises KeyError unless its parent is a directory."""
        if abs(entry.mtime_ns) > NUMBER_MAX:  # a restore would refuse the whole listing
            entry = entry._replace(mtime_ns=clamp_time_ns(entry.mtime_ns))
        folder, _, name = entry.path.rpartition("/")
        rows = self.folders[folder]
        old = decode(entry.path, rows[name]) if name in rows else None
        if old is None or old.type != entry.type:
            self.remove(entry.path)
            self.changed = True
        else:
            self._count(old, folder, -1)
            self.changed |= old.mode != entry.mode if entry.type == "d" else old[2:] != entry[2:]
            self.remounted |= entry.type == "d" and old.stamp != entry.stamp
        if entry.type != "d" and (old is None or old.text != entry.text):
            self._note_rewritten(entry.path)
        rows[name] = encode(entry)
        self._count(entry, folder, 1)
        self._note(entry.path)
        if entry.type == "d":
            self.folders.setdefault(entry.path, {})

    def remove(self, path: str) -> None:
        """Remove an entry and everything below it, if it exists."""
        if (row := self._row(path)) is None:
            return
        for each, its_row in reversed([(path, row), *self._rows_below(path)]):
            folder, _, name = each.rpartition("/")
            self._count(decode(each, its_row), folder, -1)
            del self.folders[folder][name]
            if self.folders.pop(each, None) is None:
                self._note_rewritten(each)
            self._note(each)
        self.changed = True

    def _count(self, entry: Entry, folder: str, sign: int) -> None:
        self.files += sign * (entry.type != "d")
        for number, _, length in entry.extents:
            self.size += sign * length
            if number != HOLE:
                self.live_bytes[number] += sign * footprint(entry.path, length)
                self._users[number].add(folder)

    def _note_rewritten(self, path: str) -> None:
        if len(self.rewritten) < REWRITTEN_MAX:
            self.rewritten.add(path)

    def _note(self, path: str) -> None:
        self.touched.add(path)
        if self._recent is not None:
            self._recent.add(path)
            if len(self._recent) > max(INDEX_ROWS_MAX, self._lowest_rows // MERGE_RATIO):
                self._recent = None

    # --- storing ---

    def rewrite(self) -> None:
        """Make the next `seal` store all rows again, because a page was lost."""
        self._recent, self.changed = None, True

    def seal(self, store: Callable[[bytes], Part]) -> Index:
        """Bring the index up to date and return it. `store` stores a page; if it raises, `seal` may be repeated."""
        index = self.index
        if self._recent is None or len(self._recent) > INDEX_ROWS_MAX:
            self._push_layer(store)
        index.rows = [json.loads(line_of(path, self._row(path))) for path in sorted(self._recent or ())]
        for number in [number for number, live in self.live_bytes.items() if not live]:
            del self.live_bytes[number]
            self._users.pop(number, None)
        needed = {*self.live_bytes, *(page for pages in index.layers for page in pages)}
        index.parts = {number: part for number, part in index.parts.items() if number in needed}
        index.packs &= needed
        return index

    def _push_layer(self, store: Callable[[bytes], Part]) -> None:
        paths, upper = set(self._recent or ()), list(self._upper)
        while upper and len(paths) * MERGE_RATIO >= len(upper[-1]):
            paths |= upper.pop()
        if self._recent is None or (not upper and len(paths) * MERGE_RATIO >= self._lowest_rows):
            self.index.layers = [self._pages(self._rows_below(""), store)]
            self._upper, self._lowest_rows = [], self.files + len(self.folders) - 1
        else:
            pages = self._pages(((path, self._row(path)) for path in sorted(paths)), store)
            self.index.layers[1 + len(upper) :] = [pages]
            self._upper = [*upper, paths]
        self._recent = set()

    def _pages(self, rows: Iterator[tuple[str, bytes | None]], store: Callable[[bytes], Part]) -> list[int]:
        numbers = []
        while lines := [line_of(path, row) for path, row in islice(rows, PAGE_ROWS)]:
            numbers.append(self.new_number())
            self.index.parts[numbers[-1]] = store(zlib.compress(b"[%b]\n" % b",\n".join(lines), 1, GZIP))
        return numbers

    # --- loading ---

    @classmethod
    def load(cls, index: Index, read: Callable[[Part], bytes | None], only: Subset | None = None) -> Listing:
        """Build the listing of an untrusted snapshot. Raises InvalidSnapshotError.

        `read` returns a page, or None to go on without it. A listing of `only` some rows must not be sealed.
        """
        listing, upper, lowest_rows = cls(index), [], 0
        for depth, pages in enumerate(index.layers):
            paths: set[str] = set()
            contents = [content for page in pages if (content := read(index.parts[page])) is not None]
            if len(contents) < len(pages):
                listing.lost_pages += len(pages) - len(contents)
                listing._doubt_all()
            for content in contents:
                applied = listing._apply(_rows_of(content, only), only)
                if depth:
                    paths.update(applied)
                else:
                    lowest_rows += len(applied)
            upper += [paths] if depth else []
        listing._recent = set(listing._apply(index.rows, only))
        listing._upper, listing._lowest_rows, listing.changed = upper, lowest_rows, False
        listing.touched.clear()
        for number, live in listing.live_bytes.items():
            if live and number not in index.parts:
                raise InvalidSnapshotError(f"its listing refers to part {number}, which its index lacks")
        return listing

    def _doubt_all(self) -> None:
        """Remove the entries of the layers so far, and keep the files whose parts the index has in `unconfirmed`."""
        stored = {HOLE, *self.index.parts}
        files = (entry for entry in self.below() if entry.type == "f")
        self.unconfirmed += [entry for entry in files if all(extent[0] in stored for extent in entry.extents)]
        for name in list(self.folders[""]):
            self.remove(name)

    def put_with_parents(self, entry: Entry) -> None:
        """Add an entry, and make each parent a directory. A new one is private, because its mode is unknown."""
        for parent in accumulate(entry.path.split("/")[:-1], joined):
            if parent not in self.folders:
                self.put(Entry(parent, 0, "d", 0o700, entry.mtime_ns))
        self.put(entry)

    def _apply(self, rows: Iterable[Any], only: Subset | None) -> list[str]:
        paths = []
        for path, entry in map(parse, filter(only.has, rows) if only else rows):
            paths.append(path)
            if entry is None:
                self.remove(path)
            elif path.rpartition("/")[0] in self.folders:
                self.put(entry)
            elif self.lost_pages:
                self.put_with_parents(entry)
            else:
                raise InvalidSnapshotError(f"the parent of {path[:80]!r} in its listing is not a directory")
        return paths


def _rows_of(page: bytes, only: Subset | None) -> list[Any]:
    """Parse a page, unless a search of its text shows that it has none of the rows that are needed."""
    try:
        text = zlib.decompressobj(GZIP).decompress(page, PAGE_BYTES_MAX)
        is_needed = only is None or only.in_page(text) or not text.endswith(b"]\n")  # it may be cut off
        rows = json.loads(text) if is_needed else []
    except zlib.error, ValueError, RecursionError:
        rows = None
    if type(rows) is not list:
        raise InvalidSnapshotError("a page of its listing is malformed")
    return rows
