"""Chooses which snapshots of a live database or log are kept for `spore get --at`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from node.live.marks import size_of
from protocol.clock import stamp_ms
from protocol.composites import needs_of, position_of
from protocol.replication.lineage import NOTE
from protocol.streams.view import Epoch
from protocol.values import Digest, Record, text_in

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
ALL_MS = MINUTE_MS  # every snapshot is kept this long, so that no reader loses the one that it has just chosen
PERIODS = ((HOUR_MS, MINUTE_MS), (24 * HOUR_MS, HOUR_MS))  # up to this age, one snapshot per period
SPARE_BYTES = 64 << 20  # history may take this much, and twice the size of the file


def kept(snapshots: Sequence[Record], epochs: Mapping[str, Epoch], now_ms: int) -> list[Record]:
    """Return the snapshots to keep, from a list that has the newest first.

    The last one that was compared with its successors stays in any case: it has the content from before a reset.
    """
    chosen = {index.key: index for index in snapshots if now_ms - stamp_ms(index.hlc) < ALL_MS}
    for age_ms, period_ms in PERIODS:
        best: dict[int, Record] = {}
        for index in (each for each in snapshots if now_ms - stamp_ms(each.hlc) < age_ms):
            period = stamp_ms(index.hlc) // period_ms
            best[period] = min(best.get(period, index), index, key=_cost)
        chosen |= {index.key: index for index in best.values()}
    ordered = sorted(chosen.values(), key=lambda index: index.order, reverse=True)
    compared = [index for index in snapshots if text_in(index.meta, NOTE)][:1]
    return [*_affordable([*snapshots[:1], *ordered], epochs), *compared]


def _cost(index: Record) -> tuple[int, int]:
    """Prefer the snapshot that directly follows a compaction, because it keeps the fewest parts alive."""
    return len(needs_of(index) or ()), -index.hlc


def _affordable(snapshots: list[Record], epochs: Mapping[str, Epoch]) -> list[Record]:
    """Return the leading snapshots whose parts take no more space than three whole copies would."""
    counted: set[Digest] = set()
    total = largest = 0
    for count, index in enumerate(snapshots):
        epoch = epochs.get(position_of(index.name).epoch) or Epoch("")
        for record in (index, *filter(None, map(epoch.records.get, needs_of(index) or ()))):
            total += 0 if record.digest in counted else record.size
            counted.add(record.digest)
        largest = max(largest, size_of(index))
        if total > 3 * largest + SPARE_BYTES:
            return snapshots[:count]
    return snapshots
