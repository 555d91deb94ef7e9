"""The WAL's in-memory index of segments and live entries.

This is the only state that several threads share. The lock is never held during disk I/O. Readers of a segment are
counted, and the last reader closes a segment that was removed meanwhile.
"""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from protocol.errors import Code, SporeError
from storage.files import FileLayer
from storage.wal import format as fmt


class WalEntryNotLiveError(SporeError, LookupError):
    """The entry was released, was lost in a failed write, or never existed."""

    code = Code.WAL_ERROR


@dataclass(slots=True, eq=False)
class Segment:
    """An open WAL segment file. The writer updates the two sizes, and `EntryTable` the last three fields."""

    sequence: int
    path: Path
    fd: int
    size_bytes: int  # the logical length, where the next frame goes; the file may be longer
    durable_bytes: int  # the synced length
    live_bytes: int = 0
    readers: int = 0
    retired: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class EntryPlace:
    segment: Segment
    offset: int
    payload_bytes: int

    @property
    def frame_bytes(self) -> int:
        return fmt.frame_bytes(self.payload_bytes)


@dataclass(frozen=True, slots=True)
class WalUsage:
    """The size of the log. `bytes` is its size on disk, and `live_bytes` the part that is not released."""

    bytes: int
    live_bytes: int
    live_entries: int
    segments: int


@dataclass(frozen=True, slots=True)
class Bounds:
    segment_bytes: int
    size_bytes_max: int
    entries_max: int


class EntryTable:
    """The WAL's in-memory index: segments by sequence number and live entries by id, both ascending."""

    def __init__(
        self, files: FileLayer, bounds: Bounds, segments: dict[int, Segment], places: dict[int, EntryPlace]
    ) -> None:
        self._files = files
        self._bounds = bounds
        self._lock = threading.Lock()
        self._segments = segments
        self._places = places
        self._damaged: dict[int, str] = {}  # bounded, because only live ids are added, once each
        for place in places.values():
            place.segment.live_bytes += place.frame_bytes

    # Entries

    @contextmanager
    def reading(self, entry_id: int) -> Iterator[EntryPlace]:
        """Yield an entry's position. Its segment stays open inside the block. Raises `WalEntryNotLiveError`."""
        with self._lock:
            place = self._places.get(entry_id)
            if place is None:
                raise WalEntryNotLiveError(f"WAL entry {entry_id} is not live: it was released or never accepted.")
            place.segment.readers += 1
        try:
            yield place
        finally:
            self._leave(place.segment)

    def settle(self, places: dict[int, EntryPlace]) -> None:
        """Record the positions of new or moved entries."""
        with self._lock:
            for entry_id, place in places.items():
                former = self._places.get(entry_id)
                if former is not None:
                    former.segment.live_bytes -= former.frame_bytes
                self._places[entry_id] = place
                place.segment.live_bytes += place.frame_bytes

    def forget(self, ids: Iterable[int]) -> dict[int, EntryPlace]:
        """Remove entries, and return those that were live."""
        with self._lock:
            forgotten = {entry_id: place for entry_id in ids if (place := self._places.pop(entry_id, None))}
            for place in forgotten.values():
                place.segment.live_bytes -= place.frame_bytes
        return forgotten

    def note_damage(self, entry_id: int, message: str) -> None:
        """Record that an entry is corrupt, unless it was released during the read."""
        with self._lock:
            if entry_id in self._places:
                self._damaged[entry_id] = message

    def damaged(self) -> dict[int, str]:
        with self._lock:
            return dict(self._damaged)

    def live_ids(self) -> list[int]:
        with self._lock:
            return list(self._places)

    def live_in(self, segment: Segment) -> list[tuple[int, EntryPlace]]:
        """Return a segment's live entries. This scans all live entries, which is acceptable for compaction."""
        with self._lock:
            return [(entry_id, place) for entry_id, place in self._places.items() if place.segment is segment]

    # Segments

    def add(self, segment: Segment) -> None:
        with self._lock:
            self._segments[segment.sequence] = segment

    def ends(self) -> tuple[Segment, Segment] | None:
        """The oldest and the newest segment, or None when there is none."""
        with self._lock:
            if not self._segments:
                return None
            return self._segments[min(self._segments)], self._segments[max(self._segments)]

    def after(self, segment: Segment) -> int | None:
        with self._lock:
            return min((sequence for sequence in self._segments if sequence > segment.sequence), default=None)

    def retire(self, segment: Segment) -> None:
        """Remove a segment from the table. Its file is closed now or by its last reader."""
        with self._lock:
            self._segments.pop(segment.sequence, None)
            segment.retired = True
            unused = segment.readers == 0
        if unused:
            self._files.close(segment.fd)

    def retire_all(self) -> None:
        with self._lock:
            segments = list(self._segments.values())
            self._places.clear()
        for segment in segments:
            self.retire(segment)

    def _leave(self, segment: Segment) -> None:
        with self._lock:
            segment.readers -= 1
            unused = segment.retired and segment.readers == 0
        if unused:
            self._files.close(segment.fd)

    # Space

    def usage(self) -> WalUsage:
        with self._lock:
            return WalUsage(
                bytes=sum(segment.size_bytes for segment in self._segments.values()),
                live_bytes=sum(segment.live_bytes for segment in self._segments.values()),
                live_entries=len(self._places),
                segments=len(self._segments),
            )

    def fits(self, entries: int, added_bytes: int) -> bool:
        """Return whether entries fit. One segment's worth is reserved, so `release` and `compact` can always write."""
        limit_bytes = self._bounds.size_bytes_max - self._bounds.segment_bytes
        with self._lock:  # called before every put, so it sums only what it needs
            size_bytes = sum([segment.size_bytes for segment in self._segments.values()])
            return len(self._places) + entries <= self._bounds.entries_max and size_bytes + added_bytes <= limit_bytes

    def victim(self, current: Segment | None) -> Segment | None:
        """Return the oldest closed segment if compacting it is worthwhile, which is the case if:

        - half of the closed bytes are dead, so at most one byte is copied per byte freed;
        - space is short, and an eighth of the log's limit is dead; or
        - there are many short segments.
        """
        with self._lock:
            closed = [segment for segment in self._segments.values() if segment is not current]
        if not closed:
            return None
        size_bytes_max, segment_bytes = self._bounds.size_bytes_max, self._bounds.segment_bytes
        closed_bytes = sum(segment.size_bytes for segment in closed)
        dead_bytes = closed_bytes - sum(segment.live_bytes for segment in closed)
        space_is_short = closed_bytes + 3 * segment_bytes > size_bytes_max
        segments_max = 2 * size_bytes_max // segment_bytes + 16  # any two full neighbours fill at least one segment
        worth = (
            2 * dead_bytes >= closed_bytes
            or (space_is_short and 8 * dead_bytes >= size_bytes_max)
            or len(closed) > segments_max
        )
        return min(closed, key=lambda segment: segment.sequence) if worth else None
