"""`--to` of `du`, `rm` and `undelete`: measures, deletes and restores the runs in a bucket, without an agent."""

import fnmatch
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from node.agent.api.cleanup_rows import describe, unreadable
from node.backup.removal import erase_hidden
from node.backup.streams.archive import StreamArchive
from node.backup.streams.space import hidden_bytes
from node.backup.streams.targets import BucketTarget
from node.base.ipc.errors import CommandError
from node.base.render.text import print_note
from node.commands.workflows.offline_views import records_view
from node.objectstore.values import BucketDeniedError
from node.reader.backups.layout import PARTS, folder_of
from node.run.agent.bucket import BucketLease, bucket_at, directory_streams, lease_key, purge_trash, run_names
from protocol.chunks import Hasher
from protocol.clock import COUNTER_BITS
from protocol.composites import Meta
from protocol.errors import Code, Reason
from protocol.events import Declare
from protocol.names import called
from protocol.retention import cleanup, deleting, usage
from protocol.retention.backup_retention import surplus_parts
from protocol.run_states import FINISHED, RUNNING, STOPPED
from protocol.streams.summary import Summary, output_stream, stream_of, taken_at
from protocol.streams.trash import KEPT_MS, RETIRES_MARK, deleted_stream, top_of
from protocol.streams.view import StreamView
from protocol.values import NO_DIGEST, Digest, Record

if TYPE_CHECKING:
    from node.agent.api.responses import RemovedRun

NOT_DELETED = Reason(Code.CONFLICT, "a hold, a damaged object or a slow bucket has kept it; run the command again")


@contextmanager
def stored_runs(data: Path, url: str) -> Iterator[StoredRuns]:
    """Open a bucket. Raises CommandError, also for the block's BucketError."""
    with bucket_at(url, data) as bucket:
        yield StoredRuns(data, BucketTarget(bucket))


class StoredRuns:
    """The runs that `spore run --to` has stored in one bucket. Methods raise BucketError."""

    def __init__(self, data: Path, target: BucketTarget) -> None:
        self._data = data
        self._target = target
        self.names = run_names(target.bucket)

    def _archives(self, run: str) -> list[StreamArchive]:
        """Survey a run's streams. Other runs' folders may begin alike, so the documents decide whose a folder is."""
        own = folder_of(run)
        below = self._target.objects(own.rpartition("-")[0] + "_")
        folders = {"/".join(info.key.split("/")[:3]) + "/" for info in below}
        archives = []
        for folder in (*folders, own):  # its own is last, so that an interrupted deletion can be repeated
            archive = StreamArchive(self._target, folder)
            snapshots = archive.survey().snapshots.values()
            if folder == own or any(top_of(called(each.index.name)) == run for each in snapshots):
                archives += [archive]
        return archives

    def _prefixes(self, name: str, archives: list[StreamArchive]) -> list[str]:
        """Return the prefixes of a run's streams. After a purge, no document shows whose a folder is."""
        streams = (output_stream(name, 0), *directory_streams(self._target.bucket, name))
        folders = {*map(folder_of, streams), *(archive.folder for archive in archives)}
        return [self._target.prefix + folder for folder in folders]

    def usage(self) -> dict[str, Counter[str]]:
        """Return each run's bytes by use. Old versions and unfinished uploads are trash; controls do not count."""
        claims = []
        sizes = {}
        for name in self.names:
            run = stream_of(name)
            archives = self._archives(run)
            view = _view_of(archives)
            current = usage.current_records(view, run)
            for archive in archives:
                uses: dict[str, list[str]] = defaultdict(list)
                for document in archive.inventory.backup.documents:
                    use = usage.CURRENT if document.index in current else usage.HISTORY
                    for key in (document.key, *document.objects):
                        uses[key] += [usage.TRASH if document.is_removed else use]
                for key, info in archive.inventory.objects.items():
                    other = [usage.HISTORY] if key.startswith(PARTS) else []
                    claims += [(use, run, info.key) for use in uses[key] or other]
                    sizes[info.key] = info.size
            claims += [(usage.TRASH, run, run)]
            prefixes = [*self._prefixes(name, archives), lease_key(self._target.bucket, name)]
            try:
                sizes[run] = hidden_bytes(self._target.bucket, prefixes)
            except BucketDeniedError as error:
                print_note(f"warning: the old versions and unfinished uploads of {run} are not counted: {error}")
        return usage.divide(claims, sizes)

    def remove(self, name: str, request: cleanup.Request) -> list[RemovedRun]:
        """Apply a request to a run, and return no row if it does not select that run. Raises CommandError."""
        run = stream_of(name)
        lease = BucketLease(self._target.bucket, name, print_note)
        state = lease.run_fields().get("state")
        archives = self._archives(run)
        view = _view_of(archives)
        # The lease object may know of a later attempt than the records do. A deleted run's says "stopped".
        is_unfinished = state != (FINISHED if view.snapshots(run) else STOPPED) or not archives[-1].inventory.snapshots
        if (request.finished and is_unfinished) or not cleanup.is_selected(view, run, request):
            return []
        if state == RUNNING:
            raise CommandError(f"the run {name} is live; stop it first", code=Code.CONFLICT)
        if request.history and any(each.inventory.unreadable for each in archives):
            raise CommandError(f"a snapshot of {name} cannot be read, so its history stays", code=Code.DATA_DAMAGED)
        plan = cleanup.plan(view, run, request)
        row = describe(run, request, plan)
        if request.dry_run or (plan.kept and not request.history):
            return [row]
        _read(run, archives, plan.to_read)
        indexes = _indexes_in(archives)
        # No attempt may continue a run while its current snapshot is being deleted.
        with nullcontext() if request.history else lease.held_for_rollback():
            if request.finished and lease.state != state:
                raise CommandError(f"the run {name} has been started again", code=Code.CONFLICT)
            for archive in archives:
                if not _prune(archive, view, plan, request):
                    row["remaining"] += [{"name": archive.folder, "why": NOT_DELETED}]
            if not (request.history or row["remaining"]):
                _record_deletion(run, archives, indexes, () if request.purge else (RETIRES_MARK,))
        if request.purge and plan.may_purge:
            purge_trash(self._data, self._target.bucket.location, name)
            erase_hidden(self._target.bucket, self._prefixes(name, archives), [lease_key(self._target.bucket, name)])
        return [row]

    def trash(self, pattern: str) -> list[dict[str, Any]]:
        """Return a `TrashRow` for each matching run whose deletion can be undone."""
        rows = []
        for name in fnmatch.filter(self.names, pattern):
            if (deleted := _last_deletion(self._archives(stream_of(name)))) and deleted.snapshots:
                index = deleted.snapshots[0]
                row = {"name": deleted.stream, "digest": index.digest.hex(), "size": Summary.of(index).size}
                row |= {"origin": index.origin, "folder": True, "modified_at": taken_at(index), "reason": "deleted"}
                row |= {"trashed_at": deleted.at_ms / 1000, "expires_at": (deleted.at_ms + KEPT_MS) / 1000}
                rows.append(row | {"nodes": ["bucket"]})
        return rows

    def undelete(self, name: str) -> None:
        """Undo a run's last deletion, for all its streams. Raises CommandError."""
        with BucketLease(self._target.bucket, name, print_note).held_for_rollback():
            archives = self._archives(stream_of(name))
            deleted = _last_deletion(archives)
            if deleted is None:
                raise CommandError(f"the run {name} has changed meanwhile", code=Code.CONFLICT)
            for archive in archives:
                snapshots = archive.inventory.snapshots
                archive.unmark(key for key in snapshots if snapshots[key].index in deleted.indexes)
            _store_events(archives, deleting.undelete(deleted), deleted.indexes[0].origin, ())


