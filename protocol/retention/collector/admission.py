"""Decides which retired snapshots and parts enter the trash."""

from collections.abc import Iterable
from dataclasses import replace
from functools import cache

from protocol.composites import Numbers, needed_numbers, position_of
from protocol.names import INDEX_KIND, PART_KIND, called, is_composite
from protocol.retention.collector.contents import TrashContents
from protocol.retention.collector.entries import TrashReason, run_of
from protocol.retention.collector.margins import THINNED_MAX
from protocol.retention.collector.snapshots import (
    ManifestRows,
    Retired,
    attempt_of,
    describe,
    epoch_of,
    numbered,
    state_of,
)
from protocol.values import TORN_MARK, Batch, Hlc, NodeId, Record, number_in


def dropped_numbers(batches: Iterable[Batch]) -> dict[str, list[int]]:
    """Return the parts and indexes that these batches remove from the manifest, by epoch."""
    dropped: dict[str, list[int]] = {}
    for batch in batches:
        for key in batch.forget_records:
            if is_composite(key.name):
                dropped.setdefault(epoch_of(key.name), []).append(position_of(key.name).number)
    return dropped


class Admission:
    def __init__(self, node: NodeId, contents: TrashContents) -> None:
        self._node = node
        self._contents = contents
        self.no_room = ""  # why this disk accepts no retired snapshots
        self.local_runs: set[str] = set()  # the runs and watches that have saved to this disk, if it may hide a quota
        self.erased: dict[str, Hlc] = {}  # for each name, the time up to which a user has erased it
        self._thinned: dict[str, Numbers] = {}  # by epoch: the thinned indexes and their parts

    def retiring(self, catalog: ManifestRows, epoch: str, dropped: list[int]) -> list[Retired]:
        """Return the snapshots to record in the trash before some numbers of an epoch leave the manifest.

        An index that stays is recorded if it loses a part. If it is itself a part of the last snapshot, it cannot leave
        when it is retired, so it is thinned like one that does. This method only tests the contents for membership, so
        it needs no lock on them.
        """
        indexes = numbered(catalog, INDEX_KIND, epoch)
        last = max(indexes, default=0)
        states: set[str] = set()
        found = []
        leaving = Numbers.of(dropped)
        places = cache(catalog.places)  # the snapshots of a live file share most of their parts

        @cache
        def records() -> dict[int, Record]:
            return numbered(catalog, PART_KIND, epoch) | indexes

        @cache
        def last_stored() -> int:
            """Return the last snapshot that is whole here. A writer that has died may not have sent the later ones."""
            known = records()
            for number in sorted(indexes, reverse=True):
                needed = (number, *needed_numbers(indexes[number]))
                if all(each in known and places(known[each].digest) for each in needed):
                    return number
            return last

        for number, index in indexes.items():
            needs = needed_numbers(index)
            state = state_of(index)
            if number in leaving:
                if self.no_room or self.is_unwanted(index):
                    continue
            elif not needs.overlaps(leaving):
                continue
            is_retired = number in leaving or number in needed_numbers(indexes[last])
            has_state = state in states or state in self._contents.by_state
            if is_retired and state and has_state and number not in (last, last_stored()):
                self._note_thinned(epoch, Numbers.merged([*needs.ranges, (number, number)]))
                continue
            # The trash has the first shares of a multi-host save if they have left the manifest already.
            has_shares = len(indexes) >= number_in(index.meta, "hosts", 0) or epoch in self._contents.by_unit
            retired = describe(catalog, index, records(), has_shares, places)
            if retired is not None:
                found.append(retired)
                states.add(state if retired.was_here else "")
        return found

    def _note_thinned(self, epoch: str, numbers: Numbers) -> None:
        if len(self._thinned) > THINNED_MAX:
            self._thinned.clear()
        earlier = self._thinned.get(epoch, Numbers()).ranges[-THINNED_MAX:]
        self._thinned[epoch] = Numbers.merged([*earlier, *numbers.ranges])

    def to_record(self, retired: Retired) -> Retired | None:
        """Add the start of a snapshot's attempt, which thus survives thinning. Returns None if it is recorded."""
        attempt = attempt_of(retired.index)
        began_ms = retired.began_ms
        for other in self._contents.snapshots.values():
            if other.index.key == retired.index.key and set(other.digests) >= {r.digest for r in retired.parts}:
                return None
            if other.attempt == attempt:
                began_ms = min(began_ms, other.began_ms)
        return replace(retired, began_ms=began_ms)

    def keeps(self, record: Record, reason: TrashReason = TrashReason.PART) -> bool:
        """Whether the content of a dropped record enters the trash.

        A part that no known index names is kept, because another holder may have that index. A superseded torn copy is
        not: an open file has thousands in a day, which would displace everything else.
        """
        if not is_composite(record.name):
            is_outdated_copy = TORN_MARK in record.meta and reason is TrashReason.SUPERSEDED
            return not (is_outdated_copy or self.is_erased(record))
        if record.digest in self._contents.named:
            return True
        is_thinned = position_of(record.name).number in self._thinned.get(epoch_of(record.name), Numbers())
        return not (is_thinned or self.no_room or self.is_unwanted(record))

    def is_unwanted(self, record: Record) -> bool:
        """Whether a part or an index was erased, or was saved by a trainer whose room on this disk is unknown."""
        is_local_save = record.origin == self._node and run_of(called(record.name)) in self.local_runs
        return is_local_save or self.is_erased(record)

    def is_erased(self, record: Record) -> bool:
        """Whether a user has erased a record's name or its run."""
        return record.hlc <= self.erased_until(called(record.name))

    def erased_until(self, name: str) -> Hlc:
        return max(self.erased.get(name, -1), self.erased.get(run_of(name), -1))
