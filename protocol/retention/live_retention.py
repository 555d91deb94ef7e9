"""The rules that keep and delete the snapshots of a live database or log."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from protocol.clock import stamp_ms
from protocol.composites import needed_numbers, position_of
from protocol.multimap import grouped
from protocol.names import called
from protocol.retention import rewrites
from protocol.retention.keeping import DAY_MS, HOUR_MS
from protocol.retention.versions.aged_originals import may_be_deleted
from protocol.retention.versions.conflicts import conflict_of
from protocol.retention.versions.lineage import NOTE
from protocol.streams.marks import size_of
from protocol.streams.view import Epoch, StreamView
from protocol.values import Digest, Record, text_in

MINUTE_MS = 60_000
# Up to each age, one snapshot per period. A large database merges its segments only every few minutes, and a snapshot
# between two merges keeps the records of up to a hundred small ones.
PERIODS = ((10 * MINUTE_MS, MINUTE_MS), (HOUR_MS, 5 * MINUTE_MS), (DAY_MS, HOUR_MS))
THINNED, TOO_LARGE = "by age", "by the limit on space"  # the rules that retire a snapshot
SUCCESSORS_TRIED = 4  # the newest snapshots may still be on their way
STEADY_MARK = ("steady", 1)  # on a database's snapshot: its writer has seen no sign of a reset since its last check


@dataclass(frozen=True, slots=True)
class LivePolicy:
    """The history that a writer keeps for `spore get --at`. Snapshots are always listed newest first."""

    all_ms: int = MINUTE_MS  # every snapshot is kept this long, so that no reader loses the one that it has just chosen
    periods: tuple[tuple[int, int], ...] = PERIODS
    spare_bytes: int = 64 << 20  # all kept snapshots may take this much, plus three times the file's size

    def kept(self, snapshots: Sequence[Record], epochs: Mapping[str, Epoch], now_ms: int) -> list[Record]:
        """Return the snapshots to keep. `EpochWriter.prune` keeps the newest and the newest durable one regardless."""
        affordable = within_space([*snapshots[:1], *self.by_age(snapshots, now_ms)], epochs, self.spare_bytes)
        largest = rewrites.preceding(snapshots, now_ms, per_field=1)
        rewritten = rewrites.preceding(snapshots, now_ms)  # a budget of their own, so they displace no recent snapshot
        affordable += within_space([*snapshots[:1], *largest, *rewritten], epochs, self.spare_bytes)
        return [*affordable, *largest, *last_compared(snapshots)]

    def by_age(self, snapshots: Sequence[Record], now_ms: int) -> list[Record]:
        """Return the snapshots that would stay if space were free."""
        chosen = younger_than(snapshots, self.all_ms, now_ms)
        for limit_ms, period_ms in self.periods:
            chosen += one_per_period(younger_than(snapshots, limit_ms, now_ms), period_ms)
        return sorted(dict.fromkeys(chosen), key=lambda index: index.order, reverse=True)


def younger_than(snapshots: Sequence[Record], limit_ms: int, now_ms: int) -> list[Record]:
    return [index for index in snapshots if now_ms - stamp_ms(index.hlc) < limit_ms]


def one_per_period(snapshots: Sequence[Record], period_ms: int) -> list[Record]:
    periods = grouped(snapshots, lambda index: stamp_ms(index.hlc) // period_ms)
    return [min(period, key=_cost) for period in periods.values()]


def _cost(index: Record) -> tuple[int, int]:
    """Prefer the snapshot that directly follows a compaction, because it keeps the fewest parts alive."""
    return len(needed_numbers(index)), -index.hlc


def within_space(snapshots: list[Record], epochs: Mapping[str, Epoch], spare_bytes: int) -> list[Record]:
    """Return the leading snapshots whose parts take no more space than three whole copies and `spare_bytes`."""
    counted: set[Digest] = set()
    total = largest = 0
    for count, index in enumerate(snapshots):
        epoch = epochs.get(position_of(index.name).epoch) or Epoch("")
        for record in (index, *filter(None, map(epoch.records.get, needed_numbers(index)))):
            total += 0 if record.digest in counted else record.size
            counted.add(record.digest)
        largest = max(largest, size_of(index))
        if total > 3 * largest + spare_bytes:
            return snapshots[:count]
    return snapshots


def last_compared(snapshots: Sequence[Record]) -> list[Record]:
    """Return the newest snapshot that has a sample of the database's rows.

    The next check looks for those rows. If the database was recreated since, only this snapshot is sure to have them.
    """
    return [index for index in snapshots if text_in(index.meta, NOTE)][:1]


def awaits_copy(view: StreamView, copy: Record) -> bool:
    """Whether the snapshot before a reset must stay, because its copy under another name is not durable yet."""
    return view.whole(copy) is not None and not view.is_durable(copy)


def replaced_version(view: StreamView, head: Record) -> Record | None:
    """Return this writer's whole version of a file if a durable snapshot follows it.

    The writer deletes that version once it has checked that the file still has the version's rows.
    """
    ctx, name = view.ctx, called(head.name)
    whole = ctx.live(name)
    if whole is None or whole.order > head.order or not ctx.is_our_writer(whole.origin):
        return None
    if may_be_deleted(ctx, whole) and conflict_of(ctx, whole) is None:
        return None  # the stream is of another file, and the members have yet to record a guest's copy
    later = (index for index in view.snapshots(name)[:SUCCESSORS_TRIED] if index.order > whole.order)
    return whole if any(map(view.is_durable, later)) else None
