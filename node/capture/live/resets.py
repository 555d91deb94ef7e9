"""Detects that a streamed database was recreated, and keeps its last snapshot as the stream `NAME~<its time>`.

Retention drops old snapshots because newer ones have their rows, which is false after such a reset.

A check shows only that a reset happened at some time since the rows were sampled. The snapshot before each sign of a
reset is therefore a *candidate* for the last one with the old rows. A sign may be harmless or come after the reset, so
the sampled snapshot is kept as well. The copies share their segments.

The scheduler checks a small database, and keeps the whole version that has the sample. This module adds the candidates.
Neither compares another machine's database: `protocol.retention.predecessors` always keeps that.
"""

from __future__ import annotations

from concurrent.futures import Executor
from dataclasses import dataclass
from typing import NamedTuple

from node.capture.context.context import AgentContext
from node.capture.live import marks
from node.capture.live.tracker import RowComparison, Tracker
from node.capture.streams.writer import StreamError, StreamWriter, ask_all
from node.sqlite.reset_detection import ResetCheck, label_of
from protocol.composites import AFTER, NEEDS, Meta
from protocol.effects import Report
from protocol.errors import Code, Reason, SporeError
from protocol.names import called, name_apart
from protocol.replication.lineage import LINEAGE, NOTE
from protocol.retention import live_retention
from protocol.values import ROTATED_MARK, STAND_IN, Record, text_in
from storage.segments.format import Description, trailer

CHECK_SECONDS = 60.0  # between checks for a reset while no gap suggests one
EMPTY_CHECK_SECONDS = 5.0  # while the database has no rows to sample
# The metadata that describes a snapshot's position in its own stream, and not the file.
_STREAM_META = (AFTER, NEEDS, STAND_IN, LINEAGE, NOTE, ROTATED_MARK[0], marks.LARGE_MARK[0])


class _Preserved(NamedTuple):
    original: Record  # the snapshot before a reset
    copy: Record  # the same content under a new name


@dataclass(slots=True)
class _Candidates:
    """The snapshots that await a check. The first sign of each type counts, because it follows the original rows."""

    before_replacement: Record | None = None  # another file may have taken the path
    before_rewrite: Record | None = None  # a full scan, a new schema or a large rewrite followed

    def snapshots(self) -> list[Record]:
        return [index for index in (self.before_replacement, self.before_rewrite) if index is not None]

    def dismiss_before(self, version: Record) -> None:
        """Forget the snapshots that are older than a whole version, whose check has covered them."""
        if self.before_replacement is not None and self.before_replacement.order < version.order:
            self.before_replacement = None
        if self.before_rewrite is not None and self.before_rewrite.order < version.order:
            self.before_rewrite = None


