"""Removing one version of a name, and no other.

A tombstone deletes every version below it. So whoever removes one version records the others again, above all, and
names in them the bytes that go: who hears of it drops that version, which then does not come back from a node that was
away. An agent of an older release passes the field over. There the removed version goes, too, since as many newer ones
are known as its kind keeps; so all nodes end with the same rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from protocol.clock import modified_ns
from protocol.values import DELETED_BYTES, MODIFIED, Digest, Hlc, Record, State

NAMED_MAX = 8  # removed versions that one record names; by then the first have gone by their count
AGAIN_MAX = 32  # rows for one removal; where more versions are kept, older releases go on to list the removed one


def recorded_again(others: Sequence[Record], removed: Digest, above: Hlc, versions: int) -> tuple[Record, ...]:
    """New records above this stamp for the versions that stay: `others` has the newest first, the answer has it last.
    They are as many as the kind keeps: the oldest is repeated."""
    count = versions if versions <= AGAIN_MAX else 1
    stay = [*others, *[others[-1]] * count][:count]
    return tuple(_again(record, removed, above + place) for place, record in enumerate(reversed(stay), 1))


def _again(record: Record, removed: Digest, hlc: Hlc) -> Record:
    """What it said of earlier removals goes on to hold."""
    named = [*_named(record), (DELETED_BYTES, removed.hex())][-NAMED_MAX:]
    others = [item for item in record.meta if item[0] not in (DELETED_BYTES, MODIFIED)]
    return replace(record, hlc=hlc, meta=tuple(sorted([*others, *named, (MODIFIED, modified_ns(record))])))


def removed_of(versions: Sequence[Record]) -> list[Record]:
    """Of all versions of a name, those that a user has removed."""
    naming = _naming(versions)
    return [v for v in versions if any(n.order > v.order and n.deletes(v.digest) for n in naming)]


def standing(versions: Sequence[Record]) -> list[Record]:
    """Of all versions of a name, the newest first, those that no delete means; of what was recorded again the last
    record."""
    above = list(takewhile(lambda version: version.state is not State.DELETED, versions))
    gone = [*removed_of(above), *_recorded_before(above)]
    return [version for version in above if version.state is State.LIVE and version not in gone]


def _recorded_before(versions: Sequence[Record]) -> list[Record]:
    """Those that were recorded again since."""
    naming = _naming(versions)
    return [v for v in versions if any(n.order > v.order and n.digest == v.digest for n in naming)]


def names_removed(record: Record) -> bool:
    """Whether a version was recorded again because another one was removed."""
    return record.state is State.LIVE and bool(_named(record))


def _naming(versions: Sequence[Record]) -> list[Record]:
    return [version for version in versions if names_removed(version)]


def _named(record: Record) -> list[tuple[str, str | int]]:
    return [item for item in record.meta if item[0] == DELETED_BYTES] if record.meta else []
