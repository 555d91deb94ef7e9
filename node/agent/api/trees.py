"""Maps the paths in a file, a directory artifact, a snapshot or a multi-host checkpoint to extents."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from node.agent.api.artifacts import load_listing, read_layout
from node.agent.api.saves import SharedFile, merged
from node.base.ipc.errors import ApiError
from protocol.errors import Code
from protocol.links.ranges import Extent
from protocol.names import called
from protocol.values import Record
from storage.archive.layout import Layout
from storage.portable.headers import Type
from storage.snapshots.entries import HOLE, InvalidSnapshotError
from storage.snapshots.listing import Listing, joined

Read = Callable[[Sequence[Extent]], Awaitable[bytes]]
TYPES: dict[str, Type] = {"f": "file", "d": "folder", "l": "link"}


class Item(NamedTuple):
    type: Type
    extents: tuple[Extent, ...] = ()

    @property
    def size(self) -> int:
        return sum(end - start for _, start, end in self.extents)


FOLDER = Item("folder")


class Tree(Protocol):
    """The content of one version. The empty path is the artifact itself. Methods may raise ApiError."""

    def find(self, path: str) -> Item | None: ...

    def names_in(self, folder: str) -> Iterable[str]: ...


class Table:
    """A tree that is built from its paths. Their parents are implied."""

    def __init__(self, items: Iterable[tuple[str, Item]]) -> None:
        self._items = {"": FOLDER}
        self._names: dict[str, list[str]] = {}
        for path, item in items:
            below = path
            while below not in self._items:
                self._items[below] = FOLDER
                below, _, name = below.rpartition("/")
                self._names.setdefault(below, []).append(name)
            self._items[path] = item

    def find(self, path: str) -> Item | None:
        return self._items.get(path)

    def names_in(self, folder: str) -> Iterable[str]:
        return self._names.get(folder, ())


class _Snapshot:
    def __init__(self, name: str, listing: Listing, parts: dict[int, Record]) -> None:
        self._name, self._listing, self._parts = name, listing, parts

    def find(self, path: str) -> Item | None:
        if not path:
            return FOLDER
        entry = self._listing.get(path)
        return entry and Item(TYPES[entry.type], tuple(self._extent(*each) for each in entry.extents))

    def names_in(self, folder: str) -> Iterable[str]:
        return self._listing.folders.get(folder, ())

    def _extent(self, number: int, offset: int, length: int) -> Extent:
        record = None if number == HOLE else self._parts[number]
        if record is not None and offset + length > record.size:
            raise _damaged(self._name, "a file in its listing exceeds its part")
        return Extent(record, offset, offset + length)


def children(tree: Tree, folder: str) -> Iterator[tuple[str, Item]]:
    """Yield the names in a directory in order, with their items."""
    for name in sorted(tree.names_in(folder)):
        if (item := tree.find(joined(folder, name))) is not None:
            yield name, item


def file_tree(record: Record) -> Tree:
    return Table([("", Item("file", (_all_of(record),)))])


async def archive_tree(record: Record, read: Read) -> Tree:
    """Read the listing at the end of a directory artifact. Raises ApiError."""
    layout = await read_layout(record, lambda span: read([Extent(record, *span)]))
    return await asyncio.to_thread(_archive_table, record, layout)


def _archive_table(record: Record, layout: Layout) -> Table:
    if layout.size != record.size:
        raise _damaged(record.name, "its listing does not match its size")
    placed = zip(layout.listing.entries, layout.contents, strict=True)
    return Table((entry.path, Item(entry.type, (Extent(record, at, at + entry.size),))) for entry, at in placed)


async def snapshot_tree(records: Sequence[Record], read: Read) -> Tree:
    """Read the listing of a snapshot, given the records of its parts and then its index. Raises ApiError."""
    name = records[-1].name
    try:
        listing, parts = await load_listing(records, lambda record: read([_all_of(record)]))
        return _Snapshot(name, listing, parts)
    except InvalidSnapshotError as error:
        raise _damaged(name, error) from error


def save_tree(files: Sequence[SharedFile]) -> Tree:
    """Merge the hosts' files of a multi-host checkpoint as `get` does."""
    return Table((path, Item(TYPES[file.entry.type], (file.extent,))) for path, file in merged(files).items())


def _all_of(record: Record) -> Extent:
    return Extent(record, 0, record.size)


def _damaged(name: str, why: object) -> ApiError:
    return ApiError(f"{called(name)} cannot be read: {why}", code=Code.DATA_DAMAGED)
