"""Detects that a streamed database was recreated, and keeps its last snapshot as the stream `NAME~<its time>`.

Retention drops old snapshots because newer ones have their rows, which is false after such a reset.

A check shows only that a reset happened at some time since the rows were sampled. The snapshot before each sign of a
reset is therefore a *candidate* for the last one with the old rows. A sign may be harmless or come after the reset, so
the sampled snapshot is kept as well. The copies share their segments.

A sample cannot show that every row has survived a crash of the machine. All tables are then compared in full before
the next snapshot is committed. Another file with exactly the same sample is compared with the last snapshot's content.

Another machine's database is not compared: `protocol.retention.predecessors` always keeps that.
"""

import math
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from node.capture.live.row_comparison import loss_since
from node.capture.live.tracker import RowComparison, Tracker
from node.context.context import AgentContext
from node.ingest.root.power_cut import has_crashed_since
from node.replicas.live import marks
from node.sqlite.reset_detection import (
    AFTER_CRASH,
    AFTER_REPLACEMENT,
    RECREATED,
    RESETS_MAX,
    Comparison,
    Loss,
    label_of,
)
from node.sqlite.succession import is_other_file
from node.streams.writer import StreamError, StreamWriter
from protocol import shell
from protocol.clock import modified_ns
from protocol.composites import AFTER, NEEDS, Meta
from protocol.effects import Report
from protocol.errors import Code, Reason, SporeError
from protocol.names import called, name_apart
from protocol.retention import live_retention, rewrites
from protocol.retention.keeping import HOUR_MS
from protocol.retention.shrinking import data_bytes
from protocol.retention.versions.lineage import LINEAGE, NOTE, states_of
from protocol.values import ROTATED_MARK, STAND_IN, USED, Digest, Record, number_in, text_in
from storage.segments.format import Description, trailer

CHECK_SECONDS = 60.0  # between checks for a reset while no gap suggests one
EMPTY_CHECK_SECONDS = 5.0  # while the database has no rows to sample
LOGGED_PER_HOUR = 4  # losses of one cause, at each level
LAST_COPY = f"was reset {RESETS_MAX} times in an hour, so further resets get no copies; give each file a new name"
TINY_BYTES_MAX = 1 << 20  # ordinary commits can rewrite a quarter of such a database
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
    is_replaced: bool = False  # the file marks differ, so the check needs half of the sampled rows

    def snapshots(self) -> list[Record]:
        return [index for index in (self.before_replacement, self.before_rewrite) if index is not None]


