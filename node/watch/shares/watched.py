"""Turns the checkpoint directories that a job writes into a watched directory into shares. It runs in a thread."""

from __future__ import annotations

import asyncio
import os
import time
from array import array
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from node.ingest.checkpoints.frameworks import Checkpoint, IncompleteError
from node.ingest.checkpoints.inspection import examine
from node.ingest.checkpoints.names import is_log_in_checkpoint
from node.ingest.checkpoints.proofs import NAMES_A_RANK, is_share, proof_of
from node.runtime.context import AgentContext
from node.watch.access import Access
from node.watch.capture import CHANGING, SECOND_NS, Deferred, Settings
from node.watch.registry import Registration
from node.watch.shares.registry import Shared, Shares
from node.watch.shares.starts import JobStart
from node.watch.shares.writing import ShareUpload, on_loop
from protocol.errors import Code, Reason, SporeError, reason_of
from protocol.shares.records import Job, Proof, Share
from protocol.steps import step_of
from protocol.streams.sharing import RetiredSaveError, next_count, on_disk_text, slack_ms
from protocol.streams.summary import owners_text, stream_of
from protocol.streams.watch_retention import KEEP_LAST
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.errors import FileChangingError
from storage.portable.shares import PARTIAL
from storage.snapshots.listing import Listing

UNFINISHED_MAX = 1_000  # directories whose first sighting is remembered


