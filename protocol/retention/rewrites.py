"""Keeps the snapshots that preceded a live database's largest rewrites for seven days.

A sample of rows can miss a reset, and the size can miss a mass deletion. Both overwrite pages, which is all that this
rule measures. Each snapshot lists the earlier ones that stay, because pruning retires their direct successors.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from protocol.composites import Meta
from protocol.replication.protected_copies import COPIES_MAX, PROTECTED_MS
from protocol.values import Hlc, Record, text_in

# The meta fields. A new file at the path has its own list, because every commit rewrites most of a tiny database.
REWRITTEN = "rewritten"
REPLACED = "replaced"
SHARE_MIN = 0.25  # of the data; appending to a database overwrites only a few pages
_ENTRY = re.compile(r"([0-9a-f]{1,16}):([0-9a-f]{1,16}):([0-9a-f]{1,16})")


class Rewrite(NamedTuple):
    lost_bytes: int  # in the pages that were overwritten or freed
    at_ms: int
    before: Hlc  # the last snapshot with those pages


def meta_after(head: Record, lost_bytes: int, data_bytes: int, is_new_file: bool, now_ms: int) -> Meta:
    """Return the fields for the successor of `head`, which lacks `lost_bytes` of its `data_bytes`."""
    lists = {field: _listed(head, field, now_ms) for field in (REWRITTEN, REPLACED)}
    if lost_bytes >= SHARE_MIN * data_bytes:
        rewrite = Rewrite(min(lost_bytes, data_bytes), now_ms, head.hlc)
        lists[REPLACED if is_new_file else REWRITTEN].append(rewrite)
    meta: Meta = ()
    for field, listed in lists.items():
        if largest := sorted(listed, key=_rank)[:COPIES_MAX]:
            meta += ((field, ",".join(f"{each.lost_bytes:x}:{each.at_ms:x}:{each.before:x}" for each in largest)),)
    return meta


def lists(meta: Meta, index: Record) -> bool:
    """Whether the fields from `meta_after` keep a snapshot."""
    return any(int(before, 16) == index.hlc for _, text in meta for _, _, before in _ENTRY.findall(str(text)))


def preceding(snapshots: Sequence[Record], now_ms: int) -> list[Record]:
    """Return the snapshots that the first and newest one lists, beginning with that before the largest rewrite."""
    if not snapshots:
        return []
    listed = _listed(snapshots[0], REWRITTEN, now_ms) + _listed(snapshots[0], REPLACED, now_ms)
    by_time = {index.hlc: index for index in snapshots}
    return [by_time[each.before] for each in sorted(listed, key=_rank) if each.before in by_time]


def _listed(index: Record, field: str, now_ms: int) -> list[Rewrite]:
    entries = _ENTRY.findall(text_in(index.meta, field))
    listed = [Rewrite(int(lost, 16), int(at, 16), int(before, 16)) for lost, at, before in entries]
    return [each for each in listed if now_ms < each.at_ms + PROTECTED_MS]


def _rank(rewrite: Rewrite) -> tuple[int, int]:
    """Among equal rewrites the first one stays, so that a crash loop cannot displace the original rows."""
    return -rewrite.lost_bytes, rewrite.before
