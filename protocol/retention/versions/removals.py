"""Removes a single version of a name.

A tombstone would delete every version below it. Instead, the remaining versions are recorded again with newer
timestamps, and name the removed digest in a meta field. Every node drops that version, so a node that was down cannot
bring it back.
"""

from collections.abc import Sequence
from dataclasses import replace

from protocol.clock import modified_ns
from protocol.context import Context
from protocol.values import DELETED_BYTES, MODIFIED, Digest, Hlc, Record, State

NAMED_MAX = 8  # removed versions that one record names; earlier ones have exceeded the version limit
AGAIN_MAX = 32  # records per removal; if a kind keeps more, only the newest survivor is recorded again


def recorded_again(others: Sequence[Record], removed: Digest, above: Hlc, versions: int) -> tuple[Record, ...]:
    """Return new records, oldest first and with timestamps after `above`, for the versions that survive a removal.

    `others` lists the survivors, newest first. The oldest is repeated to reach the kind's limit of `versions`.
    """
    count = versions if versions <= AGAIN_MAX else 1
    padding = [others[-1]] * count
    survivors = [*others, *padding][:count]
    oldest_first = reversed(survivors)
    return tuple(_with_removal(record, removed, hlc) for hlc, record in enumerate(oldest_first, above + 1))


def _with_removal(record: Record, removed: Digest, hlc: Hlc) -> Record:
    """Return a copy of a record with a new timestamp, and with the removed version's digest added to its metadata."""
    removals = [*_removal_fields(record), (DELETED_BYTES, removed.hex())]
    others = [item for item in record.meta if item[0] not in (DELETED_BYTES, MODIFIED)]
    fields = [*others, *removals[-NAMED_MAX:], (MODIFIED, modified_ns(record))]
    return replace(record, hlc=hlc, meta=tuple(sorted(fields)))


def standing_of(ctx: Context, name: str) -> list[Record]:
    """Return the `standing` versions of a name, including uncommitted ones."""
    return standing(ctx.versions(name))


def removed_of(versions: Sequence[Record]) -> list[Record]:
    """Return the versions whose digest a later version lists as removed."""
    rewritten = list(filter(names_removed, versions))
    removed = []
    for version in versions:
        if any(later.order > version.order and later.deletes(version.digest) for later in rewritten):
            removed.append(version)
    return removed


def standing(versions: Sequence[Record]) -> list[Record]:
    """Return the live versions that are not deleted, removed or recorded again. `versions` is newest first."""
    remaining = []
    rewritten: list[Record] = []
    for version in versions:
        if version.state is State.DELETED:
            break
        is_replaced = any(later.digest == version.digest or later.deletes(version.digest) for later in rewritten)
        if version.state is State.LIVE and not is_replaced:
            remaining.append(version)
        if names_removed(version):
            rewritten.append(version)
    return remaining


def names_removed(record: Record) -> bool:
    """Whether this record was rewritten by `spore rm --version` and so lists the digest of a removed version."""
    return record.state is State.LIVE and bool(_removal_fields(record))


def _removal_fields(record: Record) -> list[tuple[str, str | int]]:
    return [item for item in record.meta if item[0] == DELETED_BYTES]
