"""The save time of a version, which decides which of several names is the newest checkpoint.

A timestamp tells when an agent ingested a version. After a rename, a restart or a pause, the agent ingests many
checkpoints at once and in any order, so their timestamps do not tell which one was saved last. `clock.saved_stamp`
therefore uses the modification time. Where that would mislead, the accepting node stores a correction in the record.
"""

from dataclasses import replace

from protocol.clock import COUNTER_BITS, FUTURE_MS_MAX, modified_ns, saved_stamp
from protocol.context import Context
from protocol.names import is_composite
from protocol.retention.versions.series import series_of
from protocol.values import MODIFIED, SAVED, SAVED_NS, Hlc, Record, number_in

SaveOrder = tuple[Hlc, int, int]


def with_save_time(ctx: Context, record: Record) -> Record:
    """Return the record with an explicit save time in its metadata, if its modification time would mislead."""
    saved = number_in(record.meta, SAVED)
    if saved is None:
        saved = _of_original(ctx, record) or _by_file_time(ctx, record)
    meta = tuple(item for item in record.meta if item[0] != SAVED_NS)
    if meta != record.meta:
        record = replace(record, meta=meta)
    if saved == saved_stamp(record):
        return record
    return replace(record, meta=tuple(sorted((*meta, (SAVED, saved)))))


def save_order(record: Record) -> SaveOrder:
    """Return a key that sorts versions by save time. File times are coarse, so the step number breaks ties."""
    _, number = series_of(record.name) or ("", -1)
    return saved_stamp(record), modified_ns(record), number


def delivery_order(record: Record) -> SaveOrder:
    """Like `save_order`, but a copy counts from its own modification time, as it does for a consumer's programs."""
    saved, mtime_ns, number = save_order(record)
    copied = min(record.hlc, (mtime_ns // 1_000_000) << COUNTER_BITS)
    return max(saved, copied), mtime_ns, number


def _of_original(ctx: Context, record: Record) -> Hlc | None:
    """Return the save time of the artifact that this one is a copy of: `cp` resets modification times.

    Bytes that repeat under one name or within one series were saved again, and are not a copy.
    """
    if not ctx.catalog.holdings(record.digest):  # already cached, unlike the query below
        return None
    originals = ctx.catalog.sharers(record.digest)
    if not originals or any(_series_or_name(other) == _series_or_name(record) for other in originals):
        return None
    base_name = record.name.rpartition("/")[2]
    namesakes = [other for other in originals if other.name.rpartition("/")[2] == base_name]
    return min(map(saved_stamp, namesakes or originals))


def _series_or_name(record: Record) -> str:
    found = series_of(record.name)
    return found[0] if found else record.name


def _by_file_time(ctx: Context, record: Record) -> Hlc:
    """Return the timestamp that the version would have if the agent had ingested it as soon as it was written."""
    written_ns = number_in(record.meta, SAVED_NS) or number_in(record.meta, MODIFIED)
    if written_ns is None:
        return record.hlc
    if written_ns // 1_000_000 > ctx.now_ms + FUTURE_MS_MAX:  # such a time would outrank all later saves
        return max(record.hlc, ctx.now_ms << COUNTER_BITS)
    return ctx.clock.stamp_at(written_ns // 1_000_000)


def is_newest_first(ctx: Context, record: Record) -> bool:
    """Whether a record is transferred before its kind's older ones. A stream's snapshots need its older parts."""
    kind = ctx.kind(record.name)
    return kind is not None and kind.strategy == "broadcast" and not is_composite(record.name)


def newest_first(ctx: Context, records: list[Record]) -> list[Record]:
    """Sort the records for which `is_newest_first` holds. Every other record keeps its position."""
    ranked = [record for record in reversed(records) if is_newest_first(ctx, record)]
    ranked.sort(key=delivery_order)
    return [ranked.pop() if is_newest_first(ctx, record) else record for record in records]
