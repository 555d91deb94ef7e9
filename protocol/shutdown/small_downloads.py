"""Follows the small first copies that holders behind NAT download during a flush.

Such a holder answers an offer with BUSY and then fetches the artifacts, so no open offer shows their progress.
"""

from collections import OrderedDict
from dataclasses import dataclass, field

from protocol.replication.pending import ReplicationBacklog
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import NO_DIGEST, Digest, Record, RecordKey


def route_digest(digest: Digest, size_bytes: int) -> Digest:
    """Return the digest in a download's route. A peer's small downloads share one, because they are pipelined."""
    return digest if size_bytes > SMALL_BYTES else NO_DIGEST


@dataclass(slots=True)
class SmallDownloads:
    """The first copies that one holder has queued."""

    since_ms: int
    moved_ms: int
    left_bytes: int = 0  # negative while the holder fetches artifacts that it has yet to be offered
    served_bytes: int = 0
    keys: OrderedDict[RecordKey, None] = field(default_factory=OrderedDict)

    def add(self, record: Record) -> None:
        if record.key not in self.keys:
            self.keys[record.key] = None
            self.left_bytes += record.size

    def note(self, served_bytes: int, backlog: ReplicationBacklog) -> None:
        """Count the bytes since the last call, and forget the oldest artifacts if they have a copy by now."""
        self.served_bytes += served_bytes
        self.left_bytes -= served_bytes
        if served_bytes:
            self.moved_ms = backlog.ctx.now_ms
        while self.keys:
            pending = backlog.open.get(next(iter(self.keys)))
            if pending is not None and not pending.receipts:
                break
            self.keys.popitem(last=False)

    def is_in_time(self, now_ms: int, left_ms: float, timeout_ms: int) -> bool:
        """Whether they progress, and would finish at their average speed."""
        elapsed_ms = now_ms - self.since_ms
        fits = self.left_bytes * elapsed_ms <= self.served_bytes * left_ms
        return now_ms - self.moved_ms < timeout_ms and (fits or elapsed_ms < 2 * timeout_ms)