class ResetGuard:
    """Checks one database for resets, and names the snapshots that pruning must spare. Runs on the event loop."""

    def __init__(self, context: AgentContext, name: str, path: str) -> None:
        self._context = context
        self._name = name
        self._path = path
        self._sampled: Record | None = None  # the newest snapshot with a sample of the database's rows
        self._candidates = _Candidates()  # the snapshots of a large database, for `check_if_due`
        self._small_candidates = _Candidates()  # those of a small one, for the check of its next whole version
        self._awaits_checkpoint = False  # a new schema may be only in the WAL, which a check does not read
        self._preserved: list[_Preserved] = []  # until the copies are durable
        self._check_due_at = 0.0

    def resume(self, parent: Record | None, sampled: Record | None) -> None:
        """Continue a stream. The file may have been replaced since its snapshot `parent`, while nobody followed it."""
        self._sampled = sampled
        candidates = self._candidates_for(parent)
        candidates.before_replacement = candidates.before_replacement or parent

    def note_changes(self, tracker: Tracker, head: Record | None) -> None:
        """Make `head` a candidate if the snapshot that the tracker has just read after it shows a sign of a reset."""
        candidates = self._candidates_for(head)
        if tracker.was_replaced():
            candidates.before_replacement = candidates.before_replacement or head
        has_new_schema = tracker.has_new_schema()
        if has_new_schema or tracker.scan_seconds is not None:
            candidates.before_rewrite = candidates.before_rewrite or head
        self._awaits_checkpoint |= has_new_schema

    async def note_rewrite(self, tracker: Tracker, threads: Executor, head: Record | None) -> None:
        """Make `head` a candidate if a rewrite has removed the sampled rows, which need not have caused a scan.

        Any other rewrite makes no check due: a new sample of half-replaced rows would hide a reset in two commits.
        """
        if self._sampled is None or not tracker.was_rewritten():
            return
        comparison = await self._context.loop.run_in_executor(threads, tracker.compare_rows, self._sampled)
        if comparison is RowComparison.DISCONTINUED:
            self._candidates.before_rewrite = self._candidates.before_rewrite or head
            self.check_soon()

    def _candidates_for(self, index: Record | None) -> _Candidates:
        """Return the candidates that await the same check as a snapshot, which depends on its database's size."""
        if index is not None and marks.LARGE_MARK in index.meta:
            return self._candidates
        self._dismiss_checked()
        return self._small_candidates

    def _dismiss_checked(self) -> None:
        """Forget the candidates of a small database that a later whole version of this writer has continued."""
        ctx = self._context.core.ctx
        version = self._context.ingestor.databases.discontinued.get(self._path)
        if version is None:
            own = filter(self._context.core.acceptance.lineages.knows, ctx.versions(self._name))
            version = next(own, None)
        if version is not None:
            self._small_candidates.dismiss_before(version)

    def note_commit(self, index: Record) -> None:
        """Make a new snapshot the one that the next check compares with, if it has a row sample."""
        if text_in(index.meta, NOTE):
            self._sampled = index

    def check_soon(self) -> None:
        """Make a check due with the next snapshot. Call this after a full scan: its cause may have been a reset."""
        self._check_due_at = 0.0

    def snapshots_to_keep(self) -> list[Record]:
        """Return the snapshots that may have the only copy of rows from before a reset.

        These are the ones whose copy under a new name is not durable yet, and those that await a check. The pruner
        spares them all, because its rules assume that newer snapshots have the rows of older ones.
        """
        view = self._context.core.streams
        self._preserved = [each for each in self._preserved if live_retention.awaits_copy(view, each.copy)]
        originals = [each.original for each in self._preserved]
        self._dismiss_checked()
        return originals + self._candidates.snapshots() + self._small_candidates.snapshots()

    async def preserve_after(self, version: Record) -> None:
        """Keep the candidates that follow a whole version, whose rows the scheduler has found to be gone.

        After a failure the candidates stay, and the next requested snapshot tries again.
        """
        self._small_candidates.dismiss_before(version)
        if await self._preserve_all(self._still_kept(self._small_candidates), taken_label=label_of(version)):
            self._small_candidates = _Candidates()
            self._context.ingestor.databases.discontinued.pop(self._path, None)

    async def check_if_due(self, tracker: Tracker, threads: Executor, now: float) -> Meta:
        """Check whether the database was recreated, and if so keep its old content under a new name.

        Returns the new row sample for the next snapshot's record. Returns nothing if no check was due or possible, or
        if the old content could not be kept: the next check must then compare with the old sample again.
        """
        loop = self._context.loop
        if self._awaits_checkpoint and await loop.run_in_executor(threads, tracker.is_schema_checkpointed):
            self._awaits_checkpoint = False
            self.check_soon()
        if now < self._check_due_at:
            return ()
        detector = self._context.ingestor.databases.reset_detector(self._path)
        sampled = self._sampled
        check = await loop.run_in_executor(threads, tracker.check_reset, detector, sampled)
        self._check_due_at = now + _seconds_until_next_check(check)
        if check is None:
            return ()
        if check.apart and sampled is not None:  # the database lacks the sampled rows
            were_preserved = await self._preserve_all([sampled, *self._still_kept(self._candidates)])
            if not were_preserved:
                return ()
        elif self._awaits_checkpoint:  # the check may have found the rows of a dropped table
            self._candidates.before_replacement = None
            return check.note
        self._candidates = _Candidates()
        return check.note

    def _still_kept(self, candidates: _Candidates) -> list[Record]:
        """Return the candidates that can be copied. A user may have deleted the others."""
        return [index for index in candidates.snapshots() if self._context.core.streams.whole(index)]

    async def _preserve_all(self, snapshots: list[Record], taken_label: str = "") -> bool:
        """Record each distinct snapshot under a name of its own, newest first. Return whether all of that succeeded."""
        by_label: dict[str, Record] = {}
        for snapshot in sorted(snapshots, key=lambda index: index.order):
            if snapshot in by_label.values():
                continue
            label = label_of(snapshot)
            if label in by_label or label == taken_label:  # an earlier one is from the same second
                label += f"-{len(by_label) + 1}"
            by_label[label] = snapshot
        results = [await self._preserve(snapshot, label) for label, snapshot in reversed(by_label.items())]
        return all(results)

    async def _preserve(self, snapshot: Record, label: str) -> bool:
        """Record the snapshot before a reset under a new name, and log the result. Return whether that succeeded.

        Pruning of the old name would otherwise drop the only snapshots that have the old database's rows.
        """
        try:
            copy = await copy_under_new_name(self._context, snapshot, label)
        except SporeError as error:  # the next check tries again, and until then the history keeps the old content
            self._context.report(Report("warning", "snapshot_failed", f"{self._path} was recreated, but {error}"))
            return False
        self._preserved.append(_Preserved(snapshot, copy))
        message = f"{self._name} was recreated; its previous content is kept as {called(copy.name)}"
        self._context.report(Report("warning", "begun_anew", message))
        return True


def _seconds_until_next_check(check: ResetCheck | None) -> float:
    """Return the pause after a check for a reset. It is short while there is no sample, which a later check needs."""
    if check is None:
        return 0  # the database could not be queried
    return CHECK_SECONDS if check.has_sample else EMPTY_CHECK_SECONDS


async def copy_under_new_name(context: AgentContext, index: Record, label: str) -> Record:
    """Record a snapshot as the only one of the stream `NAME~label`, which pruning of the old name cannot touch.

    The new stream inherits the segments, so no bytes are copied or sent. Returns its index. Raises SporeError.
    """
    name = called(index.name)
    records = context.core.streams.whole(index)
    if records is None:
        raise StreamError(Reason(Code.NOT_FOUND, f"the last snapshot of {name} before its reset is no longer kept"))
    writer = StreamWriter(context, name_apart(name, label), None)
    await ask_all(context, writer.state.take_over(records))
    # The new index is an empty segment. The sequence 0 puts it first, so the old index still describes the file.
    content_type = text_in(index.meta, marks.CONTENT)
    description = Description(content_type, page_bytes=4096, sequence=0, count=0, checksum=index.hlc)
    empty_segment = await context.in_thread(context.blobstore.accept_bytes, trailer(description, [], b""))
    file_meta = tuple((key, value) for key, value in index.meta if key not in _STREAM_META)
    copy = await writer.commit(empty_segment, [record.digest for record in records], file_meta)
    await writer.prune(lambda snapshots: snapshots, ended=True)  # keeps the snapshot, and ends the epoch
    return copy
