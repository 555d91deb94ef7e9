"""Decides whether a part or an index of a stream has been retired. `rules` then drops it like an old version."""

from protocol.clock import stamp_ms
from protocol.composites import (
    EPOCH_RECORDS_MAX,
    Position,
    is_index,
    needed_numbers,
    position_of,
    retired_epoch,
    retirement_of,
)
from protocol.context import Context
from protocol.holds import HELD, HOLDS_MAX, Cause, Hold, held_snapshot, hold_of, version_hold
from protocol.names import INDEX_KIND, PART_KIND, RESERVED_KIND, called, folder_name, is_composite
from protocol.replication.cleanups import CLEANED, OutlivedCleanups
from protocol.values import Record, text_in

KEPT_MS = 120 * 24 * 3600 * 1000  # like a tombstone, the retirement of a whole epoch outlives every certificate
LINKS_MAX = 8  # retirements that outlive `KEPT_MS` to link a stream's writer to one old snapshot


def is_held_version(ctx: Context, record: Record) -> bool:
    """Whether a run's hold keeps a version that is stored in one piece."""
    if record.kind == RESERVED_KIND or is_composite(record.name):
        return False
    hold = hold_of(ctx.current(version_hold(record).name))
    return hold is not None and hold.is_active(ctx.now_ms)


