"""Loads the listing of the snapshot that a watch continues, so that unchanged files need not be read again."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import closing

from node.capture.watch.registry import Registration
from node.capture.watch.threads import in_thread
from node.context.context import DISK_ERRORS, AgentContext
from protocol.chunks import digest_of
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary
from protocol.values import Digest, Record
from storage.blobstore.blobs import whole
from storage.snapshots.entries import InvalidSnapshotError
from storage.snapshots.index import parse_index
from storage.snapshots.listing import Listing

LOAD_SECONDS = 60.0  # to fetch one piece of the listing; after that the watch reads the whole directory


async def load_listing(context: AgentContext, registration: Registration, head: Record | None) -> Listing:
    """Return the listing of the snapshot `head`, or an empty one if there is none or it is unavailable.

    The listing is marked as changed if the watch must commit a snapshot even though no file has changed. With its
    stamps, a restarted watch reads only the files that have changed.
    """
    listing = Listing()
    records = context.core.streams.whole(head) if head else None
    if records is not None:
        try:
            listing = await in_thread(read_listing, context, records)
        except (SporeError, TimeoutError, *DISK_ERRORS) as error:
            why = f"is read completely, because its last snapshot is unavailable: {error}"
            context.report(Report("warning", "watch_stalled", f"{registration.path} {why}"))
    listing.changed = head is not None and not _represents_directory(context, registration, head)
    return listing


def _represents_directory(context: AgentContext, registration: Registration, head: Record) -> bool:
    """Whether the snapshot that a watch continues is enough for as long as the directory is unchanged.

    That holds for the watch's own snapshot, and for the newest snapshot of a run that an attempt continues.
    """
    if Summary.of(head).watch == registration.id:
        return True
    return registration.is_attempt and snapshots_of(context.core.streams, registration.name)[:1] == [head]


def read_listing(context: AgentContext, records: Sequence[Record]) -> Listing:
    """Build a listing from the records of a snapshot, the last of which is its index. Runs in a thread."""
    by_digest = {record.digest: record for record in records}
    index = parse_index(_read_verified(context, by_digest, records[-1].digest))
    return Listing.load(index, lambda page: _read_verified(context, by_digest, page.digest))


def _read_verified(context: AgentContext, records: Mapping[Digest, Record], digest: Digest) -> bytes:
    """Return an index or a page, fetching it if this node lacks it. Raises InvalidSnapshotError. Runs in a thread.

    The content is checked against its digest, because the watch trusts the listing and does not read the files that it
    shows as unchanged.
    """
    record = records.get(digest)
    if record is None:
        raise InvalidSnapshotError("its index refers to an unknown part")
    blob = context.blobstore.open_blob(digest)
    if blob is None:
        fetch = asyncio.wait_for(context.want(record), LOAD_SECONDS)
        why = asyncio.run_coroutine_threadsafe(fetch, context.loop).result()
        blob = context.blobstore.open_stored_or_staged(record)
        if blob is None:
            raise InvalidSnapshotError(why or "a part was removed before it was read")
    with closing(blob):
        content = whole(blob)
    if digest_of(content)[0] != digest:
        raise InvalidSnapshotError("a part is damaged")
    return content
