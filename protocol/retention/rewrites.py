"""Keeps the snapshots that preceded a live database's largest rewrites and deletions for seven days.

A sample of rows can miss a reset, and the size can miss a mass deletion. This rule measures the overwritten pages and
the *cells*, which are rows and index entries. Each snapshot lists the earlier ones that stay, because pruning retires
their direct successors.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from protocol.composites import NEEDS, Meta
from protocol.retention.shrinking import data_bytes
from protocol.retention.versions.protected_copies import COPIES_MAX, PROTECTED_MS
from protocol.values import Hlc, Record, number_in, text_in

CELLS = "cells"
# Each cause has a list in its own meta field, so that a routine one cannot displace the others.
REPLACED = "replaced"  # a new file has replaced the database
REWRITTEN = "rewritten"
THINNED = "thinned"  # rows were deleted, in any number of commits
GROWN = "grown"  # inserts at random keys could explain the overwritten pages, but cells may have been lost too
FULLEST = "fullest"  # the snapshot from which deletions are being measured
FIELDS = (REPLACED, REWRITTEN, THINNED, GROWN, FULLEST)
SHARE_MIN = 0.25  # the share of the data that must be lost; appending overwrites only a few pages
PAGES_PER_INSERT = 4  # a split changes three siblings and their parent (`balance_nonroot` in SQLite's btree.c)
SHARED_CHARACTERS = 1_100  # the room in a record's metadata for these lists and the numbers of its parts
RANK_CHARACTERS = 150  # the room that one more entry in each list takes
_ENTRY = re.compile(r"([0-9a-f]{1,16}):([0-9a-f]{1,16}):([0-9a-f]{1,16})")


class Rewrite(NamedTuple):
    """An entry in one field's list. Amounts are comparable only within a list, because their units differ."""

    amount: int  # REPLACED, REWRITTEN and GROWN: the lost bytes; THINNED and FULLEST: all cells of `before`
    at_ms: int
    before: Hlc  # the last snapshot with that data


class Change(NamedTuple):
    """The measurements of a new snapshot."""

    lost_bytes: int  # in the pages that were overwritten or freed
    cells: int
    page_bytes: int
    is_new_file: bool = False
    has_kept_cells: bool = False  # the earlier cells were found again, so the overwritten pages have lost nothing


def losses(head: Record, change: Change, now_ms: int) -> dict[str, Rewrite]:
    """Return, by field, the entries that the successor of `head` calls for."""
    found = {}
    cells_before = number_in(head.meta, CELLS, 0)
    fullest = next(iter(_listed(head, FULLEST, now_ms)), Rewrite(cells_before, now_ms, head.hlc))
    if change.cells < (1 - SHARE_MIN) * fullest.amount:
        found[THINNED] = fullest._replace(at_ms=now_ms)
    elif change.cells < fullest.amount:
        found[FULLEST] = fullest
    excess_bytes = change.lost_bytes - SHARE_MIN * data_bytes(head)
    has_only_inserts = change.has_kept_cells and change.cells > cells_before
    rewrite = Rewrite(max(0, min(change.lost_bytes, data_bytes(head))), now_ms, head.hlc)
    if change.is_new_file:  # however similar it is, because its few other pages may have had all the work
        found[REPLACED] = rewrite
    elif excess_bytes >= 0 and not has_only_inserts:
        explained_bytes = (change.cells - cells_before) * PAGES_PER_INSERT * change.page_bytes
        found[GROWN if explained_bytes > excess_bytes else REWRITTEN] = rewrite
    return found


def meta_after(head: Record, found: dict[str, Rewrite], now_ms: int) -> Meta:
    """Return the lists for the successor of `head`, with the entries that `losses` has found."""
    fitting = (SHARED_CHARACTERS - len(text_in(head.meta, NEEDS))) // RANK_CHARACTERS
    per_field = max(1, min(fitting, COPIES_MAX))
    meta: Meta = ()
    for field in FIELDS:
        listed = [] if field == FULLEST else _listed(head, field, now_ms)
        if field in found:
            listed.append(found[field])
        if largest := sorted(listed, key=_rank)[:per_field]:
            meta += ((field, ",".join(f"{each.amount:x}:{each.at_ms:x}:{each.before:x}" for each in largest)),)
    return meta


def preceding(snapshots: Sequence[Record], now_ms: int, per_field: int = COPIES_MAX) -> list[Record]:
    """Return the snapshots that the first and newest one lists, up to `per_field` of the largest in each list."""
    if not snapshots:
        return []
    by_time = {index.hlc: index for index in snapshots}
    found = []
    for field in FIELDS:
        listed = _listed(snapshots[0], field, now_ms)
        found += [by_time[each.before] for each in listed if each.before in by_time][:per_field]
    return found


def _listed(index: Record, field: str, now_ms: int) -> list[Rewrite]:
    entries = _ENTRY.findall(text_in(index.meta, field))
    listed = [Rewrite(int(amount, 16), int(at, 16), int(before, 16)) for amount, at, before in entries]
    return [each for each in listed if now_ms < each.at_ms + PROTECTED_MS]


def _rank(rewrite: Rewrite) -> tuple[int, int]:
    """Among equal rewrites the first one stays, so that a crash loop cannot displace the original rows."""
    return -rewrite.amount, rewrite.before
