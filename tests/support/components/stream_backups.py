"""A backup target in memory, and snapshots to store in it."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from node.backup.contents import read_range
from node.backup.streams.archive import StreamArchive
from node.backup.streams.targets import Write
from node.objectstore.values import Info, ObjectArchivedError, ObjectMissingError, Source
from node.reader.backups.layout import Snapshot, folder_of, part_key
from protocol.chunks import digest_of
from protocol.composites import Numbers, Position, Retirement, index_name, part_name, position_of
from protocol.retention.backup_retention import surplus_documents, surplus_parts
from protocol.streams.view import Epoch
from protocol.values import Record
from tests.support.core.cores import NOW

STREAM, EPOCH = "watch/run7", "00000000000000be"
FOLDER = folder_of(STREAM)


class Memory:
    """A target. `before_delete` runs once, between a deleter's last listing and its first deletion of a part."""

    def __init__(self) -> None:
        self.contents: dict[str, bytes] = {}
        self.before_delete: Callable[[], None] | None = None
        self.archived: set[str] = set()  # as on Azure, these can be neither read nor overwritten

    def objects(self, prefix: str) -> Iterator[Info]:
        listed = sorted(self.contents.items())
        return (Info(key, len(content), "", 1_000, archived=key in self.archived) for key, content in listed)

    def read(self, info: Info, write: Write) -> None:
        if info.key in self.archived:
            raise ObjectArchivedError(info.key)
        if info.key not in self.contents:
            raise ObjectMissingError(info.key)
        write(memoryview(self.contents[info.key]))

    def write(self, key: str, source: Source, path: Path | None = None, archived: Info | None = None) -> None:
        if key in self.archived:
            raise ObjectArchivedError(key)
        self.contents[key] = bytes(read_range(source, source.size, 0))

    def delete(self, keys: Sequence[str]) -> None:
        if self.before_delete and "/parts/" in keys[0]:
            act, self.before_delete = self.before_delete, None
            act()
        for key in keys:
            del self.contents[key]
            self.archived.discard(key)


def record(number: int, needs: Sequence[int] | None = None) -> Record:
    """Return a part, or with `needs` an index, whose content is its number."""
    name = (part_name if needs is None else index_name)(STREAM, Position(EPOCH, number))
    meta = () if needs is None else (("needs", str(Numbers.of(needs))),)
    return Record(name, 100 + number, "a", *digest_of(b"%d" % number), len(b"%d" % number), meta=meta)


def snapshot(number: int, *parts: int | Record) -> Snapshot:
    records = [part if isinstance(part, Record) else record(part) for part in parts]
    return Snapshot((*records, record(number, [position_of(each.name).number for each in records])))


def stored(target: Memory, *snapshots: Snapshot) -> StreamArchive:
    archive = StreamArchive(target, FOLDER)
    for each in snapshots:
        for part in each.records:
            target.contents[FOLDER + part_key(part.digest)] = b"%d" % position_of(part.name).number
        archive.add_snapshot(each)
    return archive


def epochs(*snapshots: Snapshot, retirement: Retirement | None = None) -> dict[str, Epoch]:
    records = {position_of(r.name).number: r for each in snapshots for r in each.records}
    return {EPOCH: Epoch(EPOCH, records, retirement)}


def pruned(archive: StreamArchive, known: dict[str, Epoch], now: float = 1_000) -> list[int]:
    """Prune, and return the contents that are left."""
    inventory = archive.survey()
    documents = surplus_documents(known, inventory.backup)
    archive.prune(documents, surplus_parts(known, inventory.backup, documents, (), now))
    assert isinstance(archive.target, Memory)
    return sorted(int(content) for key, content in archive.target.contents.items() if "/parts/" in key and content)


OLD, NEW = snapshot(2, 0, 1), snapshot(4, 1, 3)
BY_WRITER = Retirement(5, Numbers.of([1, 3, 4]), author="a")


def records_of(index, part):
    return [replace(each, hlc=(NOW << 16) + each.hlc, origin="alpha") for each in snapshot(index, part).records]
