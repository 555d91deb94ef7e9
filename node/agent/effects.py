"""Performs the I/O actions (effects) that the protocol core requests, and posts their results back as events.

`perform` runs on the event loop and returns at once; slow work runs in a task or a thread. The result event is posted
even if the work fails, because the core would otherwise wait forever.
"""

import asyncio
import time
from array import array
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from node.agent.maintenance import shared_root
from node.agent.transfers.snapshot_sync import SnapshotSyncDriver
from node.agent.verifier.holding import check_held
from node.capture.live.row_comparison import compare_rows
from node.replicas.live.replicas import Replicas
from protocol import effects as f
from protocol import events as e
from protocol.effects import Report
from protocol.errors import Reason
from protocol.fleet import WATCH_KIND
from protocol.gossip.rumors import pages
from protocol.messages import BUSY, Lacking, Prints, RowsMessage
from protocol.names import is_composite
from protocol.replication.path_rule import deleted_parents
from protocol.retention.collector.admission import dropped_numbers
from protocol.retention.collector.snapshots import Retired
from protocol.retention.versions.lineage import is_database
from protocol.streams.output import is_output
from protocol.values import Batch, ChunkRange, Digest, NodeId, Place, Record, Rows
from storage.blobstore.removal import remove_empty_folders
from storage.blobstore.trash import Dropped, TrashReason
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.context.context import AgentContext

PAGES_WAITING_MAX = 4_096  # fingerprint pages of 16 kB, eight million rows; dropped pages are compared later
RECORD_SECONDS_MAX = 1.0  # that a commit waits for the trash
UNLINKED_TOGETHER_MAX = 64  # parts; more would occupy one disk thread for long
REST_SECONDS_MAX = 0.5  # between two pages of a scan; a page takes about 10 ms
KEPT_REPORT_SECONDS = 60.0  # between warnings about originals that stay
REASON_CHARS_MAX = 400  # of an error sent to a peer; the wire format bounds the length


