"""Group commit: the durable effects of any number of events become one WAL sync and one manifest transaction.

`Log` and `Commit` effects are only queued. One task takes the queue, appends and syncs the WAL entries in a thread,
applies the batches in one transaction, and posts `Durable(upto)`. Effects that arrive meanwhile form the next group, so
a slower disk gets larger groups. The WAL is written first: this node's manifest rows never exist without their entries.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Executor
from contextlib import suppress

from node.base.host.tasks import run_in
from node.context.wal_index import PendingEntries
from node.ingest.root.gathering import TOGETHER_MAX
from node.ingest.root.ingestor import TOGETHER_BYTES, WORKERS
from protocol.effects import INLINE_BYTES_MAX, Commit, Entry, Inline, Log, Report
from protocol.events import Durable, DurableFailed, Event
from protocol.values import Batch, Record
from storage.manifest.manifest import Manifest
from storage.wal.entries import encode_entry
from storage.wal.log import Wal

PROMISED = WORKERS * TOGETHER_MAX + 6  # entries of ingests and puts that passed `space` and are not queued yet
PROMISED_BYTES = WORKERS * TOGETHER_BYTES + 6 * INLINE_BYTES_MAX
RECORD_BYTES = 512  # per entry, without content; a 100-character name needs 300, and PROMISED covers longer ones
ASKED_AGAIN_SECONDS = 2.0  # a waiting writer polls five times a second; after this long, no writer is waiting
ROWS_UNDER_WAY_MAX = 5_000  # a quarter of a second of SQLite; above it, the agent stops reading from peers
SETTLE_SECONDS = 0.25  # a hung disk delays the exit by this much, which a shutdown has reserved
POLL_SECONDS = 0.005  # between checks whether a group is committed; about the duration of one
GROUP_MAX = 2_000  # effects per group: a few ms of SQLite, so that the first one does not wait too long


class GroupCommitter:
    """Batches all writes to the write-ahead log and the manifest, so that many share one disk sync."""

    def __init__(
        self,
        wal: Wal,
        pending: PendingEntries,
        manifest: Manifest,
        writer: Executor,
        post: Callable[[Event], None],
        report: Callable[[Report], None],
        prepare: Callable[[list[Batch]], Awaitable[None]],
        describe: Callable[[list[Batch]], Awaitable[None]],
        on_committed: Callable[[list[Batch]], None],
    ) -> None:
        self.wal = wal
        self.pending = pending
        self.manifest = manifest
        self.post = post
        self.report = report
        self.prepare = prepare  # called before the manifest changes
        self.describe = describe  # called before `Durable`; it never raises
        self.on_committed = on_committed  # called after the core's `Durable`
        self._writer = writer
        self._queue: list[Log | Commit] = []
        self._added = self._ended = 0  # counts of effects
        self._released: list[int] = []
        self._under_way = self._under_way_bytes = 0  # WAL entries that are queued or being written
        self._rows = 0  # manifest rows that are queued or being written
        self._short = False  # `space` returned False, so the WAL is compacted even if nothing is queued
        self._refused_at = self._waiting_since = float("-inf")
        self._wake = asyncio.Event()
        self.groups = 0
        self.effects = 0

    def add(self, effect: Log | Commit) -> None:
        self._queue.append(effect)
        self._added += 1
        if isinstance(effect, Log):
            self._under_way += 1
            self._under_way_bytes += _entry_bytes(effect.entry)
        else:
            self._rows += _row_count(effect.batch)
        self._wake.set()

    async def committed(self) -> None:
        """Wait until all writes queued so far are on disk or have failed."""
        added = self._added
        while self._ended < added:  # noqa: ASYNC110 - rarely used; an event would slow every group
            await asyncio.sleep(POLL_SECONDS)

    async def settle(self) -> None:
        """Before a stop, wait briefly until no write is under way.

        A cancelled commit may be missing from the root's catalog. The next start would report its dropped files.
        """
        until = time.monotonic() + SETTLE_SECONDS
        while self._ended < self._added and time.monotonic() < until:  # noqa: ASYNC110 - as in `committed`
            await asyncio.sleep(POLL_SECONDS)

    def behind(self) -> bool:
        """Whether so many rows are waiting for the disk that the agent should stop reading more from peers."""
        return self._rows > ROWS_UNDER_WAY_MAX

    def space(self) -> bool:
        """Whether the WAL has space for one more entry of any size, in addition to those already queued.

        Writers poll this before they accept data, so a full WAL causes back-pressure and not a disk error. A negative
        result triggers compaction, which nothing else would do while all writers wait.
        """
        if self._fits():
            return True
        now = time.monotonic()
        if now - self._refused_at > ASKED_AGAIN_SECONDS:
            self._waiting_since = now
        self._refused_at = now
        self._short = True
        self._wake.set()
        return False

    def waits_seconds(self) -> float:
        """Return how long writers have been waiting for WAL space, or 0 if none is waiting."""
        now = time.monotonic()
        return now - self._waiting_since if now - self._refused_at <= ASKED_AGAIN_SECONDS else 0.0

    def _fits(self) -> bool:
        others, others_bytes = self._under_way + PROMISED, self._under_way_bytes + PROMISED_BYTES
        return self.wal.space(INLINE_BYTES_MAX, others, others_bytes)

    def release(self, records: Iterable[Record]) -> None:
        """Mark the WAL entries of these records as no longer needed.

        The next commit writes this before the manifest rows that cause the agent's copies of the files to be deleted.
        Otherwise a restart could find an entry without its bytes, and report a loss.
        """
        self._released += self.pending.forget(records)
        self._wake.set()

    async def run(self) -> None:
        """Commit queued writes in batches until cancelled. Writes still queued then were never acknowledged."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._queue or self._released or self._short:
                await self._commit_group()

    async def _commit_group(self) -> None:
        group, self._queue = self._queue[:GROUP_MAX], self._queue[GROUP_MAX:]
        released, self._released = self._released, []
        short, self._short = self._short, False
        logs = [effect for effect in group if isinstance(effect, Log)]
        batches = [effect.batch for effect in group if isinstance(effect, Commit) and effect.batch]
        ids: list[int] = []
        refused: tuple[str, ...] = ()
        try:
            if logs or released or short:
                ids = await run_in(self._writer, self._write_logs, logs, released)
            if batches:
                await self.prepare(batches)
                refused = (await self.manifest.apply(batches)).quarantined
                await self.describe(batches)
        except Exception as error:  # nothing of this group is durable; continue with the next group
            self._fail(group, logs, ids, error)
            return
        finally:
            self._ended += len(group)
            self._under_way -= len(logs)
            self._under_way_bytes -= sum(_entry_bytes(effect.entry) for effect in logs)
            self._rows -= sum(map(_row_count, batches))
        self.groups += 1
        self.effects += len(group)
        for message in refused:
            self.report(Report("error", "row_quarantined", message))
        if group:
            self.post(Durable(group[-1].seq, refused=bool(refused)))
            self.on_committed(batches)

    def _write_logs(self, logs: list[Log], released: list[int]) -> list[int]:
        """Release entries to free space, then append and sync the new ones. Runs in the writer thread."""
        self._release_and_compact(released)
        ids: list[int] = []
        if logs:
            ids = self.wal.append([encode_entry(effect.entry) for effect in logs])
            self.wal.sync()
            for effect, entry_id in zip(logs, ids, strict=True):
                self.pending.add(effect.entry, entry_id)
        return ids

    def _release_and_compact(self, released: list[int]) -> None:
        """Free unneeded WAL entries and compact the WAL. Errors are harmless and ignored; the next sync retries."""
        with suppress(OSError):
            if released:
                self.wal.release(released)
            more = self.wal.compact()
            while more and not self._fits():
                more = self.wal.compact()

    def _fail(self, group: list[Log | Commit], logs: list[Log], ids: list[int], problem: Exception) -> None:
        """Report a failed batch of writes. It was never acknowledged, so its WAL entries are discarded."""
        if ids:
            self.release([effect.entry.record for effect in logs])
        if group:
            self.post(DurableFailed(group[0].seq, group[-1].seq, str(problem)))


def _entry_bytes(entry: Entry) -> int:
    return RECORD_BYTES + (len(entry.source.content) if isinstance(entry.source, Inline) else 0)


def _row_count(batch: Batch) -> int:
    return len(batch.rows.records) + len(batch.rows.holdings) + len(batch.rows.members)