class ResetGuard:
    """Checks one database for resets, and names the snapshots that pruning must spare. Runs on the event loop."""

    def __init__(self, context: AgentContext, name: str, path: str, quick: Executor, slow: Executor) -> None:
        self._context = context
        self._quick = quick
        self._slow = slow  # for comparisons with an earlier state, which may download it
        self._name = name
        self._path = path
        self._sampled: Record | None = None  # the newest snapshot with a sample of the database's rows
        self._candidates = _Candidates()
        self._has_failed = False  # the last check has no result
        self._awaits_checkpoint = False  # a new schema may be only in the WAL, which a check does not read
        self._preserved: list[_Preserved] = []  # until the copies are durable
        self._check_due_at = 0.0
        self._logged: dict[tuple[str, str], list[rewrites.Rewrite]] = {}  # by field and level, the last ones in the log
        self._saved: Digest = b""  # the last snapshot that this agent has found equal to the file

    def resume(self, parent: Record | None, snapshots: list[Record]) -> None:
        """Continue a stream. The file may have been replaced since its snapshot `parent`, while nobody followed it.

        Releases up to 0.6.0 recorded a small database's sample only in its whole versions.
        """
        core = self._context.core
        versions = filter(core.acceptance.lineages.knows, core.ctx.versions(self._name)[:1] if parent else ())
        self._sampled = next((state for state in (*snapshots, *versions) if text_in(state.meta, NOTE)), None)
        self._candidates.before_replacement = self._candidates.before_replacement or parent

    def note_changes(self, tracker: Tracker, head: Record | None) -> None:
        """Make `head` a candidate if the snapshot that the tracker has just read after it shows a sign of a reset."""
        candidates = self._candidates
        if any(is_other_file(state, tracker.file_mark) for state in (head, self._sampled) if state):
            candidates.is_replaced = True
            candidates.before_replacement = candidates.before_replacement or head
            self.check_soon()
        has_new_schema = tracker.has_new_schema()
        if has_new_schema or tracker.scan_seconds is not None:
            candidates.before_rewrite = candidates.before_rewrite or head
        self._awaits_checkpoint |= has_new_schema

    async def note_rewrite(self, tracker: Tracker, head: Record | None) -> None:
        """Make `head` a candidate if a rewrite has removed the sampled rows, which need not have caused a scan.

        Any other rewrite of a large database makes no check due: a new sample of half-replaced rows would hide a reset
        in two commits. A small database soon outgrows its sample, so it is checked whenever much of it has changed.
        """
        if self._sampled is None:
            return
        is_due = tracker.is_small and tracker.has_changed_much(self._sampled)
        if not is_due and tracker.was_rewritten():
            comparison = await self._context.loop.run_in_executor(self._quick, tracker.compare_rows, self._sampled)
            is_due = comparison is not RowComparison.CONTINUED
        if is_due:
            self._candidates.before_rewrite = self._candidates.before_rewrite or head
            self.check_soon()

    def rewrite_marks(self, tracker: Tracker, head: Record | None, file_meta: Meta) -> Meta:
        """Return the fields that keep the snapshots before large rewrites, whatever a check has concluded."""
        used_bytes = number_in(file_meta, USED) or 0
        cells = tracker.capture.cells * used_bytes // max(1, tracker.saved_bytes)  # free pages may keep their cells
        meta: Meta = ((rewrites.CELLS, cells),)
        if head is None:
            return meta
        before_bytes = data_bytes(head)
        growth_bytes = used_bytes - before_bytes
        lost_bytes = tracker.capture.changed_bytes - growth_bytes
        if not tracker.capture.knows_old_pages:  # a possible rewrite ranks below the measured ones
            lost_bytes = min(lost_bytes, math.ceil(rewrites.SHARE_MIN * before_bytes))
        now_ms = self._context.now_ms()
        is_new_file = is_other_file(head, tracker.file_mark)
        change = rewrites.Change(lost_bytes, cells, tracker.source.page_bytes, is_new_file, tracker.has_kept_cells)
        found = rewrites.losses(head, change, now_ms)
        is_large = lost_bytes >= rewrites.SHARE_MIN * before_bytes
        notable = {field: loss for field, loss in found.items() if field == rewrites.THINNED or is_large}
        self._log_losses(notable, is_measured=tracker.capture.knows_old_pages or rewrites.THINNED in found)
        return meta + rewrites.meta_after(head, found, now_ms)

    def _log_losses(self, found: dict[str, rewrites.Rewrite], is_measured: bool) -> None:
        """Log each snapshot that precedes a loss, unless similar losses have used up their allowance."""
        causes: dict[int, set[str]] = {}  # by the timestamp of the snapshot before
        for field, loss in found.items():
            if field != rewrites.FULLEST:
                causes.setdefault(loss.before, set()).add(field)
        snapshots = self._context.core.streams.snapshots(self._name) if causes else []
        for before in (index for index in snapshots if index.hlc in causes):
            fields = causes[before.hlc]
            is_tiny = data_bytes(before) <= TINY_BYTES_MAX
            is_routine = fields == {rewrites.GROWN} or (is_tiny and rewrites.REPLACED not in fields)
            level = "warning" if is_measured and not is_routine else "info"
            allowed = [field for field in fields if self._use_allowance(field, level, found[field])]
            if not allowed:
                continue
            get = shell.command("spore", "get", self._name, "--version", before.digest.hex()[:12])
            verb = "was" if is_measured else "may have been"
            message = f"much of {self._name} {verb} rewritten or deleted; `{get}` fetches the state before"
            message += ", for seven days unless larger changes displace it"
            if any(len(self._logged[field, level]) >= LOGGED_PER_HOUR for field in allowed):
                message += "; similar changes are not logged for up to an hour, and their earlier rows may not be kept"
            self._context.report(Report(level, "database_rewritten", message))

    def _use_allowance(self, field: str, level: str, loss: rewrites.Rewrite) -> bool:
        """Count a loss if it may be logged: it is among the first of its cause in an hour, or has twice their size.

        Each level has its own allowance, so that routine messages cannot silence a warning.
        """
        logged = self._logged.get((field, level), ())
        recent = [each for each in logged if loss.at_ms < each.at_ms + HOUR_MS]
        is_news = len(recent) < LOGGED_PER_HOUR or all(loss.amount >= 2 * each.amount for each in recent)
        if is_news:
            self._logged[field, level] = [*recent, loss]
        return is_news

    def steadiness(self) -> Meta:
        """Return the mark that lets other nodes thin the history, unless a sign of a reset awaits its check."""
        return () if self._candidates.snapshots() else (live_retention.STEADY_MARK,)

    def note_commit(self, index: Record) -> None:
        """Make a new snapshot the one that the next check compares with, if it has a row sample."""
        if text_in(index.meta, NOTE):
            self._sampled = index

    def note_saved(self, head: Record) -> None:
        """Note that the file equals a snapshot, so that no earlier crash calls for a comparison with it."""
        self._saved = head.digest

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
        return originals + self._unchecked()

    async def repeat_failed_check(self, tracker: Tracker, head: Record | None) -> None:
        """Repeat a check that had no result, because an unchanged database gets no snapshot that would do so."""
        if not self._has_failed or head is None:
            return
        if note := await self.check_if_due(tracker, self._context.loop.time()):
            self._sampled = replace(head, meta=(*note, *head.meta))
            self.check_soon()  # the next snapshot records a sample

    async def check_if_due(self, tracker: Tracker, now: float) -> Meta:
        """Check whether the database was recreated, and if so keep its old content under a new name.

        Returns the new row sample for the next snapshot's record. Returns nothing if no check was due or possible, or
        if the old content could not be kept: the next check must then compare with the old sample again.
        """
        loop = self._context.loop
        if self._awaits_checkpoint and await loop.run_in_executor(self._quick, tracker.is_schema_visible):
            self._awaits_checkpoint = False
            self.check_soon()
        if now < self._check_due_at:
            return ()
        detector = self._context.ingestor.databases.reset_detector(self._path)
        candidates = self._candidates
        check = await loop.run_in_executor(
            self._quick, tracker.check_reset, detector, self._sampled, candidates.is_replaced
        )
        self._has_failed = check is None
        if check is None:
            return ()  # the next check is due at once
        self._check_due_at = now + (CHECK_SECONDS if check.has_sample else EMPTY_CHECK_SECONDS)
        earlier = self._unchecked()
        if check.is_undecided and (replaced := candidates.before_replacement):
            earlier = [replaced]
            check = detector.conclude(check, replaced, await self._loss_since(tracker, AFTER_REPLACEMENT, replaced))
            self.check_soon()  # the sample will not change, so only a check of the same file ends a streak of resets
        if check.is_last:
            self._warn(LAST_COPY)
        if check.apart:  # the database lacks earlier rows
            self._has_failed = not await self._preserve_all(earlier)
            if self._has_failed:
                return ()
        elif self._awaits_checkpoint:  # the check may have found the rows of a dropped table
            self._candidates = _Candidates(before_rewrite=candidates.before_rewrite)
            return check.note
        self._candidates = _Candidates()
        return check.note

    async def compare_after_crash(self, tracker: Tracker, head: Record) -> None:
        """Keep `head` under a new name if a crash may have undone any of its rows. Raises SporeError.

        Call this before its successor is committed, because only the record of `head` calls for the comparison.
        """
        is_kept = any(each.original.key == head.key for each in self._preserved)
        if is_kept or head.digest == self._saved or not self._precedes_crash(head):
            return
        if loss := await self._loss_since(tracker, AFTER_CRASH, head):
            await self._preserve(head, loss)

    async def may_have_lost(self, tracker: Tracker, version: Record) -> bool:
        """Whether the stream lacks rows of the whole version that it has followed, although it has the sampled ones."""
        if is_other_file(version, tracker.file_mark) and await self._loss_since(tracker, AFTER_REPLACEMENT, version):
            return True
        detector = self._context.ingestor.databases.reset_detector(self._path)
        if not detector.needs_crash_comparison(version) or not self._precedes_crash(version):
            return False
        if await self._loss_since(tracker, AFTER_CRASH, version):
            return True
        detector.note_no_crash_loss()
        return False

    def _precedes_crash(self, state: Record) -> bool:
        return has_crashed_since(self._context.manifest, modified_ns(state))

    async def _loss_since(self, tracker: Tracker, comparison: Comparison, state: Record) -> Loss | None:
        """Return why a state must be kept, or None if the database has its rows or a user has deleted it."""
        context = self._context
        records = context.ingestor.live.records_of(state)
        if not records:
            return None
        if context.ingestor.databases.is_final_flush and not tracker.is_small:
            return comparison.in_doubt  # the last commits must not wait for a comparison
        compare = partial(loss_since, context, comparison, records)
        return await context.loop.run_in_executor(self._slow, tracker.query_any_size, compare, comparison.in_doubt)

    def _warn(self, event: str) -> None:
        self._context.report(Report("warning", "begun_anew", f"{self._name} {event}"))

    def _unchecked(self) -> list[Record]:
        """Return the sampled snapshot and the candidates, except those that a user has deleted."""
        by_key = {state.key: state for state in (self._sampled, *self._candidates.snapshots()) if state}
        return [state for state in by_key.values() if marks.is_paged(state) and self._context.core.streams.whole(state)]

    async def _preserve_all(self, snapshots: list[Record]) -> bool:
        """Record each snapshot under a name of its own, newest first. Return whether all of that succeeded."""
        newest_first = sorted(snapshots, key=lambda index: index.order, reverse=True)
        has_succeeded = True
        for snapshot in newest_first:
            try:
                await self._preserve(snapshot, RECREATED)
            except SporeError as error:  # the next check tries again, and until then the history keeps the old content
                message = f"{self._path} {RECREATED.event}, but {error}"
                self._context.report(Report("warning", "snapshot_failed", message))
                has_succeeded = False
        return has_succeeded

    async def _preserve(self, snapshot: Record, loss: Loss) -> None:
        """Record the snapshot before a reset under a new name, and log that. Raises SporeError.

        Pruning of the old name would otherwise drop the only snapshots that have the old database's rows.
        """
        label = label_of(snapshot) + loss.label_end
        number = 1
        while copies := states_of(self._context.core.ctx, name_apart(self._name, label)):  # from the same second
            if (marks.CHECKSUM, text_in(snapshot.meta, marks.CHECKSUM)) in copies[0].meta:
                break  # an interrupted check has kept this content
            number += 1
            label = f"{label_of(snapshot)}-{number}{loss.label_end}"
        copy = await copy_under_new_name(self._context, snapshot, label)
        self._preserved.append(_Preserved(snapshot, copy))
        self._warn(f"{loss.event}; its previous content is kept as {called(copy.name)}")


async def copy_under_new_name(context: AgentContext, index: Record, label: str) -> Record:
    """Record a snapshot as the only one of the stream `NAME~label`, which pruning of the old name cannot touch.

    The new stream inherits the segments, so no bytes are copied or sent. Returns its index. Raises SporeError.
    """
    name = called(index.name)
    records = context.core.streams.whole(index)
    if records is None:
        raise StreamError(Reason(Code.NOT_FOUND, f"the last snapshot of {name} before its reset is no longer kept"))
    # The new index is an empty segment. The sequence 0 puts it first, so the old index still describes the file.
    content_type = text_in(index.meta, marks.CONTENT)
    description = Description(content_type, page_bytes=4096, sequence=0, count=0, checksum=index.hlc)
    empty_segment = trailer(description, [], b"")
    file_meta = tuple((key, value) for key, value in index.meta if key not in _STREAM_META)
    writer = StreamWriter(context, name_apart(name, label), None)
    return await writer.commit_copy(records, empty_segment, 0o644, file_meta)
