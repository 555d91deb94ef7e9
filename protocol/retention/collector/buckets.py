"""Decides which retired snapshots of a run or a watched directory a backup keeps for a grace period.

They stay within a budget of bytes for each name, and are thinned like the trash of a disk.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass

from protocol.clock import stamp_ms
from protocol.composites import position_of
from protocol.multimap import grouped
from protocol.retention.collector.margins import KEPT_MS, RESERVED_SAVES
from protocol.retention.collector.snapshots import Retired, TrashedSnapshot
from protocol.retention.collector.thinning import removal_order
from protocol.values import Record, number_in, size_of_all, text_in

SAVES_MAX = 64  # per name; a new machine reads the document of each before it resumes
STEPS_MAX = 20  # per series of multi-host saves; each is a stream, and costs a listing
BUCKET_BYTES = 200 * 10**9  # a bucket has no size, but costs money, so `trash_percent` applies to this one
BUCKET_SAVES = 100  # or to this many saves, if that is more
UNKNOWN_BYTES = 10 * 10**9  # the same for a volume that may hide a quota
VOLUME_SAVES = 30

Records = tuple[Record, ...]  # the parts of a snapshot, followed by its index


@dataclass(frozen=True, slots=True)
class BackupSpace:
    """The facts about a backup's space. The defaults describe a bucket."""

    free_bytes: int | None = None  # of a volume, without the room for its trainers
    may_hide_quota: bool = False
    is_full: bool = False  # it has just refused an upload

    def budget_bytes(self, percent: float, save_bytes: int, trash_bytes: int) -> float:
        """Return the space that one name's retired snapshots may take. They take `trash_bytes` now."""
        if self.free_bytes is None:
            return max(BUCKET_BYTES, BUCKET_SAVES * save_bytes) * percent / 100
        room_bytes = self.free_bytes + trash_bytes
        size_bytes = UNKNOWN_BYTES if self.may_hide_quota else room_bytes
        share_bytes = max(size_bytes, VOLUME_SAVES * save_bytes) * percent / 100
        if self.is_full:  # the shortage is unknown, so each refusal frees half
            share_bytes = trash_bytes // 2
        return max(0, min(share_bytes, room_bytes - RESERVED_SAVES * save_bytes))


def in_grace(
    retired: Mapping[Records, int], kept: Sequence[Records], now_ms: int, space: BackupSpace, percent: float
) -> list[Record]:
    """Return the indexes that stay. `retired` has the time at which each was retired. Both are ordered newest first."""
    kept_states = {_state_of(records[-1]) for records in kept}
    saves: dict[Hashable, list[Records]] = {}
    for records, retired_ms in retired.items():
        index = records[-1]
        if now_ms - retired_ms < KEPT_MS and _state_of(index) not in kept_states:
            shares = saves.setdefault(_save_of(index), [])
            if text_in(index.meta, "job") or not shares:
                shares.append(records)
    snapshots = [_described(records) for shares in saves.values() for records in shares]
    sizes = {record.digest: record.size for records in retired for record in records}
    sizes |= {record.digest: 0 for records in kept for record in records}
    uses = Counter(digest for each in snapshots for digest in each.digests)
    trash_bytes = sum(sizes[digest] for digest in uses)
    budget_bytes = space.budget_bytes(percent, max(map(_save_bytes, [*kept, *retired]), default=0), trash_bytes)
    units = grouped(snapshots, lambda each: each.unit)
    for unit in removal_order(snapshots):
        if trash_bytes <= budget_bytes and len(units) <= SAVES_MAX:
            break
        for each in units.pop(unit):
            uses.subtract(each.digests)
            trash_bytes -= sum(sizes[digest] for digest in each.digests if not uses[digest])
    return [each.index for each in snapshots if each.unit in units]


def _described(records: Records) -> TrashedSnapshot:
    """An attempt's generation is the timestamp at which it took its lease."""
    index = records[-1]
    began_ms = number_in(index.meta, "attempt_ms") or stamp_ms(number_in(index.meta, "generation", 0))
    return TrashedSnapshot(Retired(index, records[:-1], began_ms))


def _save_bytes(records: Records) -> int:
    return number_in(records[-1].meta, "save_size") or size_of_all(records)


def _attempt_of(index: Record) -> Hashable:
    return text_in(index.meta, "line"), number_in(index.meta, "generation")


def _save_of(index: Record) -> Hashable:
    """Return what the indexes of one save have in common. Without checkpoints, each change counts as a save."""
    if text_in(index.meta, "job"):  # the share of one host
        return position_of(index.name).epoch
    return _attempt_of(index), number_in(index.meta, "save"), text_in(index.meta, "checkpoint") or _change_of(index)


def _state_of(index: Record) -> Hashable:
    """Return what snapshots that differ only in logs have in common."""
    return _save_of(index), _change_of(index)


def _change_of(index: Record) -> Hashable:
    return number_in(index.meta, "change") or index.name