class EffectExecutor:
    """Performs the I/O actions (effects) that the protocol state machine requests."""

    def __init__(
        self,
        context: AgentContext,
        replicas: Replicas,
        tables: SnapshotSyncDriver,
        on_document: Callable[[str, str], None],
    ) -> None:
        self.context = context
        self.replicas = replicas
        self.tables = tables
        self.on_document = on_document
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._reservations: dict[tuple[NodeId, int], int] = {}  # (peer, transfer) → the blob store's number
        self._reservation = 0
        self._recording: set[asyncio.Task[None]] = set()  # each writes retired snapshots to the trash
        self._unlinks: deque[f.Unlink] = deque()  # of retired parts; each has a task that has not begun
        self._streaming: set[NodeId] = set()
        self._comparing = asyncio.Lock()
        self._lookup_thread = ThreadPoolExecutor(1, thread_name_prefix="retiring")  # the others may hang on the root
        self._pages_waiting = 0
        self._kept_report_due_seconds = 0.0
        self._rest_seconds = 0.0  # before the next page of a scan
        self._comparisons: WeakValueDictionary[NodeId, asyncio.Lock] = WeakValueDictionary()

    def stop(self) -> None:
        self._lookup_thread.shutdown(cancel_futures=True)
        for timer in self._timers.values():
            timer.cancel()

    def perform(self, effect: f.Effect) -> None:  # noqa: PLR0912, PLR0915 - one case per effect
        match effect:
            case f.Log() | f.Commit():
                self.context.committer.add(effect)
            case f.Send():
                self.context.sessions.send(effect.peer, effect.message)
            case f.Release():
                self._release(effect.records)
            case f.Answer():
                self.context.answer(effect)
            case f.Report():
                self._log_report(effect)
            case f.DocumentChanged():
                self.on_document(effect.folder, effect.name)
            case f.SetTimer():
                self._set_timer(effect)
            case f.Upload() | f.Abandon() | f.MeasureSends() | f.PauseSends() | f.Fetch() | f.Pull() | f.CutPull():
                self._transfer(effect)
            case f.Dial():
                self.context.sessions.dial(effect.peer, self.context.tunnel_routes.get(effect.peer, effect.address))
            case f.Hangup():
                self.context.sessions.hangup(effect.peer, effect.why)
            case f.Admit():
                self.context.sessions.admit(effect.peer, effect.instance, effect.refusal)
            case f.Exit():
                self.context.exit_report = effect
                self.context.exited.set()
            case f.Unreserve():
                self._unreserve(effect)
            case f.Discard():
                self.context.spawn(self.context.in_thread(self.context.blobstore.discard, effect.digests))
            case f.Reserve():
                self.context.spawn(self._reserve(effect))
            case f.Publish():
                self.context.spawn(self._publish(effect))
            case f.Unlink():
                self._start_unlink(effect)
            case f.Mark() | f.LookForMark() | f.ClaimFiles() | f.Index() | f.ListPrivate():
                shared_root.perform(self.context, effect)
            case f.CheckHeld():
                self.context.spawn(check_held(self.context, effect))
            case f.CheckFiles():
                self.context.spawn(self._check_files(effect))
            case f.CompareRows():
                self.context.spawn(compare_rows(self.context, effect, self._comparing))
            case f.ReadAgain():
                self.context.spawn(self._read_again(effect.digest))
            case f.StreamRows():
                self.context.spawn(self._stream_rows(effect))
            case f.StreamPrints():
                self.context.spawn(self._stream_prints(effect.peer))
            case f.ComparePrints():
                if self._pages_waiting < PAGES_WAITING_MAX:
                    self._pages_waiting += 1
                    page = replace(effect.prints, fingerprints=array("Q", effect.prints.fingerprints))
                    self.context.spawn(self._compare_prints(effect.peer, page))
            case f.ServeTable():
                self.tables.serve(effect)
            case f.TakeRows():
                self.tables.take(effect)
            case f.Scan():
                self.context.spawn(self._scan(effect))

    def _log_report(self, report: f.Report) -> None:
        self.context.report(report)
        if report.event == "revoked":
            self.context.spawn_persistent(self.context.load_revocations)

    def _transfer(self, effect: f.Effect) -> None:
        match effect:
            case f.Upload():
                self.context.transfers.upload(effect)
            case f.Abandon():
                self.context.transfers.cancel(effect.transfer, effect.why)
            case f.MeasureSends():
                self.context.post(self.context.transfers.measure(effect))
            case f.PauseSends():
                self.context.throttle.pause(effect)
            case f.Fetch():
                self.context.transfers.fetch(effect)
            case f.Pull():
                self.context.transfers.pulling.pull(effect)
            case f.CutPull():
                self.context.transfers.pulling.cut(effect.number)

    def _set_timer(self, effect: f.SetTimer) -> None:
        old = self._timers.pop(effect.token, None)
        if old is not None:
            old.cancel()
        delay = max(0, effect.at_ms - self.context.now_ms()) / 1000
        self._timers[effect.token] = self.context.loop.call_later(delay, self._timer, effect.token)

    def _timer(self, token: str) -> None:
        self._timers.pop(token, None)
        self.context.post(e.Timer(token))

    async def _reserve(self, effect: f.Reserve) -> None:
        self._reservation += 1
        number = self._reservations[effect.peer, effect.transfer] = self._reservation
        unlinking = [task for task in self.context.unlinking if not task.done()]
        try:
            missing, refused = await self._try_reserving(number, effect)
            if unlinking and any(refused):  # the sender has our retractions, and would delete more history
                await asyncio.wait(unlinking)
                missing, refused = await self._try_reserving(number, effect)
        except Exception as error:
            reason = self._reason("reserve disk space", error)
            missing, refused = ((),) * len(effect.parcels), (reason,) * len(effect.parcels)
        if self._reservations.get((effect.peer, effect.transfer)) != number:  # released in the meantime
            await self.context.in_thread(self.context.blobstore.unreserve, number)
        if effect.peer in self.context.core.guests.sessions:
            records, widened = [item.record for item in effect.parcels], self.context.bulk.possession.widened
            missing = tuple(widened(effect.peer, *pair) for pair in zip(records, missing, strict=True))
        if effect.peer != self.context.node:
            taken = [index for index, why in enumerate(refused) if not why]
            if taken:
                parcels = [effect.parcels[index] for index in taken]
                self.context.bulk.inbox.expect(
                    effect.peer, effect.transfer, parcels, [missing[index] for index in taken]
                )
        self.context.post(e.Reserved(effect.peer, effect.transfer, missing, refused))

    async def _try_reserving(
        self, number: int, effect: f.Reserve
    ) -> tuple[tuple[tuple[ChunkRange, ...], ...], tuple[str, ...]]:
        """Return the missing chunks and the refusals. A part that only a doubtful count excludes gets `BUSY`."""
        context = self.context
        held_bytes = context.held_bytes
        doubtful_bytes = context.overcounted_bytes
        answer = await context.in_thread(context.blobstore.reserve, number, effect.parcels, effect.only_copies)
        if context.core.ctx.routing.max_bytes is None:  # no other limit uses that count
            return answer.missing, answer.refused
        doubtful_bytes += abs(context.held_bytes - held_bytes)
        refused = list(answer.refused)
        for at, why in enumerate(refused):
            record = effect.parcels[at].record
            room_bytes = why.room_bytes if isinstance(why, Reason) and is_composite(record.name) else None
            if room_bytes is not None and room_bytes < record.size <= room_bytes + doubtful_bytes:
                refused[at] = BUSY
        return answer.missing, tuple(refused)

    def _unreserve(self, effect: f.Unreserve) -> None:
        number = self._reservations.pop((effect.peer, effect.transfer), None)
        if effect.peer != self.context.node:
            self.context.bulk.inbox.forget(effect.peer, effect.transfer)
        else:
            self.context.transfers.pulling.end(effect.transfer)
        if number is not None and not self.context.blobstore.space.release_at_once(number):
            self.context.spawn(self.context.in_thread(self.context.blobstore.unreserve, number))

    async def _publish(self, effect: f.Publish) -> None:
        try:
            items = await self.replicas.before_publication(effect.items)
            outcome = await self.context.in_thread(self.context.blobstore.publish, items)
        except Exception as error:
            reason = self._reason("publish", error)
            failed = tuple((item.record, reason) for item in effect.items)
            self.context.post(e.Published(effect.op, (), failed))
            return
        stored = [record for record, _ in outcome.done]
        await self.replicas.before_receipt(stored)
        self.context.post(e.Published(effect.op, outcome.done, outcome.failed, outcome.moved))
        self._refresh_databases(stored)

    def _refresh_databases(self, records: Iterable[Record]) -> None:
        """Update the plain files of the databases among these versions, whose content has arrived or was evicted."""
        for record in records:
            if is_database(record):
                for sharer in (record, *self.context.manifest.sharers(record.digest)):  # such as its kept copy
                    self.replicas.refresh_soon(sharer.name)

    def _uncount(self, effect: f.Unlink) -> None:
        """Subtract deleted replicas from this node's replica byte count; the next recount may be minutes away."""
        sizes = {place.digest: place.size for place in effect.places if place.digest in effect.replicas}
        recent = self.context.space.uncounted().intersection(sizes)
        counted_bytes = sum(size for digest, size in sizes.items() if digest not in recent)
        self.context.held_bytes = max(0, self.context.held_bytes - counted_bytes)
        self.context.unlinked_bytes += sum(sizes.values())
        self.context.space.counted(recent)

    async def record_retired(self, batches: list[Batch]) -> None:
        """Record snapshots in the trash before these batches drop their rows. A hung root delays one commit briefly."""
        trash = self.context.blobstore.trash
        catalog = self.context.manifest.thread_catalog
        dropped = dropped_numbers(batches)
        if not dropped:
            return

        def look_up() -> list[Retired]:
            return [each for epoch in dropped for each in trash.admission.retiring(catalog, epoch, dropped[epoch])]

        snapshots = await self.context.loop.run_in_executor(self._lookup_thread, look_up)
        if not snapshots:
            return
        task = asyncio.create_task(self.context.in_thread(trash.record, snapshots))
        task.add_done_callback(self._recording.discard)
        self._recording.add(task)
        if len(self._recording) == 1:
            await asyncio.wait([task], timeout=RECORD_SECONDS_MAX)

    def _release(self, records: tuple[Record, ...]) -> None:
        """Release WAL entries. Those of an unsent, retired snapshot may have the only copy of its listing."""
        context = self.context
        watched = (each for each in records if each.kind == WATCH_KIND and not is_output(each.name))
        retired = filter(context.core.streams.retirements.covers, watched)
        if logged := [each for each in retired if not context.manifest.places(each.digest)]:
            context.unlinking.add(context.spawn(self._trash_and_release(logged, records)))
        else:
            context.committer.release(records)

    async def _trash_and_release(self, logged: list[Record], records: tuple[Record, ...]) -> None:
        blobstore = self.context.blobstore
        for record in filter(blobstore.trash.admission.keeps, logged):
            await self.context.in_thread(blobstore.trash_logged, Dropped(record, TrashReason.PART))
        self.context.committer.release(records)

    def _start_unlink(self, effect: f.Unlink) -> None:
        """Join the parts and expired versions of one commit, so that they share thread switches and directory syncs."""
        context = self.context
        if effect.only_unused:
            context.spawn(self._delete_original(effect.places[0], effect.why))
        elif effect.why or not any(is_composite(each.name) or context.core.ctx.expired(each) for each in effect.trash):
            context.unlinking.add(context.spawn(self._unlink(effect)))
        elif self._unlinks and len(self._unlinks[-1].trash) < UNLINKED_TOGETHER_MAX:
            last = self._unlinks[-1]
            self._unlinks[-1] = f.Unlink(
                last.places + effect.places,
                last.trash + effect.trash,
                last.replicas + effect.replicas,
                borrowed=last.borrowed + effect.borrowed,
            )
        else:
            self._unlinks.append(effect)
            context.unlinking.add(context.spawn(self._unlink_joined()))

    async def _delete_original(self, place: Place, why: str) -> None:
        """Delete a user's file. A disk that allows no such deletion must not flood the log."""
        try:
            await self.context.in_thread(self.context.blobstore.originals.remove, place)
        except StoreError as error:
            now_seconds = time.monotonic()
            if now_seconds >= self._kept_report_due_seconds:
                self._kept_report_due_seconds = now_seconds + KEPT_REPORT_SECONDS
                self.context.report(Report("warning", "not_removed", str(error)))
        else:
            self.context.post(e.Withdrawn(place, why))

    async def _unlink_joined(self) -> None:
        await self._unlink(self._unlinks.popleft())

    async def _unlink(self, effect: f.Unlink) -> None:
        if self._recording:
            await asyncio.wait(self._recording)
        dropped = [Dropped.of(record, self.context.manifest.versions(record.name)) for record in effect.trash]
        if effect.replicas:
            self._uncount(effect)
        places = await self.replicas.files_to_unlink(effect.trash, effect.places)
        for message in await self.context.in_thread(self.context.blobstore.unlink, places, dropped, effect.borrowed):
            self.context.report(Report("warning", "not_removed", message))
        if effect.why:
            await self.context.in_thread(self.context.blobstore.revalidator.stop_readers, places)
        named = [place for place in places if effect.why or not place.private]
        if not named:
            return
        paths = (place.path for place in places if not place.private)
        if parents := [parent for path in paths for parent in deleted_parents(self.context.core.ctx, path)]:
            await self.context.in_thread(remove_empty_folders, self.context.store.root, parents)
        for place in await self.context.in_thread(self.context.blobstore.missing, named):
            self.context.post(e.Withdrawn(place, effect.why or "it was removed with the last version that needed it"))
            self._refresh_databases(self.context.manifest.sharers(place.digest))

    async def _check_files(self, effect: f.CheckFiles) -> None:
        context = self.context
        try:
            await context.ingestor.missing.check(list(effect.places))
            await context.in_thread(context.blobstore.revalidator.withdraw_replaced, effect.places)
        finally:
            context.post(e.FilesChecked(effect.versions))

    async def _read_again(self, digest: Digest) -> None:
        for place in self.context.manifest.places(digest):
            await asyncio.to_thread(self.context.blobstore.verify, place)

    async def _stream_rows(self, effect: f.StreamRows) -> None:
        """Send manifest rows as fast as the peer reads them. A peer gets at most one full stream at a time."""
        manifest = self.context.manifest
        if effect.only is not None:
            await self._send_found(effect, manifest.set_diff.rows_of(effect.only))
        elif effect.peer not in self._streaming:
            self._streaming.add(effect.peer)
            try:
                await self._send_found(effect, manifest.rows_pages())
            finally:
                self._streaming.discard(effect.peer)

    async def _send_found(self, effect: f.StreamRows, found: AsyncIterator[Rows]) -> None:
        async for rows in found:
            if not await self._send_rows(effect.peer, rows, effect.backlog):
                return

    async def _send_rows(self, peer: NodeId, rows: Rows, backlog: bool) -> bool:
        """Send manifest rows to a peer in pages. Returns False if the connection has closed."""
        for page in pages(rows):
            if not await self.context.sessions.send_waiting(peer, RowsMessage(page, backlog)):
                return False
        return True

    async def _stream_prints(self, peer: NodeId) -> None:
        async for page in self.context.manifest.set_diff.fingerprint_pages():
            if not await self.context.sessions.send_waiting(peer, page):
                return

    async def _compare_prints(self, peer: NodeId, prints: Prints) -> None:
        """Compare a page of a peer's row hashes with the local manifest, and exchange the missing rows.

        Pages are handled one at a time per peer, because the missing rows of all pages may be the whole manifest.
        """
        async with self._comparisons.setdefault(peer, asyncio.Lock()):
            self._pages_waiting -= 1
            if peer not in self.context.core.members.sessions:
                return
            rows, lacking = await self.context.manifest.set_diff.compare(prints)
            if rows and not await self._send_rows(peer, rows, backlog=True):
                return
            if lacking:
                await self.context.sessions.send_waiting(peer, Lacking(lacking, backlog=True))

    async def _scan(self, effect: f.Scan) -> None:
        if effect.unhurried:  # leave half of the time to other work, however many records there are
            await asyncio.sleep(self._rest_seconds)
        begun = time.monotonic()
        manifest = self.context.manifest
        omitted = 0
        try:
            if effect.alike_before:
                page, last, omitted = await manifest.scan_distinct(effect.after, effect.limit, effect.alike_before)
            else:
                page, last = await manifest.scan(effect.after, effect.limit)
        except Exception as error:
            self._reason("read the manifest", error)
            page, last = (), True
        self.context.post(e.Scanned(effect.op, tuple(page), last, omitted))
        self._rest_seconds = min(time.monotonic() - begun, REST_SECONDS_MAX)

    def _reason(self, doing: str, problem: Exception) -> str:
        """Return an error message for a peer or the log. An unexpected exception is also reported as a fault."""
        if not isinstance(problem, StoreError | OSError):
            self.context.report(Report("error", "fault", f"failed to {doing}: {type(problem).__name__}: {problem}"))
        return f"{problem}"[:REASON_CHARS_MAX] or f"failed to {doing}"
