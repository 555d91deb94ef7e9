"""Uploads under-replicated versions to buckets, or verifies that the buckets have them."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from heapq import nlargest
from typing import TYPE_CHECKING

from node.backup.buckets import Buckets, UploadResult
from protocol.errors import Code, Reason, code_in
from protocol.values import Record, RecordKey
from protocol.verdict import Shortfall

if TYPE_CHECKING:
    from node.backup.uploads import Uploads

ASKED_AGAIN_MAX = 1_000  # this many of the newest objects are checked again; if one is gone, all are
AGAIN_SECONDS_MIN = 0.5  # for that check, when uploads have used up the time


async def verify(
    buckets: Buckets, wanted: Mapping[Uploads, Sequence[Record]], until: float, *, patient: bool
) -> tuple[list[UploadResult], list[UploadResult]]:
    """Upload the `wanted` versions that each bucket lacks, and recheck earlier uploads, by monotonic time `until`.

    Returns the versions that are missing, and those that were verified earlier in a bucket that does not answer now.
    Unless `patient`, an unreachable bucket is not waited for.
    """
    while True:
        cache_invalidations = sum(each.cache_invalidations for each in wanted)
        lacking = {each: [r for r in some if not each.has(r)] for each, some in wanted.items()}
        earlier = {each: [r for r in some if each.has(r)] for each, some in wanted.items()}
        again = {each: nlargest(ASKED_AGAIN_MAX, some, key=lambda r: r.order) for each, some in earlier.items()}
        again = {each: [*filter(each.is_newest, some)] or some[:1] for each, some in again.items()}
        missing = [fate for fate in await buckets.bring(lacking, until, patient) if not fate.url]
        asked = await buckets.bring(again, max(until, time.monotonic() + AGAIN_SECONDS_MIN), patient=False)
        if cache_invalidations == sum(each.cache_invalidations for each in wanted):
            refusing = {each.storage.url for each in wanted if each.refuses or each.refused}  # it may be deleted
            failed = [fate for fate in asked if not fate.url]
            missing += [fate for fate in failed if fate.bucket in refusing]
            return missing, [fate for fate in failed if fate.bucket not in refusing]


async def back_up(
    buckets: Buckets, shortfalls: Sequence[Shortfall], until: float
) -> tuple[set[RecordKey], dict[RecordKey, Reason]]:
    """Upload under-replicated versions to buckets. Return those that a bucket confirmed, and why the others failed.

    A bucket with a backup schedule receives only the versions that have no other persistent copy.
    """
    wanted = {
        each: [s.record for s in shortfalls if _applies(buckets, each, s)] for each in tuple(buckets.each.values())
    }
    missing, unanswered = await verify(buckets, wanted, until, patient=False)
    silent = {fate.bucket: fate.why for fate in unanswered}  # only a sample was checked, so none of its objects counts
    absent = {(fate.bucket, fate.record.name): fate.why for fate in missing}
    confirmed, troubles = set(), {}
    for each, records in wanted.items():
        url = each.storage.url
        for record in records:
            why = absent.get((url, record.name), silent.get(url))
            if why is None and url in buckets.having(record):
                confirmed.add(record.key)
            else:
                why = why or Reason(Code.SUPERSEDED, "a newer version was written during the check; retry")
                troubles[record.key] = Reason(code_in(why), f"{url} does not confirm it: {why}")
    return confirmed, troubles


def _applies(buckets: Buckets, uploads: Uploads, shortfall: Shortfall) -> bool:
    record = shortfall.record
    due = uploads.live or shortfall.needs_bucket or uploads.storage.url in buckets.having(record)
    return due and uploads.path_of(record) is not None
