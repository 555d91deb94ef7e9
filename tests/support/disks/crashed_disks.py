"""A model of a disk that replays a journal of file operations and yields the states that a crash can leave."""

from dataclasses import dataclass, field
from random import Random

SECTOR_BYTES = 512  # the unit that a disk writes atomically
ROOT = 0  # the folder given to the recorder


# The journal has one value per operation. Files and directories have numbers, like inodes, and names map to them.


@dataclass(frozen=True, slots=True)
class Wrote:
    node: int
    offset: int
    content: bytes


@dataclass(frozen=True, slots=True)
class Resized:
    """A truncation, or (grow_only) a reservation."""

    node: int
    size_bytes: int
    grow_only: bool = False


@dataclass(frozen=True, slots=True)
class Attributes:
    node: int
    mode: int | None = None
    mtime_ns: int | None = None


@dataclass(frozen=True, slots=True)
class Named:
    """An atomic change of directory entries: each (directory, name) now maps to a node, or to nothing."""

    verb: str
    changes: tuple[tuple[int, str, int | None], ...]
    made_folder: int | None = None


@dataclass(frozen=True, slots=True)
class SyncedFile:
    node: int


@dataclass(frozen=True, slots=True)
class SyncedFolder:
    node: int


@dataclass(frozen=True, slots=True)
class SyncedAll:
    pass


@dataclass(frozen=True, slots=True)
class Marked:
    mark: object


Content = Wrote | Resized | Attributes
Operation = Content | Named | SyncedFile | SyncedFolder | SyncedAll | Marked


# The disk state that results from the journal.


@dataclass(slots=True)
class File:
    content: bytearray = field(default_factory=bytearray)
    mode: int = 0o600
    mtime_ns: int | None = None

    def copy(self) -> File:
        return File(bytearray(self.content), self.mode, self.mtime_ns)

    def apply(self, change: Content) -> None:
        match change:
            case Wrote(_, offset, content):
                self._grow(offset)
                self.content[offset : offset + len(content)] = content
            case Resized(_, size_bytes, grow_only):
                self._grow(size_bytes)
                if not grow_only:
                    del self.content[size_bytes:]
            case Attributes(_, mode, mtime_ns):
                self.mode = self.mode if mode is None else mode
                self.mtime_ns = self.mtime_ns if mtime_ns is None else mtime_ns

    def _grow(self, size_bytes: int) -> None:
        self.content.extend(bytes(max(0, size_bytes - len(self.content))))


@dataclass(slots=True)
class OpenNaming:
    """A change of names that is not durable until each of `folders` has been synced."""

    change: Named
    folders: set[int]


@dataclass(slots=True)
class Disk:
    """The durable state and the unsynced operations, built from a journal one operation at a time."""

    names: dict[tuple[int, str], int] = field(default_factory=dict)
    contents: dict[int, File] = field(default_factory=dict)
    folders: set[int] = field(default_factory=set)
    open_names: list[OpenNaming] = field(default_factory=list)
    open_contents: dict[int, list[Content]] = field(default_factory=dict)

    def feed(self, operation: Operation) -> None:
        match operation:
            case Wrote() | Resized() | Attributes():
                self.open_contents.setdefault(operation.node, []).append(operation)
            case Named():
                if operation.made_folder is not None:
                    self.folders.add(operation.made_folder)
                touched = {folder for folder, _, _ in operation.changes}
                self.open_names.append(OpenNaming(operation, touched))
            case SyncedFile(node):
                self._sync_file(node)
            case SyncedFolder(node):
                self._sync_folder(node)
            case SyncedAll():
                for node in list(self.open_contents):
                    self._sync_file(node)
                for node in sorted(self.folders):
                    self._sync_folder(node)
            case Marked():
                pass

    def _sync_file(self, node: int) -> None:
        file = self.contents.setdefault(node, File())
        for change in self.open_contents.pop(node, []):
            file.apply(change)

    def _sync_folder(self, node: int) -> None:
        for naming in self.open_names:
            naming.folders.discard(node)
        while self.open_names and not self.open_names[0].folders:
            _rename(self.names, self.open_names.pop(0).change)

    def crash(self, survival: Survival) -> Tree:
        names = dict(self.names)
        for naming in self.open_names:
            if not naming.folders or survival.name_survives():
                _rename(names, naming.change)
        tree: Tree = {}
        self._walk(ROOT, "", names, survival, tree)
        return tree

    def _walk(
        self, folder: int, prefix: str, names: dict[tuple[int, str], int], survival: Survival, tree: Tree
    ) -> None:
        for (parent, name), node in sorted(names.items()):
            if parent != folder:
                continue
            path = f"{prefix}{name}"
            if node in self.folders:
                tree[path] = None
                self._walk(node, f"{path}/", names, survival, tree)
            else:
                tree[path] = self._file(node, survival)

    def _file(self, node: int, survival: Survival) -> File:
        file = self.contents.get(node, File()).copy()
        for change in self.open_contents.get(node, []):
            for survivor in survival.of_content(change):
                file.apply(survivor)
        return file


Tree = dict[str, File | None]  # path below the root -> file, or None for a folder


def _rename(names: dict[tuple[int, str], int], change: Named) -> None:
    for folder, name, node in change.changes:
        if node is None:
            names.pop((folder, name), None)
        else:
            names[folder, name] = node


class Survival:
    """Decides which unsynced operations survive: none if `chance` is 0, all if it is 1, else a seeded mixture."""

    def __init__(self, chance: float, seed: int = 0) -> None:
        self._chance = chance
        self._random = Random(seed)

    def name_survives(self) -> bool:
        return self._random.random() < self._chance

    def of_content(self, change: Content) -> list[Content]:
        if self._random.random() < self._chance:
            return [change]
        if self._chance == 0 or not isinstance(change, Wrote):
            return []
        fate = self._random.randrange(3)
        if fate == 0:
            return [Resized(change.node, change.offset + len(change.content), grow_only=True)]
        return self._sectors(change) if fate == 1 else []

    def _sectors(self, change: Wrote) -> list[Content]:
        """Return a random subset of the write's sectors."""
        pieces: list[Content] = []
        offset, end = change.offset, change.offset + len(change.content)
        while offset < end:
            stop = min(end, offset - offset % SECTOR_BYTES + SECTOR_BYTES)
            if self._random.random() < 0.5:
                pieces.append(Wrote(change.node, offset, change.content[offset - change.offset : stop - change.offset]))
            offset = stop
        return pieces
