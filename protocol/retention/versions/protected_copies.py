"""Keeps the whole version that preceded the loss of half of a directory artifact or a database.

The writer records that version again as `NAME~shrank/DIGEST~TIME`, in the same commit as the smaller one. That is a
conflict copy. Streams use holds instead (see `protocol.retention.shrinking`).
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

from protocol import shell
from protocol.clock import version_ms
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.context import Context
from protocol.names import NAME_BYTES_MAX, called, is_folder, name_apart
from protocol.replication.lookups import indexes_of
from protocol.retention.versions.conflicts import UNTIL, are_kept, continues, set_apart
from protocol.retention.versions.removals import standing
from protocol.retention.versions.series import series_of
from protocol.values import ROTATED_MARK, SNAPSHOT_MARK, USED, Record, State, number_in

LABEL = "shrank"
PROTECTED_MS = 7 * 24 * 3600 * 1000  # as for a run
COPIES_MAX = 4  # per name, as for a run
FULL_SHARE = 0.98  # a later version with this much of the largest one's data is the better one to keep
HALVED_MARK = ("halved", 1)  # in a database's meta: it lacks most sampled rows of the version before, whatever its size

Measure = Callable[[Record], int | None]  # None: the record does not say


def used_bytes(version: Record) -> int:
    return number_in(version.meta, USED) or version.size


def has_halved(before: int, after: int) -> bool:
    return before > 0 and 2 * after <= before


def halvings(history: Sequence[Record], measure: Measure) -> list[tuple[Record, Record]]:
    """Return the states before and after each loss of half. `history` is newest first.

    A deletion that spans many versions is measured from the last one that was about as full as any.
    """
    measured = [(record, amount) for record in reversed(history) if (amount := measure(record)) is not None]
    if not measured:
        return []
    losses = []
    last_full, peak_amount = measured[0]
    for (previous, previous_amount), (record, amount) in pairwise(measured):
        if has_halved(peak_amount, amount):
            losses.append((last_full, record))
            if previous != last_full and has_halved(previous_amount, amount):
                losses.append((previous, record))
            peak_amount = amount
        peak_amount = max(peak_amount, amount)
        if amount >= FULL_SHARE * peak_amount:
            last_full = record
    return losses


def until_ms(copy: Record) -> int:
    """Return when a protected copy is deleted, or 0 for any other record."""
    if not copy.conflict_of or copy.state is not State.LIVE:
        return 0
    return number_in(copy.meta, UNTIL, 0)


def has_ended(copy: Record, now_ms: int) -> bool:
    return 0 < until_ms(copy) <= now_ms


def copies_for(ctx: Context, record: Record, versions: Sequence[Record]) -> list[Record]:
    """Return the protected copies that a new version calls for. `versions` are the earlier ones, newest first."""
    if not _is_covered(ctx, record):
        return []
    earlier = [version for version in standing(versions) if continues(ctx, record, version)]
    losses = halvings([record, *earlier], used_bytes)
    copies = [_copy(ctx, before) for before, after in losses if after == record and not _is_in_stream(ctx, before)]
    if earlier and HALVED_MARK in record.meta and not copies_of(ctx, record.name):  # mass updates must leave room
        copies.append(_copy(ctx, earlier[0]))
    return [copy for copy in dict.fromkeys(copies) if _is_worth_keeping(ctx, copy)]


def _copy(ctx: Context, version: Record) -> Record:
    """Return a version's copy. The "~" in the last part of its name keeps it out of any series of checkpoints."""
    expiry = (UNTIL, ctx.now_ms + PROTECTED_MS)
    expiring = replace(version, meta=(*version.meta, expiry))
    copy = set_apart(expiring, LABEL)
    written_seconds = version_ms(version) // 1000
    return replace(copy, name=f"{copy.name}/{version.digest.hex()[:12]}~{written_seconds}")


def _is_worth_keeping(ctx: Context, copy: Record) -> bool:
    """Whether a copy is new, and among the `COPIES_MAX` largest of its name."""
    if len(copy.name.encode()) > NAME_BYTES_MAX:
        return False
    others = copies_of(ctx, copy.conflict_of)
    if ctx.current(copy.name) is not None or any(other.digest == copy.digest for other in others):
        return False
    return sum(used_bytes(other) >= used_bytes(copy) for other in others) < COPIES_MAX


def _is_covered(ctx: Context, record: Record) -> bool:
    """Whether a version is a directory or a database. The earlier checkpoints of a series are its history."""
    kind = ctx.kind(record.name)
    if kind is None or record.conflict_of or not are_kept(ctx, record.name):
        return False
    if ctx.scope is not None:  # a guest's copies would fill its quota, and it could not delete them to go on
        return False
    if not is_folder(record.name):
        return SNAPSHOT_MARK in record.meta
    return ROTATED_MARK not in record.meta and not (kind.newest_kept and series_of(record.name))


def _is_in_stream(ctx: Context, version: Record) -> bool:
    """Whether a database's stream has a snapshot with as much data, which its writer protects."""
    if is_folder(version.name):
        return False
    own = (index for index in indexes_of(ctx, version.name) if index.origin == ctx.node)
    return any(number_in(index.meta, USED, 0) >= FULL_SHARE * used_bytes(version) for index in own)


def copies_of(ctx: Context, name: str) -> list[Record]:
    """Return the protected copies of a name, the largest first."""
    names = dict.fromkeys(each.name for each in ctx.catalog.below(name_apart(name, LABEL), EPOCH_RECORDS_MAX))
    copies = [copy for copy in map(ctx.current, names) if copy is not None and until_ms(copy)]
    return sorted(copies, key=lambda copy: (-used_bytes(copy), copy.order))


def surplus(ctx: Context, name: str) -> list[Record]:
    """Return the protected copies of a name that exceed the limit."""
    return copies_of(ctx, name)[COPIES_MAX:]


def describe(copy: Record) -> str:
    return describe_loss(called(copy.conflict_of), copy, "version")


def describe_loss(name: str, before: Record, noun: str) -> str:
    """Return the warning about a loss of half. `noun` says whether `before` is a version or a snapshot."""
    command = shell.command("spore", "get", name, "--version", before.digest.hex()[:12])
    return f"{name} has lost half of its data; the {noun} before is kept for seven days, and `{command}` fetches it"
