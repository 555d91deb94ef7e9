"""Runs scheduled backups and reports their status.

`protocol.placement.backup` chooses the node. `ssh_copy` copies over SSH, and `uploads` to a bucket.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from node.backup.buckets import Buckets, bring
from node.backup.ssh_copy import Item, Outcome, SshBackup
from node.backup.uploaders import eligible_nodes, last_attempt, price_of
from node.base.host.unix_time import unix_seconds
from node.config.cron import last_due, next_due
from node.context.polling import next_poll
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
from protocol.placement.backup import DONE, FAILED, RUNNING, Attempt, key_of, record_name, runner
from protocol.retention import backup_retention, erasure
from protocol.values import NodeId, Record, RecordKey, State
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.backup.uploads import Uploads
    from node.base.ipc.json_types.nodes import BackupAttempt, BackupStatus, BucketStatus
    from node.context.context import AgentContext

POLL_SECONDS = 5.0  # between checks for a due backup; schedules have a resolution of minutes
SETTLED_INTERVALS = 2  # gossip intervals after startup until the other nodes' attempts are known
PUBLISH_SECONDS = 60.0  # between progress records of a running attempt
LOOKUPS_PER_YIELD = 1_000  # manifest lookups before other tasks get the event loop
CONFIG_CHANGED = Reason(Code.CANCELLED, "the backup was cancelled because its entry in the hosts file has changed")
EGRESS_SHARE = 2  # a backup uses at most half of this node's egress limit


class BackupScheduler:
    """Runs the backups that are due on this node, one at a time, on the event loop.

    An *occurrence* is one scheduled time of a backup. Each node publishes its `Attempt` at an occurrence as a record,
    from which all nodes compute whose turn it is.
    """

    def __init__(self, context: AgentContext) -> None:
        self.context = context
        self.buckets = Buckets(context)
        self._to_retry: set[ExternalStorage] = set()

    def retry_failed(self) -> None:
        """Repeat the backups that have failed on every node, instead of waiting for their next scheduled time."""
        self._to_retry = set(self.storages)

    @property
    def storages(self) -> tuple[ExternalStorage, ...]:
        return self.context.fleet.routing_for(self.context.node).allowed_external_storage

    async def copy_outside(self) -> None:
        """Poll the schedules until cancelled. A live backup has no scheduled runs."""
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
        if node is None and storage in self._to_retry:  # the backup is done, or every node has failed
            states = {each.node: each.state for each in self.attempts(storage) if each.occurrence == occurrence}
            if self.context.node in states and DONE not in states.values():
                node = self.context.node
        self._to_retry.discard(storage)
        if node == self.context.node:
            await self._run(storage, occurrence)

    def runner(self, storage: ExternalStorage, occurrence: int) -> NodeId | None:
        """Return the node that should run a backup now, or None if it is done or every node has failed."""
        eligible = self.eligible(storage)
        uploads = self.buckets.each.get(storage)
        prices = {node: price_of(self.context, node, uploads.sending.site) for node in eligible} if uploads else {}
        return runner(key_of(storage), occurrence, unix_seconds(), eligible, self.attempts(storage), prices)

    def eligible(self, storage: ExternalStorage) -> list[NodeId]:
        return eligible_nodes(self.context, storage)

    def attempts(self, storage: ExternalStorage) -> list[Attempt]:
        """Return the status of the latest backup run from each node that may run this backup."""
        key = key_of(storage)
        return [attempt for node in self.eligible(storage) if (attempt := last_attempt(self.context, key, node))]

    async def _run(self, storage: ExternalStorage, occurrence: int) -> None:
        self.context.report(Report("info", "external_started", f"backup to {storage.name} started"))
        outcome = Outcome()
        await self._publish(storage, occurrence, RUNNING, outcome)
        publisher = asyncio.create_task(self._publish_progress(storage, occurrence, outcome))
        try:
            why = await self._copy_all(storage, outcome)
        finally:
            publisher.cancel()
        if outcome.failed and not why:
            advice = "check that its holders are up, and that this node is below its disk cap"
            why = Reason(Code.TRANSFER_FAILED, f"{outcome.failed[0]} could not be copied; {advice}")
        outcome.why = why
        await self._publish(storage, occurrence, FAILED if why else DONE, outcome)
        text = f"backup to {storage.name}: {outcome.files} files sent and verified, {outcome.left} left"
        if why:
            self.context.report(Report("error", "external_failed", f"{text}; {why}"))
        else:
            self.context.report(Report("info", "external_done", text))

    async def _copy_all(self, storage: ExternalStorage, outcome: Outcome) -> Reason:
        """Run one backup, and return why it ended early, if it did."""
        if storage.url:
            uploads = self.buckets.each.get(storage)
            return await self._copy_to_bucket(uploads, outcome) if uploads else CONFIG_CHANGED
        if why := lacking("rsync", "ssh"):
            return why
        job = Job()
        egress_limit = self.context.core.ctx.egress_bytes_per_second
        backup_limit = egress_limit // EGRESS_SHARE if egress_limit else None
        try:
            ssh = reach(Host(storage.host, f"{storage.host}:22", ssh=storage.ssh), self.context.directory)
            copy = await asyncio.to_thread(SshBackup, ssh, storage.path, job, backup_limit)
            try:
                await self._copy_over_ssh(copy, storage.versions, outcome)
            finally:
                await asyncio.to_thread(copy.close)
        except (ProgramFailedError, StreamBrokenError, StoreError, OSError, ValueError) as error:
            return reason_for(error)
        finally:
            job.cancel("the backup has ended")  # stops a thread that is still running at shutdown
        return NO_REASON

    async def _copy_over_ssh(self, copy: SshBackup, versions: int | None, outcome: Outcome) -> None:
        """Bring an SSH host up to date, and keep up to `versions` of each name there."""
        core = self.context.core
        # Delete the versions that a user has erased. `notes` is the host's index of the versions that it has.
        erasures = core.ctx.catalog.below(erasure.ERASED, EPOCH_RECORDS_MAX)
        erased_names = set(map(erasure.name_in, erasures))
        notes = await asyncio.to_thread(copy.notes, erased_names)
        unerased = [each for each in notes.selected if not erasure.is_erased(core.streams, each)]
        await self._delete_versions(copy, notes.selected, kept=unerased)

        # Add tombstones to the index for the names that were deleted. Their files stay.
        records = await self._records()
        current_names = (record.name for record in records)
        missing_names = notes.names.difference(current_names, core.streams.names())
        tombstones = await self._tombstones_of(missing_names)
        await asyncio.to_thread(copy.note, tombstones)

        # Send the versions that the host lacks.
        wanted = [record for record in records if record.key not in notes.noted]
        await self._send_records(copy, wanted, outcome)
        await self._copy_streams(copy, outcome)
        await self._copy_plain_files(copy, notes.noted, outcome)
        if versions is not None:
            await self._limit_versions(copy, versions, notes.noted, wanted)

    async def _limit_versions(
        self, copy: SshBackup, limit: int, earlier: Iterable[RecordKey], sent: Iterable[Record]
    ) -> None:
        """Delete the surplus versions. The index is read again, so that only verified copies count."""
        # An upper bound of each name's versions. A stream may have just added a plain file.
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
        from node.backup.removal import delete_objects
        from node.backup.streams.targets import SshTarget

        needed = set(map(remote_name, kept))
        files = [f"./{name}" for name in set(map(remote_name, versions)) - needed]
        target = SshTarget(copy, self.context.blobstore.temp_file)
        await asyncio.to_thread(delete_objects, target, files)
        deleted = [each for each in versions if remote_name(each) not in needed]
        await asyncio.to_thread(copy.note_erased, deleted)

    async def _copy_to_bucket(self, uploads: Uploads, outcome: Outcome) -> Reason:
        """Upload every artifact's newest version or tombstone. Return any bucket error."""
        files_before = uploads.files  # the totals of `uploads` include earlier backups
        bytes_before = uploads.size_bytes
        async for page in uploads.pages():
            newest = [*filter(uploads.is_newest, page)]
            results = await bring(uploads, newest, give_up=lambda _: bool(uploads.trouble), urgent=False)
            outcome.files = uploads.files - files_before
            outcome.size_bytes = uploads.size_bytes - bytes_before
            unsent = [result.record for result in results if not result.url]
            self._note_unsent(unsent, outcome)
            if uploads.trouble:
                return uploads.trouble
        for stream in self.context.core.streams.names():
            failure = await uploads.streams.store_plain_file(stream)
            if failure:
                outcome.fail(stream)
        outcome.files = uploads.files - files_before
        outcome.size_bytes = uploads.size_bytes - bytes_before
        return NO_REASON

    async def _send_records(self, copy: SshBackup, wanted: list[Record], outcome: Outcome) -> None:
        """Back up local artifacts in batches, then fetch and back up the others singly."""
        paths = {record: await asyncio.to_thread(self.context.blobstore.path_of, record.digest) for record in wanted}
        local = [Item(record, path) for record, path in paths.items() if path]
        unsent = await asyncio.to_thread(copy.send, local, outcome)
        for record in wanted:
            if not (paths[record] or await self._fetch_and_send(copy, record, outcome)):
                unsent.append(record)
        self._note_unsent(unsent, outcome)

    def _note_unsent(self, unsent: Iterable[Record], outcome: Outcome) -> None:
        """Count unsent versions. One that was replaced, deleted or lost for good does not make the backup fail."""
        core = self.context.core
        for record in unsent:
            needed = core.streams.whole(record) if is_index(record.name) else [record]
            exists = needed is not None and all(map(self._may_be_fetched, needed))
            is_part = is_composite(record.name) and not is_index(record.name)  # its snapshot may be unfinished
            if exists and not is_part and core.ctx.current(record.name) == record:
                outcome.fail(called(record.name))
            else:
                outcome.left += 1

    def _may_be_fetched(self, record: Record) -> bool:
        core = self.context.core
        return core.streams.is_reachable(record.digest) or core.backlog.may_return(record.digest)

    async def _copy_streams(self, copy: SshBackup, outcome: Outcome) -> None:
        """Back up and prune every stream, also the deleted ones."""
        from node.backup.streams.copier import StreamCopier
        from node.backup.streams.targets import SshTarget
        from node.objectstore.values import BucketError

        core = self.context.core
        retirements = core.ctx.catalog.below(RETIRED, EPOCH_RECORDS_MAX)
        streams_and_epochs = (retired_epoch(record.name) for record in retirements)
        retired_streams = (each[0] for each in streams_and_epochs if each)
        target = SshTarget(copy, self.context.blobstore.temp_file)
        for stream in sorted({*core.streams.names(), *retired_streams}):
            copier = StreamCopier(self.context, stream, target, asyncio.to_thread)
            try:
                await copier.survey()
                is_uploaded = await copier.upload()
                is_pruned = await copier.prune()
                if copier.has_skipped_snapshot():
                    outcome.fail(stream)
                elif not (is_uploaded and is_pruned):
                    outcome.left += 1
            except BucketError:  # another node deleted parts meanwhile
                outcome.fail(stream)
            outcome.files += copier.files
            outcome.size_bytes += copier.size_bytes

    async def _copy_plain_files(self, copy: SshBackup, noted: Collection[RecordKey], outcome: Outcome) -> None:
        """Back up each live database and log as a whole file."""
        from node.backup.streams.plain_files import assembled, newest_paged

        for stream in self.context.core.streams.names():
            index = newest_paged(self.context, stream)
            if index is None or RecordKey(stream, index.hlc, index.origin) in noted:
                continue
            try:
                async with assembled(self.context, index) as plain:
                    unsent = await asyncio.to_thread(copy.send, [Item(plain.record, plain.path)], outcome)
                    if unsent:
                        outcome.fail(stream)
            except StoreError:
                outcome.fail(stream)

    async def _fetch_and_send(self, copy: SshBackup, record: Record, outcome: Outcome) -> bool:
        """Back up an artifact that has no local file: fetch it from a peer, or write it to a temp file.

        A directory becomes a tar. A small file may be only in the WAL. Return whether the artifact was sent.
        """
        blobstore = self.context.blobstore
        needs_temp_file = is_folder(record.name) or self.context.core.backlog.has_bytes(record.digest)
        find = blobstore.archive_file if needs_temp_file else blobstore.staged_path
        path = await asyncio.to_thread(find, record) if needs_temp_file else None
        if path is None:
            fetched = await self.context.ask(lambda number: e.Want(number, record))
            if not fetched.error:
                path = await asyncio.to_thread(find, record)
        if path is None:
            return False
        try:
            unsent = await asyncio.to_thread(copy.send, [Item(record, path)], outcome)
            return not unsent
        finally:
            if needs_temp_file:
                path.unlink()
            else:
                await asyncio.to_thread(blobstore.forget_staged, record)

    async def _records(self) -> list[Record]:
        """Return the artifacts to back up, without control records and the parts and indexes of streams."""
        records: list[Record] = []
        async for page in self.context.manifest.queries.all_artifacts():
            listed = (each.record for each in page if each.record.kind != RESERVED_KIND)
            records += [record for record in listed if not is_composite(record.name)]
        return records

    async def _tombstones_of(self, names: Iterable[str]) -> list[Record]:
        """Return the tombstones of the deleted names. Skip unknown names: unsynced, or another cluster's."""
        found = []
        for number, name in enumerate(sorted(names)):
            if number % LOOKUPS_PER_YIELD == 0:
                await asyncio.sleep(0)
            versions = self.context.manifest.versions(name)
            found += [newest for newest in versions[:1] if newest.state is not State.LIVE]
            stream_tombstone = backup_retention.plain_tombstone(self.context.core.streams, name)
            found += filter(None, [stream_tombstone])
        return found

    async def _publish_progress(self, storage: ExternalStorage, occurrence: int, outcome: Outcome) -> None:
        while True:
            await asyncio.sleep(PUBLISH_SECONDS)
            await self._publish(storage, occurrence, RUNNING, outcome)

    async def _publish(self, storage: ExternalStorage, occurrence: int, state: str, outcome: Outcome) -> None:
        totals = outcome.files, outcome.size_bytes, outcome.left
        attempt = Attempt(self.context.node, occurrence, state, unix_seconds(), *totals, outcome.why)
        name = record_name(key_of(storage), attempt.node)
        await self.context.ask(lambda number: e.Declare(number, name, attempt.meta))

    def facts(self) -> list[BackupStatus]:
        """Return, for `spore status`, each backup's settings, its last run, and the node that runs it now."""
        return [self._status_of(storage) for storage in self.storages]

    def _status_of(self, storage: ExternalStorage) -> BackupStatus:
        uploads = self.buckets.each.get(storage)
        now = time.time()
        live = storage.schedule == LIVE
        attempts = [uploads.standing()] if live and uploads else self.attempts(storage)
        attempts.sort(key=lambda attempt: attempt.at)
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