class Retirements:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.cleanups = OutlivedCleanups(ctx)
        self._last: tuple[tuple[str, str, int, int], int] | None = None  # the last result of `_last_index`
        self._held: tuple[tuple[str, str, int, int], list[Hold]] | None = None  # the last result of `_active_holds`

    def covers(self, record: Record) -> bool:
        """Whether this is a retired part or index, or a retirement, hold or clean-up that is no longer needed."""
        if not is_composite(record.name):
            return self._is_outlived(record)
        stream, (epoch, number) = called(record.name), position_of(record.name)
        retirement = self.ctx.retirement(stream, epoch)
        if retirement is None or not retirement.lists(number):
            return False
        if retirement.through is None:
            applies = retirement.author == record.origin
        else:
            applies = self._last_index(stream, epoch) <= retirement.through
            if is_index(record.name) and number > retirement.through:
                return False  # it voids the retirement on the nodes that have it, so every node must accept it
        return applies and not any(hold.keeps(number) for hold in self._active_holds(stream, epoch))

    def holds(self, stream: str, epoch: str = "") -> list[Hold]:
        """Return the holds and protections of a stream or of one of its epochs, including those that have ended."""
        return [hold for hold in self.holds_below(f"{stream}/{epoch}".rstrip("/")) if hold.stream == stream]

    def holds_below(self, prefix: str) -> list[Hold]:
        """Return the holds and protections of a stream and of the streams below its name."""
        names = dict.fromkeys(record.name for record in self.ctx.catalog.below(f"{HELD}/{prefix}", HOLDS_MAX))
        return list(filter(None, (hold_of(self.ctx.current(name)) for name in names)))

    def is_in_force(self, hold: Hold) -> bool:
        """Whether a hold keeps its snapshot."""
        return hold.is_active(self.ctx.now_ms) or self.saves_result(hold)

    def saves_result(self, hold: Hold) -> bool:
        """Whether a protection keeps a run's result from a retirement that crossed the rollback. Time cannot end it."""
        if hold.cause != Cause.ROLLED_BACK or hold.released:
            return False
        lease = self.ctx.current(f"{RESERVED_KIND}/runs/{hold.stream}")
        if lease is None or text_in(lease.meta, "snapshot") != str(hold.position):
            return False
        retirement = self.ctx.retirement(hold.stream, hold.position.epoch)
        return retirement is not None and retirement.lists(hold.position.number)

    def _active_holds(self, stream: str, epoch: str) -> list[Hold]:
        """Return the holds that keep snapshots of an epoch. Cached for the current event."""
        key = (stream, epoch, self.ctx.now_ms, self.ctx.last_durable)
        if self._held is None or self._held[0] != key:
            self._held = key, [hold for hold in self.holds(stream, epoch) if self.is_in_force(hold)]
        return self._held[1]

    def has_dropped_parts(self, index: Record) -> bool:
        """Whether this node has dropped a part that an index needs, under a retirement that did not know the index.

        The part's record returns with the next comparison of manifests, which also delivers this node's retraction.
        """
        if not is_index(index.name):
            return False
        stream, (epoch, number) = called(index.name), position_of(index.name)
        retirement = self.ctx.retirement(stream, epoch)
        if retirement is None or retirement.through is None or retirement.through >= number:
            return False
        listed = (Position(epoch, need) for need in needed_numbers(index) if retirement.lists(need))
        return not all(self._keeps(stream, position) for position in listed)

    def _keeps(self, stream: str, position: Position) -> bool:
        record = self.ctx.record_at(stream, position)
        return record is not None and not self.covers(record)

    def is_committing(self, name: str) -> bool:
        """Whether the newest retirement of a part's or an index's epoch is not on disk yet, and so may be discarded."""
        if not is_composite(name):
            return False
        retirement = self.ctx.retirement_record(name)
        return retirement is not None and self.ctx.under_way(retirement)

    def affected_by(self, record: Record) -> list[Record]:
        """Return the records that a newly committed retirement, or the release of a hold, may let retention drop."""
        found = retired_epoch(record.name)
        retirement = retirement_of(record) if found else None
        if (held := held_snapshot(record.name)) is not None:
            found = held[0], held[1].epoch
            retirement = self.ctx.retirement(*found)
            if retirement is None:  # the hold may be that of a version in one piece
                return [*self.ctx.versions(held[0]), *self.ctx.versions(folder_name(held[0]))]
        if found is None or retirement is None:
            return []
        prefixes = (f"{kind}/{found[0]}/{found[1]}" for kind in (INDEX_KIND, PART_KIND))
        known = (each for prefix in prefixes for each in self.ctx.catalog.below(prefix, EPOCH_RECORDS_MAX))
        return [each for each in known if is_composite(each.name) and retirement.lists(position_of(each.name).number)]

    def _is_outlived(self, record: Record) -> bool:
        if record.name.startswith(CLEANED):
            return self.cleanups.covers(record)
        if self.ctx.now_ms - stamp_ms(record.hlc) <= KEPT_MS:
            return False
        if (hold := hold_of(record)) is not None:
            return not self.is_in_force(hold)
        if (found := retired_epoch(record.name)) is None:
            return False
        retirement = retirement_of(record)
        if retirement is None or retirement.kept or not (retirement.ended or retirement.through is not None):
            return False
        return not self._leads_to_snapshot(found[0], retirement.after)

    def _leads_to_snapshot(self, stream: str, after: Position | None) -> bool:
        """Whether an epoch descends from a listed snapshot. A writer prunes only what it can trace its ancestry to."""
        for _ in range(LINKS_MAX):
            if after is None:
                break
            indexes = self.ctx.catalog.below(f"{INDEX_KIND}/{stream}/{after.epoch}", EPOCH_RECORDS_MAX)
            if any(is_index(index.name) and position_of(index.name).number <= after.number for index in indexes):
                return True
            earlier = self.ctx.retirement(stream, after.epoch)
            after = earlier.after if earlier else None
        return False

    def _last_index(self, stream: str, epoch: str) -> int:
        """Return the highest number among an epoch's committed indexes, or -1. Cached for the current event."""
        key = (stream, epoch, self.ctx.now_ms, self.ctx.last_durable)
        if self._last is None or self._last[0] != key:
            indexes = self.ctx.catalog.below(f"{INDEX_KIND}/{stream}/{epoch}", EPOCH_RECORDS_MAX)
            own = (index for index in indexes if is_composite(index.name) and called(index.name) == stream)
            self._last = key, max((position_of(index.name).number for index in own), default=-1)
        return self._last[1]
