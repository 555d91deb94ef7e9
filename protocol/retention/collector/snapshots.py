"""Describes a retired snapshot while the manifest still has its records."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, needed_numbers, position_of
from protocol.names import called, is_composite, is_output
from protocol.retention.collector.entries import run_of
from protocol.retention.collector.margins import THINNING_PERIOD_MS
from protocol.values import LANE, Digest, Holding, Place, Record, RecordKey, number_in, size_of_all, text_in


class ManifestRows(Protocol):
    """The lookups of `protocol.catalog.Catalog` that the collector uses."""

    def record(self, key: RecordKey) -> Record | None: ...

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]: ...

    def sharers(self, digest: Digest) -> tuple[Record, ...]: ...

    def statements(self, digest: Digest) -> tuple[Holding, ...]: ...

    def places(self, digest: Digest) -> tuple[Place, ...]: ...


@dataclass(frozen=True, slots=True)
class Retired:
    """An index with the records of its parts, which may be earlier indexes."""

    index: Record
    parts: tuple[Record, ...]
    began_ms: int = 0  # the earliest known time of the attempt that wrote it
    was_stored: bool = True  # each part had reached this node, or a node other than its writer
    was_here: bool = False  # this node stored all of it

    @property
    def records(self) -> tuple[Record, ...]:
        return (self.index, *self.parts)


class TrashedSnapshot:
    """The facts about a retired snapshot that the collector keeps in memory."""

    def __init__(self, retired: Retired) -> None:
        index = retired.index
        is_share = number_in(index.meta, LANE) is not None
        self.index = index
        self.digests: tuple[Digest, ...] = tuple({record.digest: None for record in retired.records})
        self.size_bytes = size_of_all(retired.records)
        self.began_ms = retired.began_ms
        self.written_ms = stamp_ms(index.hlc)
        self.was_stored = retired.was_stored
        self.state = state_of(index) if retired.was_here else ""
        self.attempt = attempt_of(index)
        self.series = called(index.name)
        self.unit = index.name  # the snapshots of one unit are removed together
        self.has_checkpoint = is_share or text_in(index.meta, "checkpoint") != ""
        if is_share:
            self.series = f"{run_of(self.series)}/"
            self.unit = epoch_of(index.name)
        save = number_in(index.meta, "save")
        self.save = f"{self.attempt} {save}" if save and self.has_checkpoint else self.unit


def epoch_of(name: str) -> str:
    """Return STREAM/EPOCH for a part or an index."""
    return name.partition("/")[2].rpartition("/")[0]


def attempt_of(index: Record) -> str:
    """Identify the job or the watch that wrote a snapshot, or return ""."""
    watch = text_in(index.meta, "watch")
    return f"{watch} {number_in(index.meta, 'generation')}" if watch else text_in(index.meta, "job")


def state_of(index: Record) -> str:
    """Return a text that is equal for the snapshots of one period that differ only in logs, output or pages, or ""."""
    stated = dict(index.meta)
    if "change" not in stated and "pages" not in stated and not is_output(index.name):
        return ""
    period = stamp_ms(index.hlc) // THINNING_PERIOD_MS
    return f"{epoch_of(index.name)} {period} {stated.get('save')} {stated.get('change')} {stated.get('checkpoint')}"


def numbered(catalog: ManifestRows, kind: str, epoch: str) -> dict[int, Record]:
    """Return the parts or the indexes of an epoch."""
    records = catalog.below(f"{kind}/{epoch}", EPOCH_RECORDS_MAX)
    own = (record for record in records if is_composite(record.name) and epoch_of(record.name) == epoch)
    return {position_of(record.name).number: record for record in own}


def describe(
    catalog: ManifestRows,
    index: Record,
    records: Mapping[int, Record],
    has_shares: bool,
    places: Callable[[Digest], tuple[Place, ...]],
) -> Retired | None:
    """Describe a snapshot from the records of its epoch. Returns None if this node stores none of its content."""
    needs = needed_numbers(index)
    parts = tuple(records[number] for number in needs if number in records)
    absent = [record for record in (index, *parts) if not places(record.digest)]
    if len(absent) > len(parts):
        return None
    is_known = len(parts) == len(needs) and has_shares
    was_stored = is_known and all(_was_replicated(catalog, record) for record in absent)
    began_ms = stamp_ms(min(record.hlc for record in records.values()))
    return Retired(index, parts, began_ms, was_stored, is_known and not absent)


def _was_replicated(catalog: ManifestRows, record: Record) -> bool:
    """Retracted announcements count, because the other holders may have dropped the record first."""
    return any(holding.node != record.origin for holding in catalog.statements(record.digest))
