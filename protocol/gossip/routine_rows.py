"""Decides which rows may be gossiped and committed in batches.

A self-play fleet creates a record and a dozen holdings for every game. Few nodes need these *routine* rows at once, and
a node that learns of them late only keeps more data. They are the recent rows about a kind with `namespace: node`:

- a live node's new version or snapshot, and its retirement of its own old snapshots
- the holding of such content
- the retraction of a holding, once retention has dropped the content's record

Every other row is *urgent*: models, tombstones, leases, members, and the retraction of a copy that still counts.
"""

from collections.abc import Iterable

from protocol.caching import BoundedCache
from protocol.chunks import CHUNK_BYTES
from protocol.clock import stamp_ms
from protocol.composites import retired_epoch, retirement_of
from protocol.context import Context
from protocol.fleet import Kind
from protocol.gossip.members import Membership
from protocol.names import is_kept_stream
from protocol.values import DELETED_BYTES, Digest, Hlc, Holding, Record, Rows, State, text_in

RECENT_MS = 30_000  # an older row was missed, and the rules already expect every node to know its holders
EXPIRY_SECONDS_MIN = 3_600  # with a shorter `expire_after`, a late snapshot could make its stream look idle


def has_routine_rows(kind: Kind | None) -> bool:
    """Whether any row about an artifact of this kind can be routine."""
    if kind is None or kind.namespace != "node":
        return False
    return kind.expire_after_seconds is None or kind.expire_after_seconds >= EXPIRY_SECONDS_MIN


class RoutineRows:
    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        # Whether the routine record with each digest is still kept. The manifest lacks deferred and dropped records.
        self._is_kept: BoundedCache[Digest, bool] = BoundedCache(1 << 20, lambda is_kept: 128)

    def are_routine(self, rows: Rows) -> bool:
        """Whether all of these records and holdings are routine."""
        if not all(self._is_recent(record.hlc) and self.covers(record) for record in rows.records):
            return False
        self.note_new(rows.records)
        return all(map(self._is_routine_holding, rows.holdings))

    def note_new(self, records: Iterable[Record]) -> None:
        """Note routine records, so that their holdings are recognized before the records are committed."""
        for record in records:
            self._is_kept.put(record.digest, True)

    def note_dropped(self, records: Iterable[Record]) -> None:
        """Note the records that retention has dropped, so that the retractions of their copies are routine."""
        for record in filter(self.covers, records):
            self._is_kept.put(record.digest, False)

    def covers(self, record: Record) -> bool:
        """Whether a record belongs to the steady output of a live node."""
        if record.state is not State.LIVE or record.conflict_of or text_in(record.meta, DELETED_BYTES):
            return False
        if not self.members.is_alive(record.origin):
            return False
        if record.size > CHUNK_BYTES and record.origin in self.members.guests:
            return False  # its second holder waits for these rows (see transfers/forwarding.py)
        retired = retired_epoch(record.name)
        if retired is None:
            return has_routine_rows(self.ctx.kind(record.name)) and not is_kept_stream(record.name)
        retirement = retirement_of(record)
        is_writers_pruning = retirement is not None and retirement.through is None and bool(retirement.kept)
        stream, _ = retired
        return is_writers_pruning and has_routine_rows(self.ctx.kind(stream))

    def _is_routine_holding(self, holding: Holding) -> bool:
        if not self._is_recent(holding.seq):
            return False
        is_kept = self._is_kept.get(holding.digest)
        if not holding.present:
            return is_kept is False and not self.ctx.catalog.sharers(holding.digest)
        return is_kept is not None or any(map(self.covers, self.ctx.catalog.sharers(holding.digest)))

    def _is_recent(self, stamp: Hlc) -> bool:
        return abs(self.ctx.now_ms - stamp_ms(stamp)) < RECENT_MS
