"""The final bucket uploads during a graceful shutdown.

Sending to peers has priority, because a peer can upload later. A version that no peer accepts is uploaded to every
matching bucket, regardless of schedule. If the machine will be destroyed, continuous backups are flushed too.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from node.backup.buckets import POLL_SECONDS, Buckets
from protocol.effects import Exit, Report
from protocol.names import RESERVED_KIND, called
from protocol.values import Record, RecordKey

if TYPE_CHECKING:
    from node.backup.backlog import Item
    from node.backup.uploads import Uploads
    from node.context.context import AgentContext

# smaller versions are uploaded while they are sent to peers, since they cost little bandwidth
BESIDE_BYTES_MAX = 1 << 20
QUICK_SECONDS, SCAN_SHARE = 0.01, 5  # a scan of the backlog that takes longer is limited to a fifth of the time
PLAIN_MARGIN_SECONDS = 1.0  # optional uploads end this long before the deadline
MARKER_SECONDS_MAX = 20.0  # for removal markers, which get at most half of the remaining time
NAMED_MAX = 1_000  # missing versions that are logged by name


class FinalUploads:
    """Uploads under-replicated artifacts to the backup buckets, if there are any, while the agent shuts down."""

    def __init__(self, context: AgentContext, buckets: Buckets) -> None:
        self._context, self._buckets = context, buckets
        self._asked: set[tuple[str, RecordKey]] = set()
        self._stack = ExitStack()
        self._samples: list[tuple[Uploads, Item]] = []
        self._at_risk: tuple[float, list[Record]] = (0.0, [])  # cache: expiry time and records

    def at_risk(self) -> list[Record]:
        """Return the versions ingested here that are neither durable in the cluster nor in a bucket."""
        began, (fresh_until, known) = time.monotonic(), self._at_risk
        if began >= fresh_until:
            known = [d.record for d in self._context.core.backlog.own_open() if not self._buckets.having(d.record)]
            spent = time.monotonic() - began
            self._at_risk = began + spent * SCAN_SHARE * (spent > QUICK_SECONDS), known
        return known

    @contextmanager
    def expediting(self, machine_goes: bool) -> Iterator[None]:
        """Upload under-replicated versions immediately while the context is active."""
        task = asyncio.create_task(self._hurry(machine_goes))
        with self._stack:
            self._recheck_samples()
            self._request_markers(machine_goes)
            try:
                yield
            finally:
                task.cancel()

    async def finish(self, until: float, machine_goes: bool) -> None:
        """Wait for the uploads until the loop time `until`, then log the versions that are still missing.

        An unreachable bucket is waited for only if data would otherwise be lost.
        """
        backlog = self._context.core.backlog

        def is_worth_waiting(uploads: Uploads, record: Record) -> bool:
            may_recover = not uploads.availability.refuses
            return not uploads.trouble or (machine_goes and may_recover and record.key in backlog.open)

        def is_sampling() -> bool:
            return any(not (item.url or item.replaced or uploads.trouble) for uploads, item in self._samples)

        await self._buckets.recorded(until - self._context.loop.time())
        await self._wait_while(is_sampling, until)
        self._at_risk = (0.0, [])
        await self._wait_while(lambda: any(is_worth_waiting(*each) for each in self._unreplicated(machine_goes)), until)
        self._at_risk = (0.0, [])
        for uploads, record in self._unreplicated(True)[:NAMED_MAX]:
            if uploads.live or record.key in backlog.open:
                self._log_missing(uploads, record)
        await self._await_markers(until, machine_goes)
        if backlog.is_alone and machine_goes and not any(each.trouble for each in self._buckets.each.values()):
            # no other node will; the snapshots themselves are in the bucket, so a failure loses nothing
            await self._buckets.store_plain_files(self._context.core.streams.names(), until - PLAIN_MARGIN_SECONDS)

    def without_backed_up(self, result: Exit) -> Exit:
        """Remove the versions that a bucket holds from the shutdown result's list of under-replicated versions."""
        saved = {record.key for record in result.unsafe if self._buckets.having(record)}
        if not saved:
            return result
        text = f"{len(saved)} artifacts are not durable in the cluster, but are verified in a bucket"
        self._context.report(Report("info", "external_saved", text))
        return replace(result, unsafe=tuple(r for r in result.unsafe if r.key not in saved), farewell=None)

    def _recheck_samples(self) -> None:
        """Spot-check one cached "already uploaded" entry per bucket. A missing object clears that bucket's cache."""
        for uploads in self._buckets.each.values():
            relied = filter(uploads.has, (pending.record for pending in self._context.core.backlog.own_open()))
            first = islice(filter(uploads.is_newest, relied), 1)
            self._samples += [(uploads, item) for item in self._stack.enter_context(uploads.asking(first))]

    def _request_markers(self, machine_goes: bool) -> list[tuple[Uploads, Item]]:
        """Have this node's holds, leases and removal markers stored, because the next `adopt` needs them."""
        if not (machine_goes or self._context.core.backlog.is_alone):
            return []
        live = (uploads for uploads in self._buckets.each.values() if uploads.live)
        return [(u, item) for u in live for item in self._stack.enter_context(u.asking(u.streams.own_unsent()))]

    async def _await_markers(self, until: float, machine_goes: bool) -> None:
        """Wait briefly, and not after a failure: a missing marker loses no data.

        The markers are requested again, to include deletions during the flush and to retry those that failed early.
        """
        markers, now = self._request_markers(machine_goes), self._context.loop.time
        until = now() + min(MARKER_SECONDS_MAX, (until - now()) / 2)
        await self._wait_while(lambda: any(not (item.url or item.failures or u.trouble) for u, item in markers), until)

    async def _wait_while(self, condition: Callable[[], bool], until: float) -> None:
        while condition() and self._context.loop.time() < until:  # noqa: ASYNC110 - no event covers all uploads
            await asyncio.sleep(POLL_SECONDS)

    async def _hurry(self, machine_goes: bool) -> None:
        backlog = self._context.core.backlog
        while self._buckets.each:
            for uploads, record in sorted(self._unreplicated(machine_goes), key=lambda each: each[1].size):
                pending = backlog.open.get(record.key)
                peers_take_it = pending is not None and pending.asked and not pending.receipts
                if (uploads.key, record.key) in self._asked or (peers_take_it and record.size > BESIDE_BYTES_MAX):
                    continue
                self._asked.add((uploads.key, record.key))
                self._stack.enter_context(uploads.asking([record]))
            await asyncio.sleep(4 * POLL_SECONDS)

    def _unreplicated(self, all_live: bool) -> list[tuple[Uploads, Record]]:
        at_risk = self.at_risk() if self._buckets.each else []
        unreplicated = []
        for uploads in self._buckets.each.values():
            records = {r.key: r for r in at_risk if uploads.path_of(r) is not None and self._is_current(uploads, r)}
            if all_live and uploads.live:
                queued = (item.record for item in uploads.backlog.items.values() if item.record.kind != RESERVED_KIND)
                records |= {record.key: record for record in queued if record.origin == self._context.node}
            unreplicated += [(uploads, record) for record in records.values()]
        return unreplicated

    def _is_current(self, uploads: Uploads, record: Record) -> bool:
        """Return False if the version was queued for upload and has left the queue, for example when superseded."""
        return (uploads.key, record.key) not in self._asked or record.key in uploads.backlog.items

    def _log_missing(self, uploads: Uploads, record: Record) -> None:
        holders = {holding.node for holding in self._context.manifest.holdings(record.digest)} - {self._context.node}
        others = [node for node in uploads.uploader_set.uploaders_of(record) if node != self._context.node]
        item: Item | None = uploads.backlog.items.get(record.key)
        why = uploads.why_not(item) if item else uploads.trouble or "the shutdown ran out of time"
        then = f"; {others[0]} will upload it" if others and holders else ""
        text = f"{called(record.name)} ({record.size} bytes) is not in {uploads.storage.url}: {why}{then}"
        self._context.report(Report("warning" if then else "error", "not_outside", text))
