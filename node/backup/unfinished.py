"""Has an agent abort the unfinished uploads in its backup bucket that nobody will resume."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from node.backup.streams.live import BucketState
from node.config.storages import PRIVATE_CLUSTER
from node.objectstore.abandoned import abort_abandoned, abort_obsolete
from node.objectstore.bucket import Bucket, Unfinished
from node.objectstore.values import BucketError
from node.reader.backups.layout import STREAMS
from protocol.retention.unfinished_uploads import UploadState, is_abandoned
from protocol.values import Record

POLL_SECONDS = 60.0  # a poll makes no request unless something is due
LISTING_SECONDS = 86_400.0  # between two listings of the bucket's unfinished uploads


class UploadCleaner:
    """`is_stored(record)`: the bucket has that version, or needs it no longer. `is_lister()` holds on one node."""

    def __init__(
        self, uploads: BucketState, is_stored: Callable[[Record], bool], is_lister: Callable[[], bool]
    ) -> None:
        self._uploads = uploads
        self._is_stored = is_stored
        self._is_lister = is_lister
        self._listing_at = 0.0

    async def run(self) -> None:
        while True:
            await self._uploads.availability.usable.wait()
            bucket = (await self._uploads.sending.open()).bucket
            with suppress(BucketError):  # the next poll tries again, and the uploads report an outage
                await self._abort_interrupted(bucket)
                await self._abort_listed(bucket)
            await asyncio.sleep(POLL_SECONDS)

    async def _abort_interrupted(self, bucket: Bucket) -> None:
        """Abort this agent's own uploads. It knows their IDs, so the store need not list them."""
        for upload_id, upload in bucket.interrupted.copy().items():
            seconds = time.monotonic() - upload.at
            if not is_abandoned(UploadState(True, seconds), not self._is_needed(upload.version)):
                continue
            if await self._uploads.sending.run(abort_obsolete, bucket, Unfinished("", upload_id, upload.key), seconds):
                bucket.interrupted.pop(upload_id, None)

    def _is_needed(self, version: str) -> bool:
        try:
            digest = bytes.fromhex(version.partition("-")[0])  # see `version_after`
        except ValueError:
            return True
        records = self._uploads.context.manifest.sharers(digest)
        return any(self._uploads.path_of(record) is not None and not self._is_stored(record) for record in records)

    async def _abort_listed(self, bucket: Bucket) -> None:
        """Abort the uploads of lost machines and of earlier agents. A private node writes only streams."""
        is_private = self._uploads.context.fleet.cluster == PRIVATE_CLUSTER
        is_lister = self._uploads.live if is_private else self._is_lister()
        if is_lister and time.monotonic() >= self._listing_at:
            self._listing_at = time.monotonic() + LISTING_SECONDS
            prefix = bucket.location.key(STREAMS if is_private else "")
            await self._uploads.sending.run(abort_abandoned, bucket, prefix)
