"""The large parts of saves, which are uploaded one save at a time. `protocol.streams.upload_order` has the order."""

from dataclasses import dataclass

from protocol.chunks import CHUNK_BYTES
from protocol.fleet import WATCH_KIND
from protocol.names import PART_KIND
from protocol.shares.records import is_shared
from protocol.values import Record

MINOR_RATIO = 16  # a file that is this many times smaller than another delays it by only 6%
SLOW_MS = 10_000  # an uplink that needs less time for its saves sends all of them; skipping would gain little
PAUSE_MS_MAX = 3_000  # a longer pause between two uploads ends a busy period
REMEMBERED_MS = 60_000  # the uplink counts as slow for this long afterwards, which covers a wait for space


def is_save_part(record: Record) -> bool:
    """Whether a record is a part above one chunk, of a watched directory or of a multi-host checkpoint."""
    if record.size <= CHUNK_BYTES or not record.name.startswith(f"{PART_KIND}/"):
        return False
    return record.kind == WATCH_KIND or is_shared(record)


@dataclass(slots=True)
class BusyPeriod:
    """The time for which this node has been sending parts of saves without a pause."""

    since_ms: int = 0
    last_ms: int = 0
    slow_until_ms: int = 0

    def note_sending(self, now_ms: int) -> None:
        if now_ms - self.last_ms > PAUSE_MS_MAX:
            self.since_ms = now_ms
        self.last_ms = now_ms
        if now_ms - self.since_ms >= SLOW_MS:
            self.slow_until_ms = now_ms + REMEMBERED_MS

    def is_slow(self, now_ms: int) -> bool:
        return now_ms < self.slow_until_ms
