"""Removes a single version of a name.

A tombstone would delete every version below it. Instead, the remaining versions are recorded again with newer
timestamps, and name the removed digest in a meta field. Every node drops that version, so a node that was down cannot
bring it back. An older release ignores the field, but drops the version too, because there are as many newer ones as
its kind keeps. All nodes therefore end with the same rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from protocol.clock import modified_ns
from protocol.values import DELETED_BYTES, MODIFIED, Digest, Hlc, Record, State

NAMED_MAX = 8  # removed versions that one record names; earlier ones have exceeded the version limit
AGAIN_MAX = 32  # records per removal; if a kind keeps more, older releases still list the removed version


def recorded_again(others: Sequence[Record], removed: Digest, above: Hlc, versions: int) -> tuple[Record, ...]:
    """Return new records, oldest first and with timestamps after `above`, for the versions that survive a removal.

    `others` lists the survivors, newest first. The oldest is repeated to reach the kind's limit of `versions`.
    """
    count = versions if versions <= AGAIN_MAX else 1
    stay = [*others, *[others[-1]] * count][:count]
    return tuple(_again(record, removed, above + place) for place, record in enumerate(reversed(stay), 1))


def _again(record: Record, removed: Digest, hlc: Hlc) -> Record:
    """Return a copy of a record with a new timestamp, and with the removed version's digest added to its metadata."""
    named = [*_named(record), (DELETED_BYTES, removed.hex())][-NAMED_MAX:]
    others = [item for item in record.meta if item[0] not in (DELETED_BYTES, MODIFIED)]
    return replace(record, hlc=hlc, meta=tuple(sorted([*others, *named, (MODIFIED, modified_ns(record))])))


def removed_of(versions: Sequence[Record]) -> list[Record]:
    naming = _naming(versions)
    return [v for v in versions if any(n.order > v.order and n.deletes(v.digest) for n in naming)]


def standing(versions: Sequence[Record]) -> list[Record]:
    """Return the live versions that are not deleted, removed or re-recorded. `versions` is newest first."""
    above = list(takewhile(lambda version: version.state is not State.DELETED, versions))
    gone = [*removed_of(above), *_recorded_before(above)]
    return [version for version in above if version.state is State.LIVE and version not in gone]


def _recorded_before(versions: Sequence[Record]) -> list[Record]:
    """Return the records that were replaced by a re-timestamped copy when another version was removed."""
    naming = _naming(versions)
    return [v for v in versions if any(n.order > v.order and n.digest == v.digest for n in naming)]


def names_removed(record: Record) -> bool:
    """Whether this record was rewritten by `spore rm --version` and so lists the digest of a removed version."""
    return record.state is State.LIVE and bool(_named(record))


def _naming(versions: Sequence[Record]) -> list[Record]:
    return [version for version in versions if names_removed(version)]


def _named(record: Record) -> list[tuple[str, str | int]]:
    return [item for item in record.meta if item[0] == DELETED_BYTES] if record.meta else []
