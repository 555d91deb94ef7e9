"""Uploads under-replicated versions to buckets, or verifies that the buckets have them."""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from protocol.errors import Code, Reason, code_in
from protocol.names import is_composite
from protocol.values import Record, RecordKey
from protocol.verdict import Shortfall

if TYPE_CHECKING:
    from node.backup.buckets import Buckets, UploadResult
    from node.backup.uploads import Uploads

SAMPLE_MAX = 1_000  # versions that get a request each; half are the oldest, which a lifecycle rule deletes first
RECHECK_SECONDS_MIN = 0.5  # for the check of earlier uploads, when uploads have used up the time
SUPERSEDED = Reason(Code.SUPERSEDED, "a newer version was written during the check; retry")


class Verification(NamedTuple):
    """The versions that the buckets did not confirm."""

    missing: list[UploadResult]
    unanswered: list[UploadResult]  # they were confirmed earlier, by a bucket that does not answer now


class Backup(NamedTuple):
    """The result of backing up under-replicated versions."""

    confirmed: set[RecordKey]  # by at least one bucket
    troubles: dict[RecordKey, Reason]  # why a bucket did not confirm a version


async def verify(
    buckets: Buckets, wanted: Mapping[Uploads, Sequence[Record]], until: float, *, patient: bool, hurried: bool = False
) -> Verification:
    """Upload the `wanted` versions that each bucket lacks, and recheck earlier uploads, by monotonic time `until`.

    If an earlier upload turns out to be gone, the bucket's cache is invalidated, and everything is checked again.
    Unless `patient`, an unreachable bucket is not waited for. If `hurried`, only a sample of the files is rechecked.
    """
    while True:
        invalidations_before = _cache_invalidations(wanted)
        to_upload: dict[Uploads, list[Record]] = {uploads: [] for uploads in wanted}
        earlier: dict[Uploads, list[Record]] = {uploads: [] for uploads in wanted}
        for uploads, records in wanted.items():
            for record in records:
                (earlier if uploads.has(record) else to_upload)[uploads].append(record)
        uploaded = await buckets.bring(to_upload, until, patient)
        chosen = await asyncio.gather(*(_to_recheck(*each, until, hurried) for each in earlier.items()))
        to_recheck = dict(zip(earlier, chosen, strict=True))
        rechecked = await buckets.bring(to_recheck, max(until, time.monotonic() + RECHECK_SECONDS_MIN), patient=False)
        if _cache_invalidations(wanted) == invalidations_before:
            return _unconfirmed(wanted, uploaded, rechecked)


def _cache_invalidations(uploaders: Iterable[Uploads]) -> int:
    """Count how often the uploaders have discarded their knowledge of what the buckets contain."""
    return sum(uploads.cache_invalidations for uploads in uploaders)


async def _to_recheck(uploads: Uploads, uploaded: Sequence[Record], until: float, hurried: bool) -> list[Record]:
    """Choose the versions to recheck among those that a bucket is believed to have. Each costs a request.

    These are all parts of snapshots, a sample of the files, and the files that a listing lacks. The user's lifecycle
    rule may expire replaced versions. If there are only such versions, one of them shows whether the bucket answers.
    """
    parts = [record for record in uploaded if is_composite(record.name)]
    files = sorted((record for record in uploaded if not is_composite(record.name)), key=lambda record: record.order)
    between = slice(SAMPLE_MAX // 2, -SAMPLE_MAX // 2)
    if files[between]:
        files[between] = [] if hurried else await uploads.unlisted(files[between], until)
    return [*filter(uploads.is_newest, files), *parts] or files[-1:]


def _unconfirmed(
    uploaders: Iterable[Uploads], uploaded: Sequence[UploadResult], rechecked: Sequence[UploadResult]
) -> Verification:
    """Sort the failed uploads and rechecks. A failed upload is missing, and a failed recheck is only unanswered.

    The exception is a bucket that refuses access: it may have been deleted, so its objects count as missing too.
    """
    refusing = {each.storage.url for each in uploaders if each.availability.refuses or each.availability.was_refused}
    missing = [result for result in uploaded if not result.url]
    unanswered = []
    for result in rechecked:
        if result.url:
            continue
        if result.bucket in refusing:
            missing.append(result)
        else:
            unanswered.append(result)
    return Verification(missing, unanswered)


async def back_up(buckets: Buckets, shortfalls: Sequence[Shortfall], until: float, hurried: bool = False) -> Backup:
    """Upload under-replicated versions to buckets. Return those that a bucket confirmed, and why the others failed.

    No object counts in a bucket that left a recheck unanswered.
    """
    wanted = {}
    for uploads in tuple(buckets.each.values()):
        wanted[uploads] = [shortfall.record for shortfall in shortfalls if _belongs_in(buckets, uploads, shortfall)]
    verification = await verify(buckets, wanted, until, patient=False, hurried=hurried)
    why_unanswered = {result.bucket: result.why for result in verification.unanswered}
    why_missing = {(result.bucket, result.record.name): result.why for result in verification.missing}
    backup = Backup(confirmed=set(), troubles={})
    for uploads, records in wanted.items():
        url = uploads.storage.url
        for record in records:
            why = why_missing.get((url, record.name), why_unanswered.get(url))
            if why is None and url in buckets.having(record):
                backup.confirmed.add(record.key)
            else:
                why = why or SUPERSEDED
                backup.troubles[record.key] = Reason(code_in(why), f"{url} does not confirm it: {why}")
    return backup


def _belongs_in(buckets: Buckets, uploads: Uploads, shortfall: Shortfall) -> bool:
    """Whether a safety check asks a bucket for an under-replicated version. The bucket must be configured to store it.

    A bucket with a backup schedule is asked only for versions that it has, or that have no other persistent copy.
    """
    record = shortfall.record
    is_due = uploads.live or shortfall.needs_bucket or uploads.storage.url in buckets.having(record)
    return is_due and uploads.path_of(record) is not None
