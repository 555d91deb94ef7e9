"""Imports streams from a backup or a disk. Content that the cluster has is not sent again, only its new records."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from node.backup.streams.archive import StreamReader
from node.backup.streams.targets import Readable, Write
from node.base.ipc.errors import AgentResponseError
from node.commands.workflows.adopt.submit import (
    PAGE_BYTES,
    Attempt,
    Content,
    Delivery,
    StreamedContent,
    UnreadableSourceError,
)
from node.commands.workflows.errors import row_reason
from node.objectstore.values import BucketError, BucketUnavailableError, BucketUnusableError
from node.reader.backups.layout import STREAMS, short_hash
from node.reader.backups.ssh_index import note
from protocol.composites import Numbers, is_index, needs_of, position_of, retired_epoch
from protocol.errors import NO_REASON, Code, Reason
from protocol.names import called, is_composite
from protocol.retention.backup_controls import newest_controls, stream_or_run_of
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.marks import is_paged
from protocol.values import Record, RecordKey
from storage.portable.batching import batches

INCOMPLETE = Reason(Code.FILE_MISSING, "no snapshot of it is whole yet; also adopt the disks of its other holders")

Group = Sequence[Record]  # the parts of a snapshot followed by its index, or records that belong to no snapshot


class StreamAdoption:
    """Imports one stream, and reports it in `delivery` as one artifact."""

    def __init__(
        self,
        delivery: Delivery,
        contents: Callable[[Record], Iterator[Content]],
        has_content: Callable[[Record], bool] = lambda record: True,
        left_ms: int = 0,
    ) -> None:
        self._delivery, self._contents, self._has_content, self._left_ms = delivery, contents, has_content, left_ms
        self._parts = Delivery(delivery.client)
        self._standings: dict[RecordKey, str] = {}
        self._recorded = False  # records were added without content

    def run(self, ancestry: Sequence[Record], groups: Sequence[Group]) -> None:
        """Import the groups, which are ordered newest first, and the control records in `ancestry`."""
        if groups and self._delivery.rejects_as_expired(groups[0][-1]):
            return
        with suppress(AgentResponseError):  # a refused hold or lease must not keep the data from being imported
            self._judge([record for record in ancestry if not retired_epoch(record.name)])
        self._judge([record for record in ancestry if retired_epoch(record.name)])
        if not groups:
            return
        may_revive = True
        for group in groups:
            self._import(group)
            is_last = self._standings[group[-1].key] == "retired"  # the cluster has lost all that replaced it
            if may_revive and is_last and _is_snapshot(group) and all(map(self._has_content, group)):
                self._import(_in_new_epoch(group))
                may_revive = is_shared(group[-1])  # the other hosts' shares follow
        self._report(groups[0][-1], _has_whole([g for g in groups if _is_snapshot(g) and all(map(self._is_found, g))]))

    def _is_found(self, record: Record) -> bool:
        return self._standings[record.key] != "missing" or self._has_content(record)

    def _import(self, group: Group) -> None:
        """Import the parts, and then the index."""
        for records in (group[:-1], group[-1:]):
            new = [record for record in records if record.key not in self._standings]
            for page in batches(new, _line_bytes, PAGE_BYTES):
                self._judge(page)
                missing = [r for r in page if self._standings[r.key] == "missing" and self._has_content(r)]
                self._parts.deliver(Attempt(record, self._contents(record)) for record in missing)

    def _judge(self, records: Sequence[Record]) -> None:
        for page in batches(records, _line_bytes, PAGE_BYTES):
            verdicts = self._delivery.client.ask("adopt_records", records=[*map(note, page)], left_ms=self._left_ms)
            for record, verdict in zip(page, verdicts, strict=True):
                self._standings[record.key] = verdict["standing"]
                self._recorded |= verdict["standing"] == "recorded" and is_composite(record.name)
                if verdict["standing"] == "refused":
                    self._parts.add_row(record, why=row_reason(verdict, Code.INVALID_REQUEST))

    def _report(self, newest: Record, is_whole: bool) -> None:
        rows, delivery = self._parts.rows, self._delivery
        if rows or self._recorded:
            why = next((row["why"] for row in rows if row["why"]), NO_REASON if is_whole else INCOMPLETE)
            copies = min((row["copies"] for row in rows), default=1)
            delivery.add_row(replace(newest, size=sum(row["size"] for row in rows)), copies, why)
        elif self._standings[newest.key] == "there":
            delivery.there += 1
        elif self._standings[newest.key] != "missing":
            delivery.gone += 1


def _line_bytes(record: Record) -> int:
    return len(ascii(note(record))) * 3 // 2  # allows for the escapes of a string inside JSON


def _is_snapshot(group: Group) -> bool:
    needs = needs_of(group[-1]) if is_index(group[-1].name) else None
    return needs is not None and list(needs) == [position_of(record.name).number for record in group[:-1]]


def _has_whole(snapshots: Sequence[Group]) -> bool:
    """Whether one of these can be restored. A host's share needs those of the other hosts."""
    saves: dict[str, list[Record]] = {}
    for group in snapshots:
        if not is_shared(group[-1]):
            return True
        saves.setdefault(position_of(group[-1].name).epoch, []).extend(group)
    return any(Save.of(records).is_whole for records in saves.values())


