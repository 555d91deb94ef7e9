"""Periodically scans the store for copies that the manifest does not list, and reports them to the core.

A node that lost its manifest receives the records from its peers only after it has started. A scan that found files
without a record is therefore repeated when the manifest changes.
"""

import asyncio
import time
from collections.abc import Iterator

from node.base.files.budget import FREE_ROWS
from node.ingest.root.context import IngestContext
from protocol.effects import Report
from protocol.events import Published, Withdrawn
from protocol.names import is_folder_path
from protocol.transfers.publication import FOUND
from protocol.values import Place
from storage.blobstore.inventory import UNRECORDED_SECONDS, Copy, Inventory
from storage.manifest.file import REBUILT

POLL_SECONDS = 1.0  # between checks whether a scan is due
REST_FACTOR = 20  # a scan that finds nothing is followed by a rest of this many times its duration
INTERVAL_SECONDS = 3600.0  # between scans of a store whose files are all known
RETRY_SECONDS = 60.0  # after the manifest could not be read
KNOWN_PER_PAUSE = 5  # files that the manifest lists, in a scan that has found nothing else
PAUSE_SECONDS = 0.5  # a stop waits this long
BATCH_MAX = 500  # copies in one commit
BATCH_SECONDS = 1.0  # a batch is reported after this time, even if it is not full


class _Stopped(Exception):
    """The agent is stopping."""


class InventoryTask:
    """A background task that repeatedly scans the store for copies that the manifest does not list."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        blobstore = ingestor.blobstore
        self._inventory = Inventory(
            blobstore.trees,
            blobstore.revalidator.links,
            ingestor.manifest.thread_catalog,
            self._is_watched,
            self._check_stopping,
            ingestor.live.is_replica,
            self._on_known,
        )
        self._started = time.monotonic()
        self._known = 0  # files that the running scan has passed
        self._is_recovering = False  # this scan or the last one has found a copy

    async def run(self) -> None:
        while True:
            began, rows = time.monotonic(), self._ingestor.manifest.sketch().fold()
            try:
                found = await self._scan()
            except Exception as error:  # nothing else would notice that this task has ended
                why = f"scanning the store for unrecorded copies failed and will be retried: {error!r}"
                self._ingestor.report(Report("warning", "tried_again", why))
                await asyncio.sleep(RETRY_SECONDS)
                continue
            rest_seconds = min(INTERVAL_SECONDS, REST_FACTOR * (time.monotonic() - began))
            await self._wait(rows, 0.0 if found else rest_seconds)

    async def _wait(self, rows: tuple[int, int], rest_seconds: float) -> None:
        """Wait until the next scan is due. `rows` is the count and checksum of the manifest before the last scan."""
        began = time.monotonic()
        if not self._inventory.unknown:
            await asyncio.sleep(INTERVAL_SECONDS)
            return
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now, waited_seconds = self._ingestor.manifest.sketch().fold(), time.monotonic() - began
            rested = waited_seconds >= rest_seconds and (now != rows or waited_seconds >= INTERVAL_SECONDS)
            if rested or now[0] > 2 * rows[0]:
                return

    async def _scan(self) -> int:
        ingestor, manifest = self._ingestor, self._ingestor.manifest
        kinds = {kind.name: kind.namespace == "node" for kind in ingestor.fleet().kinds}
        is_new = manifest.boot == 1 and time.monotonic() - self._started < UNRECORDED_SECONDS
        copies = self._inventory.scan(kinds, keep_unrecorded=is_new or bool(manifest.fact(REBUILT)))
        count = self._known = 0
        while batch := await asyncio.to_thread(_next_batch, map(self._on_found, copies)):
            ingestor.post(Published(FOUND, tuple(batch)))
            ingestor.spawn(self._withdraw_if_removed([place for _, place in batch]))
            count += len(batch)
        self._is_recovering = count > 0
        if is_new and self._inventory.unknown_private and not manifest.fact(REBUILT):
            await manifest.set_fact(REBUILT, "1")  # the manifest was deleted: the next start must keep listings
        if count:
            ingestor.report(Report("info", "copies_found", f"found {count} copies that the manifest did not list"))
        return count

    async def _withdraw_if_removed(self, places: list[Place]) -> None:
        """Unregister found copies that were deleted moments later: a scan can see a file that is being removed."""
        await asyncio.sleep(POLL_SECONDS)
        for place in await asyncio.to_thread(self._ingestor.blobstore.missing, places):
            self._ingestor.post(Withdrawn(place, f"{place.path} was removed"))

    def _is_watched(self, path: str) -> bool:
        watcher = self._ingestor.started_watcher
        if checkpoint := watcher.matcher.around(path.removesuffix("/")):
            return bool(watcher.matcher.found.get(checkpoint))
        return not is_folder_path(path) and any(
            watcher.watches(path, kind.name) for kind in self._ingestor.fleet().kinds
        )

    def _on_found(self, copy: Copy) -> Copy:
        self._is_recovering = True
        return copy

    def _on_known(self) -> None:
        """Slow down a scan that only confirms the manifest. Runs in a thread."""
        self._known += 1
        if self._known > FREE_ROWS and not self._is_recovering and self._known % KNOWN_PER_PAUSE == 0:
            time.sleep(PAUSE_SECONDS)

    def _check_stopping(self, _read_bytes: int) -> None:
        if self._ingestor.stopping:
            raise _Stopped


def _next_batch(copies: Iterator[Copy]) -> list[Copy]:
    batch: list[Copy] = []
    deadline = time.monotonic() + BATCH_SECONDS
    try:
        for copy in copies:
            batch.append(copy)
            if len(batch) == BATCH_MAX or time.monotonic() > deadline:
                break
    except _Stopped:
        return []
    return batch
