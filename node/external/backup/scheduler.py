"""Runs scheduled backups and reports their status.

`protocol.placement.backup` chooses the node. `ssh_copy` copies over SSH, and `uploads` to a bucket.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from node.capture.context.polling import next_poll
from node.config.cron import last_due, next_due
from node.external.backup.buckets import Buckets, bring
from node.external.backup.ssh_copy import Item, Outcome, SshBackup
from node.external.backup.uploaders import eligible_nodes, price_of
from node.peers.content.client import Job
from node.peers.content.stream import StreamBrokenError, reason_for
from node.peers.transports.ssh import reach
from node.peers.transports.subprocesses import ProgramFailedError, lacking
from node.reader.backups.ssh_index import remote_name
from protocol import events as e
from protocol.composites import EPOCH_RECORDS_MAX, RETIRED, is_index, retired_epoch
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import LIVE, RESERVED_KIND, ExternalStorage, Host
from protocol.names import called, is_composite, is_folder
from protocol.placement.backup import DONE, FAILED, RUNNING, Attempt, attempt_of, key_of, record_name, runner
from protocol.retention import backup_retention, erasure
from protocol.values import NodeId, Record, RecordKey, State
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import BackupAttempt, BackupStatus, BucketStatus
    from node.capture.context.context import AgentContext
    from node.external.backup.uploads import Uploads

POLL_SECONDS = 5.0  # between checks for a due backup; schedules have a resolution of minutes
SETTLED_INTERVALS = 2  # gossip intervals after startup until the other nodes' attempts are known
PUBLISH_SECONDS = 60.0  # between progress records of a running attempt
PAGE = 1_000
CONFIG_CHANGED = Reason(Code.CANCELLED, "the backup was cancelled because its entry in the hosts file has changed")
EGRESS_SHARE = 2  # a backup uses at most half of this node's egress limit


class BackupScheduler:
    def __init__(self, context: AgentContext) -> None:
        self.context = context
        self.job: Job | None = None
        self.buckets = Buckets(context)
        self._to_retry: set[ExternalStorage] = set()

    def retry_failed(self) -> None:
        """Repeat the backups that have failed on every node, instead of waiting for their next scheduled time."""
        self._to_retry = set(self.storages)

    @property
    def storages(self) -> tuple[ExternalStorage, ...]:
        return self.context.fleet.routing_for(self.context.node).allowed_external_storage

    async def copy_outside(self) -> None:
        while True:
            await next_poll(POLL_SECONDS)
            for storage in self.storages:
                if storage.schedule != LIVE:
                    await self._run_if_due(storage)

    async def _run_if_due(self, storage: ExternalStorage) -> None:
        settled_seconds = SETTLED_INTERVALS * self.context.fleet.routing.gossip_interval_seconds
        if time.monotonic() - self.context.started < settled_seconds:
            return
        occurrence = last_due(storage.schedule, time.time())
        node = self.runner(storage, occurrence)
        if node is None and storage in self._to_retry:
            states = {each.node: each.state for each in self.attempts(storage) if each.occurrence == occurrence}
            if self.context.node in states and DONE not in states.values():
                node = self.context.node
        self._to_retry.discard(storage)
        if node == self.context.node:
            await self._run(storage, occurrence)

    def runner(self, storage: ExternalStorage, occurrence: int) -> NodeId | None:
        eligible, uploads = self.eligible(storage), self.buckets.each.get(storage)
        prices = {node: price_of(self.context, node, uploads.sending.site) for node in eligible} if uploads else {}
        return runner(key_of(storage), occurrence, int(time.time()), eligible, self.attempts(storage), prices)

    def eligible(self, storage: ExternalStorage) -> list[NodeId]:
        return eligible_nodes(self.context, storage)

    def attempts(self, storage: ExternalStorage) -> list[Attempt]:
        """Return the status of the latest backup run from each node that may run this backup."""
        names = [record_name(key_of(storage), node) for node in self.eligible(storage)]
        newest = [versions[0] for name in names if (versions := self.context.manifest.versions(name))]
        return [attempt for record in newest if (attempt := attempt_of(record)) is not None]

    async def _run(self, storage: ExternalStorage, occurrence: int) -> None:
        self.context.report(Report("info", "external_started", f"backup to {storage.name} started"))
        outcome, left = Outcome(), 0
        await self._publish(storage, Attempt(self.context.node, occurrence, RUNNING, int(time.time())))
        publisher = asyncio.create_task(self._publish_progress(storage, occurrence, outcome))
        try:
            why, left = await self._copy_all(storage, outcome)
        finally:
            publisher.cancel()
            if self.job is not None:
                self.job.cancel("the backup has ended")  # stops a thread that is still running at shutdown
            self.job = None
        if outcome.failed and not why:
            advice = "check that its holders are up, and that this node is below its disk cap"
            why = Reason(Code.TRANSFER_FAILED, f"{outcome.failed[0]} could not be copied; {advice}")
        state = FAILED if why else DONE
        totals = outcome.files, outcome.size_bytes, left
        await self._publish(storage, Attempt(self.context.node, occurrence, state, int(time.time()), *totals, why))
        text = f"backup to {storage.name}: {outcome.files} files sent and verified, {left} left{'; ' * bool(why)}{why}"
        if why:
            self.context.report(Report("error", "external_failed", text))
        else:
            self.context.report(Report("info", "external_done", text))

    async def _copy_all(self, storage: ExternalStorage, outcome: Outcome) -> tuple[Reason, int]:
        """Run one backup. Return why it ended early (or ""), and the number of artifacts that were not sent.

        `outcome.failed` gets those of them that make the backup incomplete, so that the next node tries them.
        """
        if storage.url:
            uploads = self.buckets.each.get(storage)
            return await self._copy_to_bucket(uploads, outcome) if uploads else (CONFIG_CHANGED, 0)
        if why := lacking("rsync", "ssh"):
            return why, 0
        self.job = job = Job()
        limit = self.context.core.ctx.egress_bytes_per_second
        try:
            ssh = reach(Host(storage.host, f"{storage.host}:22", ssh=storage.ssh), self.context.directory)
            copy = await asyncio.to_thread(SshBackup, ssh, storage.path, job, limit // EGRESS_SHARE if limit else None)
            try:
                return NO_REASON, await self._copy_over_ssh(copy, storage.versions, outcome)
            finally:
                await asyncio.to_thread(copy.close)
        except (ProgramFailedError, StreamBrokenError, StoreError, OSError, ValueError) as error:
            return reason_for(error), 0

    async def _copy_over_ssh(self, copy: SshBackup, versions: int | None, outcome: Outcome) -> int:
        """Bring an SSH host up to date, and keep up to `versions` of each name there. Return the failure count."""
        erasures = self.context.core.ctx.catalog.below(erasure.ERASED, EPOCH_RECORDS_MAX)
        notes = await asyncio.to_thread(copy.notes, set(map(erasure.name_in, erasures)))
        unerased = [each for each in notes.selected if not erasure.is_erased(self.context.core.streams, each)]
        await self._delete_versions(copy, notes.selected, unerased)
        records = await self._records()
        gone = notes.names.difference((record.name for record in records), self.context.core.streams.names())
        await asyncio.to_thread(copy.note_removed, await self._removed(gone))
        wanted = [record for record in records if record.key not in notes.noted]
        left = await self._copy(copy, wanted, outcome) + await self._copy_streams(copy, outcome)
        left += await self._copy_plain_files(copy, notes.noted, outcome)
        if versions is not None:
            await self._limit_versions(copy, versions, notes.noted, wanted)
        return left

    async def _limit_versions(
        self, copy: SshBackup, limit: int, earlier: Iterable[RecordKey], sent: Iterable[Record]
    ) -> None:
        """Delete the surplus versions. The index is read again, so that only verified copies count."""
        counts = Counter(self.context.core.streams.names())
        await asyncio.to_thread(counts.update, (called(key.name) for key in earlier))
        await asyncio.to_thread(counts.update, (called(record.name) for record in sent))
        names = {name for name, count in counts.items() if count > limit}
        if names:
            notes = await asyncio.to_thread(copy.notes, names)
            kept = backup_retention.kept_versions(self.context.core.streams, notes.selected, limit)
            await self._delete_versions(copy, notes.selected, kept)

    async def _delete_versions(self, copy: SshBackup, versions: Collection[Record], kept: Iterable[Record]) -> None:
        """Delete the files of the versions that are not `kept`. Versions with the same content have the same file."""
        from node.external.backup.removal import delete_objects
        from node.external.backup.streams.targets import SshTarget

        needed = set(map(remote_name, kept))
        files = [f"./{name}" for name in set(map(remote_name, versions)) - needed]
        await asyncio.to_thread(delete_objects, SshTarget(copy, self.context.blobstore.temp_file), files)
        await asyncio.to_thread(copy.note_erased, [each for each in versions if remote_name(each) not in needed])

    async def _copy_to_bucket(self, uploads: Uploads, outcome: Outcome) -> tuple[Reason, int]:
        """Upload every artifact's newest version or tombstone. Return any bucket error and the failure count."""
        files, size_bytes, left = uploads.files, uploads.size_bytes, 0
        async for page in uploads.pages():
            results = await bring(uploads, [*filter(uploads.is_newest, page)], lambda _: bool(uploads.trouble), False)
            outcome.files, outcome.size_bytes = uploads.files - files, uploads.size_bytes - size_bytes
            left += self._note_unsent([result.record for result in results if not result.url], outcome)
            if uploads.trouble:
                return uploads.trouble, left
        for stream in self.context.core.streams.names():
            if await uploads.streams.store_plain_file(stream):
                outcome.failed.append(stream)
                left += 1
        outcome.files, outcome.size_bytes = uploads.files - files, uploads.size_bytes - size_bytes
        return NO_REASON, left

    async def _copy(self, copy: SshBackup, wanted: list[Record], outcome: Outcome) -> int:
        """Back up local artifacts in batches, then fetch and back up the others singly. Return the failure count."""
        path_of = self.context.blobstore.path_of
        here = [Item(each, path) for each in wanted if (path := await asyncio.to_thread(path_of, each.digest))]
        failed = set((await asyncio.to_thread(copy.send, here, lambda so_far: _follow(outcome, so_far))).failed)
        ours = {item.record.key for item in here}
        for record in wanted:
            if record.key not in ours:
                one = await self._fetch_and_send(copy, record)
                outcome.files, outcome.size_bytes = outcome.files + one.files, outcome.size_bytes + one.size_bytes
                failed.update(one.failed)
        return self._note_unsent([record for record in wanted if record.name in failed], outcome)

    def _note_unsent(self, unsent: Collection[Record], outcome: Outcome) -> int:
        """Count unsent versions. One that was replaced, deleted or lost for good does not make the backup fail."""
        core = self.context.core
        for record in unsent:
            needed = core.streams.whole(record) if is_index(record.name) else [record]
            exists = needed is not None and all(map(self._may_be_fetched, needed))
            is_part = is_composite(record.name) and not is_index(record.name)  # its snapshot may be unfinished
            if exists and not is_part and core.ctx.current(record.name) == record:
                outcome.failed.append(called(record.name))
        return len(unsent)

    def _may_be_fetched(self, record: Record) -> bool:
        core = self.context.core
        return core.streams.is_reachable(record.digest) or core.backlog.may_return(record.digest)

    async def _copy_streams(self, copy: SshBackup, outcome: Outcome) -> int:
        """Back up and prune every stream, also the deleted ones. Return the failure count."""
        from node.external.backup.streams.copier import StreamCopier
        from node.external.backup.streams.targets import SshTarget
        from node.external.objectstore.values import BucketError

        core, left = self.context.core, 0
        retired = (retired_epoch(record.name) for record in core.ctx.catalog.below(RETIRED, EPOCH_RECORDS_MAX))
        target = SshTarget(copy, self.context.blobstore.temp_file)
        for stream in sorted({*core.streams.names(), *(each[0] for each in retired if each)}):
            copier = StreamCopier(self.context, stream, target, asyncio.to_thread)
            try:
                await copier.survey()
                uploaded = await copier.upload()
                pruned = await copier.prune()
                is_finished = uploaded and pruned
                has_failed = copier.has_skipped_snapshot()
            except BucketError:  # another node deleted parts meanwhile
                is_finished = False
                has_failed = True
            if has_failed:
                outcome.failed.append(stream)
            if has_failed or not is_finished:
                left += 1
            outcome.files, outcome.size_bytes = outcome.files + copier.files, outcome.size_bytes + copier.size_bytes
        return left

    async def _copy_plain_files(self, copy: SshBackup, noted: Collection[RecordKey], outcome: Outcome) -> int:
        """Back up each live database and log as a whole file. Return the failure count."""
        from node.external.backup.streams.plain_files import assembled, newest_paged

        left = 0
        for stream in self.context.core.streams.names():
            index = newest_paged(self.context, stream)
            if index is not None and RecordKey(stream, index.hlc, index.origin) not in noted:
                try:
                    async with assembled(self.context, index) as plain:
                        one = await asyncio.to_thread(copy.send, [Item(plain.record, plain.path)], lambda so_far: None)
                except StoreError:
                    one = Outcome(failed=[stream])
                outcome.files, outcome.size_bytes = outcome.files + one.files, outcome.size_bytes + one.size_bytes
                outcome.failed += one.failed
                left += len(one.failed)
        return left

    async def _fetch_and_send(self, copy: SshBackup, record: Record) -> Outcome:
        """Back up an artifact that has no local file: fetch it from a peer, or write it to a temp file."""
        if is_folder(record.name) or self.context.core.backlog.has_bytes(record.digest):
            return await self._send_temp_file(copy, record)
        answer = await self.context.ask(lambda number: e.Want(number, record))
        path = self.context.blobstore.staged_path(record)
        if answer.error or path is None:
            return Outcome(failed=[record.name])
        try:
            return await asyncio.to_thread(copy.send, [Item(record, path)], lambda so_far: None)
        finally:
            await asyncio.to_thread(self.context.blobstore.forget_staged, record)

    async def _send_temp_file(self, copy: SshBackup, record: Record) -> Outcome:
        """Back up a directory as a tar, or a small file that only the WAL has."""
        archive = await asyncio.to_thread(self.context.blobstore.archive_file, record)
        if archive is None and not (await self.context.ask(lambda number: e.Want(number, record))).error:
            archive = await asyncio.to_thread(self.context.blobstore.archive_file, record)
        if archive is None:
            return Outcome(failed=[record.name])
        try:
            return await asyncio.to_thread(copy.send, [Item(record, archive)], lambda so_far: None)
        finally:
            archive.unlink()

    async def _records(self) -> list[Record]:
        records: list[Record] = []
        async for page in self.context.manifest.queries.all_artifacts():
            listed = (each.record for each in page if each.record.kind != RESERVED_KIND)
            records += [record for record in listed if not is_composite(record.name)]
        return records

    async def _removed(self, names: Iterable[str]) -> list[Record]:
        """Return the tombstones of the deleted names. Skip unknown names: unsynced, or another cluster's."""
        found = []
        for number, name in enumerate(sorted(names)):
            if number % PAGE == 0:
                await asyncio.sleep(0)
            versions = self.context.manifest.versions(name)
            found += [version for version in versions[:1] if version.state is not State.LIVE]
            found += filter(None, [backup_retention.plain_tombstone(self.context.core.streams, name)])
        return found

    async def _publish_progress(self, storage: ExternalStorage, occurrence: int, outcome: Outcome) -> None:
        while True:
            await asyncio.sleep(PUBLISH_SECONDS)
            now = int(time.time())
            running = Attempt(self.context.node, occurrence, RUNNING, now, outcome.files, outcome.size_bytes)
            await self._publish(storage, running)

    async def _publish(self, storage: ExternalStorage, attempt: Attempt) -> None:
        name = record_name(key_of(storage), attempt.node)
        await self.context.ask(lambda number: e.Declare(number, name, attempt.meta))

    def facts(self) -> list[BackupStatus]:
        """Return, for `spore status`, each backup's settings, its last run, and the node that runs it now."""
        return [self._status_of(storage) for storage in self.storages]

    def _status_of(self, storage: ExternalStorage) -> BackupStatus:
        uploads, now, live = self.buckets.each.get(storage), time.time(), storage.schedule == LIVE
        attempts = sorted([uploads.standing()] if live and uploads else self.attempts(storage), key=lambda a: a.at)
        done = max((attempt.occurrence for attempt in attempts if attempt.state == DONE), default=0)
        bucket: BucketStatus = uploads.facts() if uploads else {}
        return {
            "host": storage.host,
            "path": storage.path,
            "schedule": storage.schedule,
            "next_at": int(now) if live else next_due(storage.schedule, now),
            "runner": None if live else self.runner(storage, last_due(storage.schedule, now)),
            "done_for": done or None,
            "last": _attempt_facts(attempts[-1]) if attempts else None,
            **bucket,
        }


def _attempt_facts(attempt: Attempt) -> BackupAttempt:
    return {
        "node": attempt.node,
        "for": attempt.occurrence,
        "state": attempt.state,
        "at": attempt.at,
        "files": attempt.files,
        "bytes": attempt.size_bytes,
        "left": attempt.left,
        "why": attempt.why,
    }


def _follow(outcome: Outcome, so_far: Outcome) -> None:
    outcome.files, outcome.size_bytes = so_far.files, so_far.size_bytes