class WatchedShares:
    """Finds the shares in one watched directory, whose registration has a job."""

    def __init__(self, context: AgentContext, shares: Shares, registration: Registration, access: Access) -> None:
        self._context, self._shares, self._registration, self._access = context, shares, registration, access
        self._start = shares.starts.get(registration.id) or JobStart(registration)
        self._job, self._started_ns = Job.parse(registration.job), time.time_ns()
        self._finished: dict[str, int] = {}  # the mark of a save whose files were complete, until it is stored
        self._seen_ns: dict[str, int] = {}  # when the save that is being written was first seen
        self._quiet: dict[str, tuple[int, float]] = {}  # its mark, and since when it has had it
        self._last: tuple[Shared, Listing] | None = None  # spares reading the files again if the last share grows

    def take(self, unit: str, settings: Settings) -> bool:
        """Return whether a checkpoint is in a save, and so belongs in no snapshot. Raises Deferred and OSError."""
        folder = Path(self._access.root, unit)
        name, before = f"{stream_of(self._registration.series)}/{unit}", self._shares.directories.get(str(folder))
        everything = with_link_targets(folder, read_tree(folder))
        tree = self._written_by_job(folder, everything)
        old = Checkpoint(folder, everything)
        if not unit or not (is_share(old) or old.has(PARTIAL)):
            return False
        if not is_share(Checkpoint(folder, tree)):
            return self._is_old_save(old, name, tree)
        self._start.note_saving()
        files = subset(tree, lambda path, _: not is_log_in_checkpoint(path))
        before = before if before is not None and before.job == self._job.id else None
        if before is None or before.mark != files.mark:
            proof = self._require_ready(unit, Checkpoint(folder, tree), files, settings)
            if proof is None:
                return False
            try:
                self._share(unit, name, tree, files, proof, before, settings)
            except FileChangingError:
                raise Deferred(CHANGING, 0.2) from None
            except SporeError as error:
                raise Deferred(reason_of(error), 5.0) from None
        self._seen_ns.pop(unit, None)
        self._quiet.pop(unit, None)
        self._finished.pop(unit, None)
        return True

    def _written_by_job(self, folder: Path, tree: Tree) -> Tree:
        """Leave out what was there before the job began, such as restored files of other hosts.

        A restored file has its writer's mtime, which is in the future if that host's clock was faster.
        """
        since_ns = self._registration.job_ns

        def is_new(path: str, mtime_ns: int) -> bool:
            may_be_copy = not NAMES_A_RANK.search(path.rpartition("/")[2])  # a copy can have its original's mtime
            if mtime_ns < since_ns and not may_be_copy:
                return False
            is_linked = mtime_ns >= since_ns and path in tree.linked  # it has the mtime of its target
            return (os.stat if is_linked else os.lstat)(folder / path).st_ctime_ns >= since_ns

        return subset(tree, is_new)

    def _is_old_save(self, checkpoint: Checkpoint, name: str, added: Tree) -> bool:
        """Whether a directory in which no rank of this job has written was shared here, or restored from a save."""
        view = self._context.core.streams
        if str(checkpoint.path) not in self._shares.directories and not checkpoint.has(PARTIAL):
            if not on_loop(self._context, lambda: any(save.is_whole for save in view.saves(name))):
                return False
            self._remember(checkpoint.path, Shared(name))
        for entry, mtime_ns in zip(added.listing.entries, added.mtimes_ns, strict=True):
            if entry.type == "file" and mtime_ns >= self._registration.job_ns:
                why = f"is incomplete: {entry.path!a} is new, but no rank has saved there again; move that file"
                raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, why), 2.0)
        return True

    def _require_ready(self, unit: str, checkpoint: Checkpoint, files: Tree, settings: Settings) -> Proof | None:
        """Raise Deferred unless this host's files are closed, at rest and finished. None if they were abandoned."""
        if len(self._seen_ns) > UNFINISHED_MAX:
            self._seen_ns, self._quiet, self._finished = {}, {}, {}
        if self._finished.get(unit, files.mark) != files.mark:  # this may be the next save, which began only now
            del self._finished[unit], self._seen_ns[unit]
        self._seen_ns.setdefault(unit, time.time_ns())
        if self._quiet.get(unit, (None,))[0] != files.mark:
            self._quiet[unit] = files.mark, time.monotonic()
        quiet_seconds = max(time.monotonic() - self._quiet[unit][1], time.time() - files.mtime_ns / SECOND_NS)
        pause = min(10.0, max(0.5, quiet_seconds / 4))
        if open_file := examine(Checkpoint(checkpoint.path, files), None).open_file:
            raise Deferred(Reason(Code.FILE_IN_USE, f"is incomplete: {open_file}"), pause)
        try:
            proof = proof_of(checkpoint, self._job)
        except IncompleteError as error:
            if quiet_seconds >= settings.incomplete_seconds:
                return None
            raise Deferred(Reason(error.code, f"is incomplete: {ascii(str(error))[1:-1]}"), pause) from None
        self._finished[unit] = files.mark
        if quiet_seconds < settings.settle_seconds:
            raise Deferred(CHANGING, settings.settle_seconds - quiet_seconds)
        return proof

    def _share(
        self, unit: str, name: str, tree: Tree, files: Tree, proof: Proof, before: Shared | None, settings: Settings
    ) -> None:
        folder, job, last_ns = Path(self._access.root, unit), self._job, before.saved_ns if before else 0
        has_grown = before is not None and sum(mtime_ns <= last_ns for mtime_ns in files.mtimes_ns) >= before.files
        times = [self._seen_ns[unit], folder.lstat().st_mtime_ns, *files.mtimes_ns]
        since_ns = max(self._registration.job_ns, 0 if has_grown else last_ns + 1)
        began_ms = min((each for each in times if each >= since_ns), default=since_ns) // 10**6
        was_down = step_of(unit) is None and not has_grown and self._started_ns > (last_ns or files.mtime_ns)
        slack = slack_ms(None if has_grown or not before else files.mtime_ns // 10**6 - last_ns // 10**6, was_down)
        share = Share(began_ms=began_ms, saved_ms=files.mtime_ns // 10**6, slack_ms=slack, **proof._asdict())
        if not job.host:
            share = replace(share, on_disk=on_disk_text(os.listdir(folder.parent)))
        count, view = before.count if before else 0, self._context.core.streams
        count = count if has_grown else on_loop(self._context, lambda: next_count(view, name, job, count, share))
        last, self._last = self._last, None
        shared = Shared(name, job.epoch(str(count)), files.mark, count, job.id, files.mtime_ns, len(files.mtimes_ns))
        try:
            listing = last[1] if last and has_grown and last[0] is before else None
            with ShareUpload.opened(self._context, name, job, str(count), listing, self._start.cause) as upload:
                upload.add_directory(self._access, unit, tree, settings.stop)
                now = self._written_by_job(folder, with_link_targets(folder, read_tree(folder)))
                if subset(now, lambda path, _: not is_log_in_checkpoint(path)).mark != files.mark:
                    raise FileChangingError("it changed while it was read")
                keep_last, owners = self._registration.keep_last or KEEP_LAST, owners_text("", self._access.private_to)
                upload.commit(replace(share, keep_last=keep_last, private_to=owners))
            self._last = shared, upload.listing
        except RetiredSaveError:
            shared = replace(shared, epoch="")
        self._remember(folder, shared)

    def _remember(self, folder: Path, shared: Shared) -> None:
        adding = self._shares.add(str(folder), shared, not self._job.host)
        asyncio.run_coroutine_threadsafe(adding, self._context.loop).result()


def subset(tree: Tree, is_kept: Callable[[str, int], bool]) -> Tree:
    """Return the entries of a tree for which `is_kept(path, mtime_ns)` holds."""
    entries = tree.listing.entries
    kept = [at for at, entry in enumerate(entries) if is_kept(entry.path, tree.mtimes_ns[at])]
    return replace(
        tree,
        listing=replace(tree.listing, entries=tuple(entries[at] for at in kept)),
        inodes=array("Q", (tree.inodes[at] for at in kept)),
        mtimes_ns=array("q", (tree.mtimes_ns[at] for at in kept)),
    )