def _controls_in(archives: list[StreamArchive]) -> list[Record]:
    return [record for archive in archives for record in archive.inventory.controls.values()]


def _indexes_in(archives: list[StreamArchive]) -> list[Record]:
    return [each.index for archive in archives for each in archive.inventory.snapshots.values()]


def _last_deletion(archives: list[StreamArchive]) -> deleting.DeletedRun | None:
    """Return a run's last deletion, unless it is too old to undo, or a new run has the name."""
    view = records_view(_controls_in(archives) + _indexes_in(archives), ())
    found = deleting.deleted_runs(view, view.ctx.now_ms - KEPT_MS)
    return found[-1] if found and not view.snapshots(found[-1].stream) else None


def _read(run: str, archives: list[StreamArchive], records: set[Record]) -> None:
    """Download and verify some content. Raises ApiError and BucketError."""
    by_folder = {archive.folder: archive for archive in archives}
    for record in sorted(records, key=lambda each: each.name):  # the parts of a bundle follow each other
        hasher = Hasher()
        by_folder[folder_of(called(record.name))].read(record, hasher.update)
        if hasher.finish()[0] != record.digest:
            raise unreadable(run, f"the part {record.digest.hex()} is damaged")


def _record_deletion(run: str, archives: list[StreamArchive], indexes: list[Record], marks: Meta) -> None:
    """Tell the machines that still have a deleted run's records, so that they start a new run under its name."""
    view = records_view(indexes, ())
    if indexes:
        _store_events(archives, deleting.delete(view, run, view.names(run)), indexes[0].origin, marks)


def _store_events(archives: list[StreamArchive], events: list[Declare], origin: str, marks: Meta) -> None:
    """Store deletion records in the order of the archives, so that an interrupted `undelete` can be repeated."""
    earlier = (record.hlc + 1 for record in _controls_in(archives))
    stamp = max([time.time_ns() // 10**6 << COUNTER_BITS, *earlier])  # another machine's clock may be ahead
    records = [Record(e.name, stamp, origin, NO_DIGEST, NO_DIGEST, 0, meta=(*e.meta, *marks)) for e in events]
    for archive in archives:
        archive.add_controls(each for each in records if folder_of(deleted_stream(each.name)) == archive.folder)


def _view_of(archives: list[StreamArchive]) -> StreamView:
    """Return what a node would know that has adopted these streams."""
    records = set(_controls_in(archives))
    stored: set[Digest] = set()
    for archive in archives:
        for key, snapshot in archive.inventory.snapshots.items():
            if not archive.inventory.is_removed(key):
                records |= {*snapshot.records, *snapshot.ancestry}
                stored |= {record.digest for record in snapshot.records if key in archive.inventory.verified}
    return records_view(records, stored)


def _prune(archive: StreamArchive, view: StreamView, plan: cleanup.Plan, request: cleanup.Request) -> bool:
    """Mark a plan's snapshots as retired, or delete them with the retired ones. Returns whether that has succeeded."""
    backup = archive.inventory.backup
    documents = cleanup.surplus_documents(view, backup, plan)
    archive.add_controls(cleanup.ended_protections(backup, plan))
    if not (request.purge and plan.may_purge):
        archive.prune((), (), documents)
        return all(map(archive.survey().is_removed, documents))
    unfinished = () if request.history else archive.inventory.objects  # without the lease, an upload may be running
    parts = surplus_parts({}, backup, documents, unfinished, time.time())
    archive.prune(documents, parts)
    return archive.survey().objects.keys().isdisjoint([*documents, *parts, *archive.inventory.unreadable])