def _in_new_epoch(group: Group) -> list[Record]:
    """Move a retired snapshot to an epoch that no retirement covers. The same snapshot always gets the same one."""
    name = group[-1].name
    epoch = short_hash((name.rpartition("/")[0] if is_shared(group[-1]) else name).encode(), 8)
    parts = (record.name.rsplit("/", 2) for record in group)
    return [replace(r, name=f"{stream}/{epoch}/{number}") for r, (stream, _, number) in zip(group, parts, strict=True)]


def streams_in(records: Iterable[Record]) -> Iterator[tuple[list[Record], list[Group]]]:
    """Sort a disk's records into streams. Yields the control records and the groups of each."""
    retirements: dict[str, list[Record]] = {}
    streams: dict[str, dict[str, dict[int, Record]]] = {}
    for record in records:
        if described := stream_or_run_of(record.name):
            retirements.setdefault(described, []).append(record)
            streams.setdefault(described, {})
        elif is_composite(record.name):
            epoch, number = position_of(record.name)
            streams.setdefault(called(record.name), {}).setdefault(epoch, {})[number] = record
    for stream, epochs in sorted(streams.items()):
        groups = [group for epoch in epochs.values() for group in _groups(epoch)]
        groups.sort(key=lambda group: (is_index(group[-1].name), group[-1].order), reverse=True)
        yield retirements.get(stream, []), groups


def _groups(epoch: dict[int, Record]) -> Iterator[Group]:
    known, seen = Numbers.of(epoch), set[int]()
    for number, record in sorted(epoch.items(), reverse=True):
        needs = needs_of(record) if is_index(record.name) and number not in seen else None
        if needs is not None and needs <= known:
            seen.update([*needs, number])
            yield [*(epoch[each] for each in needs), record]
    if rest := [record for number, record in sorted(epoch.items()) if number not in seen]:
        yield rest


def folders_in(keys: Iterable[str]) -> set[str]:
    """Return the prefixes of the streams that these keys of a backup belong to."""
    below = (key.removeprefix(STREAMS).partition("/") for key in keys if key.startswith(STREAMS))
    return {f"{STREAMS}{folder}/" for folder, slash, _ in below if slash}


def adopt_streams(
    delivery: Delivery, target: Readable, folders: Iterable[str], progress: Callable[[], None]
) -> tuple[dict[str, list[Record]], list[str]]:
    """Import the streams with these prefixes. Returns the indexes of each live file, and messages about damage."""
    indexes: dict[str, list[Record]] = {}
    errors = []
    for folder in sorted(folders):
        reader = StreamReader(target, folder)
        inventory = reader.survey()
        listed = inventory.kept
        snapshots = [each for key, each in inventory.complete.items() if key in listed]
        for index in (each.index for each in snapshots if is_paged(each.index)):
            indexes.setdefault(called(index.name), []).append(index)
        if not listed:
            delivery.marked.update(called(each.index.name) for each in inventory.snapshots.values())
        if listed and max(listed) not in inventory.complete:
            then = "an older one was used" if snapshots else "nothing was restored from it"
            errors.append(f"the newest snapshot in {folder} is incomplete, damaged or in a later format; {then}")
        if snapshots:
            ancestry = list({record.key: record for each in snapshots for record in each.ancestry}.values())
            ancestry += newest_controls(inventory.controls.values())
            StreamAdoption(delivery, _contents_in(reader, progress)).run(ancestry, [each.records for each in snapshots])
        delivery.gone += bool(inventory.snapshots) and not listed
    return indexes, errors


def _contents_in(reader: StreamReader, progress: Callable[[], None]) -> Callable[[Record], Iterator[Content]]:
    def contents(record: Record) -> Iterator[Content]:
        yield downloaded(partial(reader.read, record), progress)

    return contents


def downloaded(read: Callable[[Write], object], progress: Callable[[], None]) -> StreamedContent:
    """Return the content that `read` gets from a backup. A failure of the whole backup ends the command."""

    def stream(write: Write) -> None:
        def counted(piece: memoryview) -> None:
            write(piece)
            progress()

        try:
            read(counted)
        except BucketUnavailableError, BucketUnusableError, ConnectionError:
            raise
        except (BucketError, OSError) as error:
            raise UnreadableSourceError(str(error)) from None

    return StreamedContent(stream)
