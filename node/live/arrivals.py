"""Finds the segments from which a holder can begin a plain file before it has a complete snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from node.live import marks
from protocol.composites import INHERITED_MARK, is_index, needs_of, position_of
from protocol.fleet import WATCH_KIND
from protocol.names import is_composite
from protocol.streams.view import StreamView
from protocol.values import Digest, Record


@dataclass(slots=True)
class Arrival:
    """The progress of one stream's first file."""

    changed_at: float
    segments: frozenset[Digest] = frozenset()
    is_given_up: bool = False

    def idle_seconds(self, segments: Iterable[Digest], now: float) -> float:
        """Note the segments that this node has, and return the time since the last of them arrived."""
        before, self.segments = self.segments, frozenset(segments)
        if self.segments - before:
            self.changed_at = now
        return now - self.changed_at


def is_new_part(record: Record) -> bool:
    """Whether a record is a part that was read from a live file. Only a large file has those."""
    is_part = is_composite(record.name) and not is_index(record.name)
    return is_part and record.kind != WATCH_KIND and INHERITED_MARK not in record.meta


def arriving(view: StreamView, stream: str, whole: Record | None) -> list[Record]:
    """Return the known records that a large file's next complete snapshot is likely to need, newest first.

    These are the newest snapshot and the parts that were added since. There are none if `whole`, the current whole
    version, has replaced the stream.
    """
    if stream.startswith(f"{WATCH_KIND}/"):
        return []
    epochs, found = view.epochs(stream), []
    # The manifest's thread may commit the first index of another epoch between these two reads.
    index = next((each for each in view.snapshots(stream) if position_of(each.name).epoch in epochs), None)
    if index is not None and marks.is_paged(index) and marks.LARGE_MARK in index.meta:
        known = epochs[position_of(index.name).epoch].records
        found = [*filter(None, map(known.get, needs_of(index) or ())), index]
    added = (list(filter(is_new_part, epoch.unreferenced())) for epoch in epochs.values())
    latest = max(filter(None, added), key=lambda parts: parts[-1].order, default=[])
    found += (part for part in latest if index is None or part.order > index.order)
    return found[::-1] if found and (whole is None or whole.order < found[-1].order) else []
